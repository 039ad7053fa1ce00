"""The data model of a report: a folder (`Study`), its comparisons (`Section`) and their finished runs (`Run`)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.metric_names import better_of
from flwr_robustcomp.observers.charts.series import number
from flwr_robustcomp.observers.records.record import RoundRecord, SkippedLine, measured
from flwr_robustcomp.observers.records.round_record import senders
from flwr_robustcomp.observers.records.state import RunState
from flwr_robustcomp.simulations.records.caveats import MARK, footnotes
from flwr_robustcomp.simulations.records.deployments import AS_DEPLOYED
from flwr_robustcomp.simulations.report.estimate import ROUNDING, Estimate
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, Group, SuiteCell
from flwr_robustcomp.strategies.progress.curves import ends_collapsed

Setting = tuple[int, str]
"""The number of Byzantine nodes and the attack's name: one column of the heat map."""


@dataclass(frozen=True)
class Run:
    """One finished run, with the records of rounds 0 to T.

    Attributes
    ----------
    cost : mapping
        Its time and memory, if recorded.
    guaranteed : float or None
        The contraction factor that its compressor guarantees; None if there is none, or it was not recorded.
    projects : bool or None
        Whether its compressor is an orthogonal projection, which needs a smaller contraction factor; None if not recorded.
    deployment : RunState or None
        The state of a deployment, which a report shows as far as it has come.
    """

    cell: SuiteCell
    records: Sequence[RoundRecord]
    cost: Mapping[str, Any]
    guaranteed: float | None = None
    projects: bool | None = None
    deployment: RunState | None = None

    @property
    def asked(self) -> int:
        """The number of nodes sampled per round: the recorded number if there is one, and else the configured one."""
        recorded = self.records[:2][-1].get("asked")
        return recorded if isinstance(recorded, int) and recorded > 0 else self.cell.scenario.asked

    @property
    def updates(self) -> int:
        """The number of updates that the nodes sent in all rounds, and at least 1."""
        return max(1, sum(senders(record, self.asked) for record in self.records[1:]))

    @property
    def latest(self) -> RoundRecord:
        """Each field as the last round that has it recorded it."""
        return {name: value for record in self.records for name, value in record.items()}

    def ends_collapsed(self, metric: str, sign: int) -> bool:
        """Whether a metric ends so far behind its best that the server would raise the alarm. A loss has the ``sign`` -1."""
        return ends_collapsed([number(record[metric]) for record in measured(self.records, metric)], sign, metric)

    def repeats(self, other: Run) -> bool:
        """Whether a user's app has measured the same in every round of both runs, as it does if it ignores the seed."""
        ours, theirs = self._measurements, other._measurements
        if not ours or ours.keys() != theirs.keys():
            return False
        return all(math.isclose(value, theirs[key], rel_tol=ROUNDING) for key, value in ours.items())

    @cached_property
    def _measurements(self) -> dict[tuple[int, str], float]:
        """An app's scores and losses by round and name. Its other metrics may be timings."""
        app = self.cell.scenario.app
        if app is None:
            return {}
        return {
            (record["round"], name): number(value)
            for record in self.records
            for name, value in record.items()
            if name.startswith(("server.", "nodes.", "train.")) and (name == app.metric or better_of(name))
        }

    @property
    def is_unchanged_app(self) -> bool:
        """Whether this run is of a user's app with its own strategy."""
        strategy = self.cell.scenario.strategy
        return strategy.name == UNCHANGED and not strategy.params

    @property
    def is_dense_average(self) -> bool:
        """Whether this run is the baseline: uncompressed FedAvg, or a user's app without the plugin."""
        scenario = self.cell.scenario
        plain = scenario.strategy.name == "fed-avg" or self.is_unchanged_app
        return plain and scenario.compressor.name == "identity"


def distinct(runs: Sequence[Run]) -> list[Run]:
    """Return the runs of a group's seeds without those that repeat an earlier one, which are no further evidence."""
    return [run for count, run in enumerate(runs) if not any(map(run.repeats, runs[:count]))]


