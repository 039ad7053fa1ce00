"""A round's record as named scalars, and their TensorBoard writer."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.curves import Observe
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.sites import is_site_field

_SKIPPED = ("round", "kept", "kept_nodes", "arrived", "excess", "node_weights")
"""The fields of a round record that are not logged as scalars."""


def scalars(record: RoundRecord) -> Iterator[tuple[str, float]]:
    """Yield (tag, value) pairs of a round record. A list or mapping gives its length, and update norms give their median.

    Examples
    --------
    >>> dict(scalars({"round": 3, "accuracy": 0.9, "trimmed": [4, 7], "norms": {"kept": [1.0, 2.0, 3.0]}}))
    {'accuracy': 0.9, 'trimmed': 2, 'norm/kept': 2.0}
    """
    for name, value in record.items():
        if name in _SKIPPED or is_site_field(name, value):
            continue
        if name == "norms":
            yield from ((f"norm/{group}", median) for group, (_, median, _) in value.items())
        elif name == "forms":
            yield from ((f"form/{form}", count) for form, count in value.items())
        elif name == "seconds":
            yield from ((f"seconds/{station}", seconds) for station, seconds in value.items())
        elif isinstance(value, list | dict):
            yield name, len(value)
        elif isinstance(value, int | float):
            yield name, value


@contextmanager
def tensorboard(folder: Path | None, names: Mapping[str, str]) -> Iterator[Observe]:
    """Yield a callback that logs each round's `scalars` to TensorBoard under ``folder``; it does nothing if that is None.

    ``names`` maps a run's key to its name in TensorBoard, where slashes group runs. Raises `ConfigurationError` on entry if
    TensorBoard is not installed.
    """
    if folder is None:
        yield lambda key, record: None
        return
    make = summary_writer()
    writers: dict[str, Any] = {}

    def write(key: str, record: RoundRecord) -> None:
        if key not in writers:
            writers[key] = make(str(folder / _folder_name(names.get(key, key))))
        for tag, value in scalars(record):
            writers[key].add_scalar(tag, value, record["round"])

    try:
        yield write
    finally:
        for writer in writers.values():
            writer.close()


def _folder_name(run: str) -> str:
    """On Windows, replace the characters of a run's name that a path must not contain, such as a colon, by underscores."""
    return re.sub(r'[<>:"|?*\\\x00-\x1f]|[. ](?=/|$)', "_", run) if sys.platform == "win32" else run


def summary_writer() -> Callable[[str], Any]:
    """Return the class that writes TensorBoard's files; `ConfigurationError` if it is not installed."""
    try:
        from torch.utils.tensorboard import SummaryWriter  # noqa: PLC0415 (an extra, and seconds to import)
    except ImportError as error:
        raise ConfigurationError("tensorboard is not installed: pip install tensorboard") from error
    return SummaryWriter
