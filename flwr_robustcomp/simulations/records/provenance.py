"""Provenance of results: command, versions, machine, time and memory."""

from __future__ import annotations

import contextlib
import datetime
import importlib.metadata
import os
import platform
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.observers.records.record import Recorder
from flwr_robustcomp.simulations.records.redaction import redacted_arguments
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.wire.flower.versions import flower_version

RUNS_FILE = "runs.jsonl"
"""The log of a results folder, with one line per command that wrote to it, so that resuming loses no provenance."""

VERSIONS_OF = ("flwr-robustcomp", "flwr", "numpy", "ray", "torch")
"""The packages whose versions can change a result."""


def note_start(out: Path, arguments: Sequence[str], suites: Mapping[str, Suite] | None = None) -> None:
    """Append the command, time, package versions and machine to the folder's ``runs.jsonl``.

    ``arguments`` is the command line without the program's name. The ``suites`` are stored by name, so that a report can tell
    which runs are still missing. The values of an app's configs are left out of the command.
    """
    command = shell_command("robustcomp", *redacted_arguments(arguments))
    entry: dict[str, Any] = {
        # Escape the surrogates of undecodable paths, which the reader of records rejects.
        "command": command.encode("utf-8", "backslashreplace").decode(),
        "started": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "versions": versions(),
        "machine": {"python": platform.python_version(), "system": platform.platform(), "cores": os.cpu_count()},
        "suites": {name: suite.model_dump() for name, suite in (suites or {}).items()},
    }
    with Recorder(out / RUNS_FILE) as recorder:
        recorder(entry)


def versions() -> dict[str, str]:
    """Return the version of each installed package among `VERSIONS_OF`."""
    return {name: version for name in VERSIONS_OF if (version := version_of(name)) is not None}


def version_of(package: str) -> str | None:
    """Return the version of a package; None if it is not installed."""
    if package == "flwr":  # a nightly build has another name
        return flower_version()
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


COSTS_FILE = "costs.jsonl"
"""The file with each finished run's time and memory: ``{"cell": key, "seconds", "seconds_per_round", "peak_memory"}``."""


class Meter:
    """Measures the wall time and peak memory of one run, starting at construction.

    The peak covers the whole process, including interpreter and libraries. It is reset on Linux; elsewhere it includes the
    process's earlier runs.
    """

    def __init__(self) -> None:
        with contextlib.suppress(OSError):
            Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # proc(5): reset the peak resident set size
        self._marks = [time.monotonic()]

    def tick(self) -> None:
        """Note that a round has ended; the initial evaluation counts as one."""
        self._marks.append(time.monotonic())

    def cost(self) -> dict[str, Any]:
        """Return the seconds since the start, the median seconds of a round, and the peak memory in bytes, if known."""
        laps = [after - before for before, after in zip(self._marks[1:], self._marks[2:], strict=False)]
        return {
            "seconds": time.monotonic() - self._marks[0],
            "seconds_per_round": statistics.median(laps) if laps else None,
            "peak_memory": _peak_memory(),
        }


def _peak_memory() -> int | None:
    """Return the peak resident memory of this process in bytes; None on systems other than Unix."""
    try:
        import resource  # noqa: PLC0415 (Unix only)
    except ImportError:
        return None
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024