@dataclass(frozen=True)
class Section:
    """One comparison of defences under attacks: the runs of a suite (a grid of scenarios), or other runs on one problem.

    Attributes
    ----------
    name, title : str
        The prefix of its exported files, and its heading.
    cells : sequence of SuiteCell
        All planned runs, finished or not.
    runs : sequence of Run
        The finished runs, in the order of ``cells``. Only these enter the report's figures.
    unfinished : mapping of SuiteCell to int
        The number of rounds recorded so far for each other run.
    metric, better : str
        The problem's metric, and whether "higher" or "lower" is better.
    dimension : int or None
        The number of floating-point coordinates in the model; None if not recorded.
    configuration : mapping
        The suite, or the scenarios if there was no suite.
    caveats : mapping of SuiteCell to sequence of str
        The warnings of each run that has some, or the error of one that is among the ``failed``.
    suite, swept
        For a point of a sweep: the name of the whole suite, and the value of each swept field.
    """

    name: str
    title: str
    cells: Sequence[SuiteCell]
    runs: Sequence[Run]
    unfinished: Mapping[SuiteCell, int]
    metric: str
    better: str
    dimension: int | None
    configuration: Mapping[str, Any]
    caveats: Mapping[SuiteCell, Sequence[str]] = field(default_factory=dict)
    failed: Collection[SuiteCell] = ()
    suite: str = ""
    swept: Mapping[str, Any] = field(default_factory=dict)

    def owns(self, cell: SuiteCell) -> bool:
        """Whether a run is of this point. A sweep of ``byzantine`` lends its runs without attack to the others, for grades."""
        return bool(cell.group.byzantine == self.swept.get("byzantine", cell.group.byzantine))

    @property
    def footnotes(self) -> list[str]:
        """The lines that explain the marks behind its figures."""
        return footnotes(self.caveats)

    @cached_property
    def marks(self) -> dict[Group, str]:
        """What follows the figures of each group in which a run has a warning, or has failed."""
        return {cell.group: MARK for cell in self.caveats}

    def final(self, seeds: Sequence[Run], round_: int = -1) -> Estimate:
        """Return the metric of one group's runs as last measured by their end, or by an earlier round."""
        so_far = (run.records if round_ < 0 else run.records[: round_ + 1] for run in distinct(seeds))
        values = tuple(self.value(last) for records in so_far for last in measured(records, self.metric)[-1:])
        return Estimate(self.metric, values, self.marks.get(seeds[0].cell.group, ""))

    def by(self, metric: str) -> Section:
        """Return the comparison by another metric, of which less is better. It has only the runs that recorded it."""
        return replace(self, metric=metric, better="lower", runs=[run for run in self.runs if measured(run.records, metric)])

    @cached_property
    def settings(self) -> list[Setting]:
        """The pairs of Byzantine count and attack, sorted by count, so that the unattacked one is first."""
        pairs = dict.fromkeys((cell.group.byzantine, cell.group.attack) for cell in self.cells)
        return sorted(pairs, key=lambda setting: setting[0])  # stable: attacks stay in the order of the suite

    @cached_property
    def strategies(self) -> list[str]:
        """The labels of the compared strategies, in the order in which they were configured."""
        return list(dict.fromkeys(cell.group.strategy for cell in self.cells))

    @cached_property
    def compressors(self) -> list[str]:
        """The labels of the compared compressors, in configured order. Those used by only one strategy come last."""
        users = Counter(compressor for compressor, _ in {(c.group.compressor, c.group.strategy) for c in self.cells})
        return sorted(dict.fromkeys(cell.group.compressor for cell in self.cells), key=lambda name: users[name] == 1)

    @cached_property
    def deployed(self) -> bool:
        """Whether the runs are real deployments, in which the Byzantine nodes are unknown."""
        return all(cell.scenario.strategy == AS_DEPLOYED for cell in self.cells)

    @property
    def app_metric(self) -> bool:
        """Whether the metric is defined by a user's app and is not an accuracy, so that its scale is unknown."""
        return self.metric != "accuracy" and any(cell.scenario.app for cell in self.cells[:1])

    @cached_property
    def reference(self) -> str | None:
        """The compressor label of the uncompressed baseline, which the page's filter never hides; None without such a run."""
        return next((run.cell.group.compressor for run in self.runs if run.is_dense_average), None)

    def of(self, **group: Any) -> list[Run]:
        """Return the finished runs with the given ``byzantine`` count, ``attack``, ``compressor`` or ``strategy``."""
        names = tuple(group)
        if names not in self._indices:
            index: dict[tuple[Any, ...], list[Run]] = {}
            for run in self.runs:
                index.setdefault(tuple(getattr(run.cell.group, name) for name in names), []).append(run)
            self._indices[names] = index
        return list(self._indices[names].get(tuple(group.values()), ()))

    @cached_property
    def _indices(self) -> dict[tuple[str, ...], dict[tuple[Any, ...], list[Run]]]:
        """A cache for looking up runs: field names -> their values -> matching runs. A page makes thousands of lookups."""
        return {}

    def compressors_of(self, strategy: str) -> list[str]:
        """Return the compressors that a strategy is paired with, in the order of `compressors`."""
        return self._pairs[0].get(strategy, [])

    def strategies_of(self, compressor: str) -> list[str]:
        """Return the strategies that a compressor is paired with, in the order of `strategies`."""
        return self._pairs[1].get(compressor, [])

    def place(self, setting: Setting, strategy: str) -> tuple[int, int]:
        """Return a sort key for the report's order: by (Byzantine count, attack) first, then by strategy."""
        return self._places[0][setting], self._places[1][strategy]

    @cached_property
    def _places(self) -> tuple[dict[Setting, int], dict[str, int]]:
        settings = {setting: place for place, setting in enumerate(self.settings)}
        return settings, {name: place for place, name in enumerate(self.strategies)}

    @cached_property
    def _pairs(self) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
        compressors = {name: place for place, name in enumerate(self.compressors)}
        strategies = {name: place for place, name in enumerate(self.strategies)}
        of: tuple[dict[str, list[str]], dict[str, list[str]]] = ({}, {})
        for strategy, compressor in dict.fromkeys((cell.group.strategy, cell.group.compressor) for cell in self.cells):
            of[0].setdefault(strategy, []).append(compressor)
            of[1].setdefault(compressor, []).append(strategy)
        for names in of[0].values():
            names.sort(key=compressors.__getitem__)
        for names in of[1].values():
            names.sort(key=strategies.__getitem__)
        return of

    @cached_property
    def _several_counts(self) -> bool:
        return len({count for count, name in self.settings if name != NO_ATTACK}) > 1

    def name_of(self, setting: Setting) -> str:
        """Return the label of a (Byzantine count, attack) pair. The count is left out if all attacked runs share it."""
        byzantine, attack = setting
        if attack == NO_ATTACK:
            return "as deployed" if self.deployed else "no attack"
        return f"{attack}, {byzantine} Byzantine" if self._several_counts else attack

    def value(self, record: RoundRecord) -> float:
        """Return the metric of a round that has `measured` it; not finite where the run diverged."""
        value = record.get(self.metric)
        return float(value) if isinstance(value, int | float) else math.nan


@dataclass(frozen=True)
class Study:
    """A folder of records, read as a list of comparisons (``sections``).

    Attributes
    ----------
    starts : sequence of mapping
        The command, versions and machine of each invocation that wrote to the folder; empty if only Python calls did.
    unreadable : int
        The number of recorded runs whose scenario this version cannot parse.
    skipped : sequence of SkippedLine
        The invalid lines and files that were ignored.
    """

    folder: Path
    sections: Sequence[Section]
    starts: Sequence[Mapping[str, Any]]
    unreadable: int = 0
    skipped: Sequence[SkippedLine] = ()
