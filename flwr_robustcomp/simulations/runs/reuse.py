"""The check before a recorded run with the user's code or data is reused: its first round must give the same result again.

Digests show only the files that are named somewhere. The result shows every input of that round, however it was read.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from flwr_robustcomp.defence.log import listed
from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.records.first_round import FirstRound, difference
from flwr_robustcomp.simulations.records.run_index import RunIndex
from flwr_robustcomp.simulations.runs.dispatch import Workers
from flwr_robustcomp.simulations.scenario import Scenario

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.runs.attempt import Attempt

__all__ = ["Reuse"]

_LOG = logging.getLogger(__name__)  # not Flower's, which the command line silences


class Reuse:
    """The verdicts on the recorded runs of one folder. Sweeps that share this object check a run only once.

    Attributes
    ----------
    reused, finished : set of str
        The keys of the runs that were taken from the folder, and of those that have run instead.
    confirmed : set of str
        The keys of the runs whose first round has repeated.
    outdated : set of str
        The keys of the runs whose first round did not repeat, and that have not run since.
    """

    def __init__(self) -> None:
        self.reused: set[str] = set()
        self.finished: set[str] = set()
        self.confirmed: set[str] = set()
        self.outdated: set[str] = set()

    def unchecked(self, index: RunIndex, runs: Mapping[str, Scenario]) -> dict[str, Scenario]:
        """Return the runs whose first round must be repeated before they are reused."""
        known = {*self.finished, *self.confirmed, *self.outdated}
        return {key: run for key, run in runs.items() if key not in known and index.needs_check(key)}

    def check(self, index: RunIndex, runs: dict[str, Scenario], workers: Workers) -> None:
        """Repeat the first round of recorded runs, and compare. This writes nothing to the folder."""
        if not runs:
            return
        records: dict[str, dict[int, RoundRecord]] = {key: {} for key in runs}
        reasons: list[str] = []

        def keep(key: str, new: list[RoundRecord]) -> None:
            records[key] |= {record["round"]: record for record in new}

        def end(key: str, result: Attempt) -> None:
            repeated = FirstRound(list(records[key].values()), result.evidence.fingerprint)
            has_failed = result.failure is not None  # the whole run will say why
            reason = "result" if has_failed else difference(index.first_round(key), repeated, index.metric(key))
            if reason is None:
                self.confirmed.add(key)
            else:
                self.outdated.add(key)
                reasons.append(printable(reason))

        workers.run(runs, keep, end, repeats=True)
        if reasons:
            _LOG.warning(
                "note: the first round no longer gives the recorded %s, so %d of %d checked runs start again. "
                "Their data or code have changed. If not, seed the generators that your code creates, "
                "and keep no state between runs",
                listed(sorted(set(reasons))),
                len(reasons),
                len(runs),
            )

    def left(self, scenarios: Iterable[Scenario], out: Path, workers: Workers) -> list[Scenario]:
        """Check the runs that the folder ``out`` has, and return the scenarios that a sweep would run."""
        cells = {scenario.key: scenario for scenario in scenarios}
        index = RunIndex(out, cells)
        self.check(index, self.unchecked(index, cells), workers)
        return [cell for key, cell in cells.items() if key in self.outdated or not index.is_done(key)]

    def note_run(self, key: str) -> None:
        """Note a run that has just finished."""
        self.finished.add(key)
        self.reused.discard(key)
        self.outdated.discard(key)

    def summary(self, out: Path) -> list[str]:
        """Return a line on how many runs were reused, and how to run them again; none if there were none."""
        if not self.reused:
            return []
        checked = len(self.reused & self.confirmed)
        after = f", {checked} of them after repeating the first round" if checked else ""
        total = len(self.reused | self.finished)
        return [f"Reused {len(self.reused)} of {total} finished runs from {out}{after}. To run them again, give another --out."]
