"""The standalone record file that `flwr run` writes if ``record`` is set. Each of its lines carries a format version."""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.record import Recorder, RoundRecord, read_records
from flwr_robustcomp.observers.records.schema import FORMAT

__all__ = ["LoneRecorder"]


class LoneRecorder(Recorder):
    """Appends round records to a file, each with a format version; `ConfigurationError` if the file has a newer format."""

    def __init__(self, path: Path) -> None:
        for record in read_records(path) if path.is_file() else ():
            if type(stated := record.get("format")) is int and stated > FORMAT:
                raise ConfigurationError(
                    f"the format of {str(path)!r} must be at most {FORMAT}, got {stated}: upgrade the package, "
                    "or record to another file"
                )
        super().__init__(path)

    def __call__(self, record: RoundRecord) -> None:
        """Append one round's record to the file, with the format version added."""
        super().__call__({**record, "format": FORMAT})
