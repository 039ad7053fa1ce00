"""Every command and the documented Python entries, each beside a floor or a peer, on an input and on ten times that."""

from __future__ import annotations

from collections.abc import Iterable

from benchmarks.harness.report import Section, Table, milliseconds, times
from benchmarks.speed.interfaces import commands, entries
from benchmarks.speed.interfaces.case import FACTOR, Case, Timing, timing

__all__ = ["cases", "measure", "table"]

_QUICK = ("list attacks", "Aggregator, by weights", "Recorder")

_METHOD = (
    "Processor time on one thread. A command includes the start of its process. The gap is the time on the large input over "
    f"that of the floor or peer. The growth is the time on the large input over that on the small one, and {FACTOR}x is linear."
)


def cases() -> list[Case]:
    """Return all that is measured."""
    return [*commands.cases(), *entries.cases()]


def table(timings: Iterable[Timing]) -> Table:
    """Return the timings with the widest gap first."""
    rows = [
        (
            row.name,
            row.inputs,
            milliseconds(row.small),
            milliseconds(row.large) if row.inputs else "",
            f"{row.beside}: {milliseconds(row.floor)}",
            times(row.gap),
            times(row.large / row.small) if row.inputs else "",
        )
        for row in sorted(timings, key=lambda row: -row.gap)
    ]
    return Table("Interfaces", ("interface", "input", "small", "large", "floor or peer", "gap", "growth"), rows)


def measure(quick: bool) -> Section:
    """Time every interface, or with ``quick`` three of them."""
    chosen = [case for case in cases() if not quick or case.name in _QUICK]
    return Section("The time of each interface", _METHOD, [table(map(timing, chosen))])
