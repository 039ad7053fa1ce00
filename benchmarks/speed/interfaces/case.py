"""An interface to measure, and how it is timed."""

from __future__ import annotations

import functools
import gc
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from threadpoolctl import threadpool_limits

from flwr_robustcomp.simulations.runs.quiet import quiet_flower

__all__ = ["FACTOR", "Case", "Prepare", "Timing", "Work", "timing"]

FACTOR = 10
"""The size of the large input, in small ones."""

_MOST_CALLS = 3

_FIRST_SECONDS, _LATER_SECONDS = 2.5, 0.4
"""No call is repeated after so long. The small input gets more time, because its first call pays for imports."""

Work = Callable[[], object]

Prepare = Callable[[int, Path], Work]
"""Makes an input of some size, with an empty folder for its files, and returns the work to time. That may be called again."""


class Case(NamedTuple):
    """An interface, and the floor or peer that it is held ``beside``. ``size`` counts the small input's ``unit``, if any."""

    name: str
    ours: Prepare
    beside: str
    floor: Prepare
    size: int = 0
    unit: str = ""


class Timing(NamedTuple):
    """A case's seconds on the ``small`` and the ``large`` input, and those of its ``floor`` on the large one."""

    name: str
    inputs: str
    beside: str
    small: float
    large: float
    floor: float

    @property
    def gap(self) -> float:
        """How many times as long as its floor the interface takes."""
        return self.large / self.floor


def timing(case: Case) -> Timing:
    """Measure a case."""
    size = FACTOR * case.size
    with quiet_flower(), threadpool_limits(1):
        small = _seconds(case.ours, case.size, _FIRST_SECONDS)
        large = _seconds(case.ours, size) if size else small
        floor = _seconds(case.floor, size, _LATER_SECONDS if size else _FIRST_SECONDS)
    return Timing(case.name, f"{case.size:,} and {size:,} {case.unit}" if size else "", case.beside, small, large, floor)


@functools.cache
def _seconds(prepare: Prepare, size: int, enough: float = _LATER_SECONDS) -> float:
    """Return the least time of a few calls, or of one long one. Cases that share a floor measure it once."""
    laps: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        work = prepare(size, Path(folder))
        gc.collect()
        while len(laps) < _MOST_CALLS and sum(laps) < enough:
            began = _clock()
            work()
            laps.append(_clock() - began)
    return max(min(laps), time.get_clock_info("process_time").resolution)


def _clock() -> float:
    ended = os.times()
    return time.process_time() + ended.children_user + ended.children_system
