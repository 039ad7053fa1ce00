from unittest.mock import Mock

from flwr_robustcomp.observers import Every, Recorder


def test_an_observer_that_fails_to_close_keeps_no_other_open():
    failing, other = Mock(Recorder), Mock(Recorder)
    failing.close.side_effect = OSError("disk full")
    Every(failing, other).close()
    other.close.assert_called_once_with()
