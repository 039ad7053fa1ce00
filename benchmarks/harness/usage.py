"""Memory and processor time by command: short-lived processes are looked at often, through Linux's /proc."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from benchmarks.harness.processes import Process

__all__ = ["Usage"]

_SEARCH = 0.5
"""Seconds between two searches for new processes, which read all of /proc."""

_TICKS = os.sysconf("SC_CLK_TCK")


class Usage:
    """What the processes of each command took; call `look` again and again.

    What a process takes after the last look at it is missed.

    Parameters
    ----------
    living : callable
        Returns the processes to look at.
    commands : iterable of str
        Names of programs, such as ``"flower-superlink"``; other processes do not count.

    Attributes
    ----------
    peaks : dict of str to int
        The largest resident set (VmHWM) that a single process of the command has had, in bytes.
    """

    def __init__(self, living: Callable[[], Iterable[Process]], commands: Iterable[str]) -> None:
        self.peaks = dict.fromkeys(commands, 0)
        self._living = living
        self._known: dict[Process, str] = {}
        self._seconds: dict[Process, float] = {}
        self._searched = -_SEARCH

    def look(self) -> None:
        """Read what the processes that live now have taken so far."""
        if time.monotonic() - self._searched >= _SEARCH:
            self._known |= {one: name for one in self._living() if (name := self._command(one.pid))}
            self._searched = time.monotonic()
        for one, name in self._known.items():
            with contextlib.suppress(OSError):
                folder = Path("/proc", str(one.pid))
                fields = (folder / "stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
                if int(fields[19]) != one.start:
                    continue  # another process has its number now
                self._seconds[one] = (int(fields[11]) + int(fields[12])) / _TICKS
                status = (folder / "status").read_text(encoding="utf-8", errors="replace")
                peak = re.search(r"^VmHWM:\s+(\d+) kB", status, re.MULTILINE)  # a process that is ending has none
                self.peaks[name] = max(self.peaks[name], 1024 * int(peak[1]) if peak else 0)

    def seconds(self) -> dict[str, float]:
        """Return the processor time of each command's processes so far, those that are over included."""
        found = dict.fromkeys(self.peaks, 0.0)
        for one, seconds in self._seconds.items():
            found[self._known[one]] += seconds
        return found

    def _command(self, pid: int) -> str | None:
        """Return the program that a process runs, itself or by an interpreter."""
        with contextlib.suppress(OSError):
            words = Path("/proc", str(pid), "cmdline").read_bytes().decode(errors="replace").split("\0")[:2]
            return next((name for name in (Path(word).name for word in words) if name in self.peaks), None)
        return None
