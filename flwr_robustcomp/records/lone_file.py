"""The one file that `flwr run` writes with ``record=``. It has no index beside it, so each line states its format."""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.records.record import Recorder, RoundRecord, read_records

__all__ = ["FORMAT", "LoneRecorder"]

FORMAT = 1
"""Lines without a format hold the same."""


class LoneRecorder(Recorder):
    """A `Recorder` for such a file. It raises `ConfigurationError`, and writes nothing, if a line has a newer format."""

    def __init__(self, path: Path) -> None:
        for record in read_records(path) if path.is_file() else ():
            if type(stated := record.get("format")) is int and stated > FORMAT:
                raise ConfigurationError(
                    f"the format of {str(path)!r} must be at most {FORMAT}, got {stated}: upgrade the package, "
                    "or record to another file"
                )
        super().__init__(path)

    def __call__(self, record: RoundRecord) -> None:
        """Write one round."""
        super().__call__({**record, "format": FORMAT})
