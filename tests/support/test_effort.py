from tests.support.effort import in_turn


def test_every_value_takes_its_turn():
    assert in_turn("ab", range(3), {"x": None}) == [("a", 0, "x"), ("b", 1, "x"), ("a", 2, "x")]
