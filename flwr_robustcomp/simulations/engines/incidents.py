"""What goes wrong in a simulated run: the exceptions that fail it, and the warnings that must stand beside its result."""

from __future__ import annotations

import inspect
import logging
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from flwr.clientapp import ClientApp

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.errors import ConfigurationError, NodeError, QuorumError, printable
from flwr_robustcomp.wire.flower import LOG

_MOST_WARNINGS = 10

_REFUSALS = ("NaN or inf", "its budget is spent")

_FRAMEWORK = (Path(__file__).parents[2], Path(inspect.getfile(ClientApp)).parents[1])

_ROUTINE = [f"strategies/{files}.py" for files in ("report", "monitoring/*", "nodes/*", "streaming/*", "norm_threshold")]
"""The files that log what the round records have, such as findings, alarms and late replies, or what the theory covers."""


def is_refusal(error: BaseException) -> bool:
    """Whether a node's exception follows from the scenario: its training has diverged, or its privacy budget is spent."""
    if isinstance(error, ConfigurationError):
        return any(words in str(error) for words in _REFUSALS)
    return isinstance(error, torch.linalg.LinAlgError) and not _own_frames(error)  # type: ignore[attr-defined]


def traceback_of(error: BaseException) -> str:
    """Return the traceback of a failed run, from the user's code on; empty where the message says everything."""
    if isinstance(error, NodeError):
        return error.details
    if isinstance(error, ConfigurationError | QuorumError):
        return traceback_of(error.__cause__) if error.__cause__ else ""
    frames = _own_frames(error) or traceback.extract_tb(error.__traceback__)
    lines = [*traceback.format_list(frames[-20:]), *traceback.format_exception_only(error)]
    return "Traceback (most recent call last):\n" + "".join(lines).rstrip()[:10_000]


def _own_frames(error: BaseException) -> list[traceback.FrameSummary]:
    frames = traceback.extract_tb(error.__traceback__)
    return [frame for frame in frames if not any(map(Path(frame.filename).is_relative_to, _FRAMEWORK))]


@contextmanager
def collecting_warnings() -> Iterator[list[str]]:
    """Yield a list that fills with the warnings of Python and of Flower's log, one for each line of code that warns."""
    collected: list[str] = []
    places: set[tuple[str, int]] = set()
    level, shown_from = LOG.level, LOG.getEffectiveLevel()

    def add(text: str, file: str, line: int) -> None:
        if (file, line) not in places and len(places) < _MOST_WARNINGS:
            places.add((file, line))
            collected.append(printable(" ".join(text.split()).removeprefix("> "), 500))

    def on_log(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING and not _is_routine(record):
            add(record.getMessage(), *getattr(record, "place", (record.pathname, record.lineno)))
        return record.levelno >= shown_from

    def on_warning(message: Warning | str, category: type[Warning], filename: str, lineno: int, *_: object) -> None:
        if not issubclass(category, DeprecationWarning | ResourceWarning):  # these say nothing of the result
            add(f"{category.__name__} at {Path(filename).name}:{lineno}: {message}", filename, lineno)

    LOG.setLevel(min(shown_from, logging.WARNING))
    LOG.addFilter(on_log)
    try:
        with warnings.catch_warnings():
            warnings.showwarning = on_warning  # type: ignore[assignment]
            yield collected
    finally:
        LOG.removeFilter(on_log)
        LOG.setLevel(level)


def _is_routine(record: logging.LogRecord) -> bool:
    return any(map(Path(record.pathname).match, _ROUTINE)) or str(record.msg).startswith("fraction_evaluate is set to 0")
