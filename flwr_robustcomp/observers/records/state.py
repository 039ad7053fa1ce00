"""The state of each run in a folder of records: its rounds, its turning points, and whether it goes on.

The live page, the terminal and the report all take it from here.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from flwr_robustcomp._internal.node_ids import with_ids
from flwr_robustcomp.errors import printable
from flwr_robustcomp.migrations.records import implied_events
from flwr_robustcomp.observers.records.curves import SIMULATIONS, Curves, is_present, read_cells, read_curves
from flwr_robustcomp.observers.records.record import RoundRecord, SkippedLine, format_metric, measured, read_records
from flwr_robustcomp.observers.records.schema import CellLine, EventLine
from flwr_robustcomp.strategies.observer import EVENTS_FILE


class Milestone(NamedTuple):
    """A round to mark in a chart with a short ``label``, and the ``sentence`` that explains it."""

    round_: int
    label: str
    sentence: str


def milestones(records: Sequence[RoundRecord], metric: str, better: str) -> list[Milestone]:
    """Return the best round, and the rollbacks. The best is the one that the server keeps, or else the best by ``metric``."""
    marks = _best(records, metric, better)
    for record in records:
        if back := record.get("rolled_back"):
            marks.append(rollback_milestone(back["abandoned"], record["round"] - 1, back["without"]))
    return marks


def rollback_milestone(last: int, to: int, without: Sequence[str] = ()) -> Milestone:
    """Return the mark of a rollback from the round ``last``."""
    nodes = f", without {printable(', '.join(without), 400)}" if without else ""
    return Milestone(to, "rollback", f"The run went back from round {last} to round {to}{nodes}.")


def _best(records: Sequence[RoundRecord], metric: str, better: str) -> list[Milestone]:
    kept = [record for record in records if record.get("best_so_far")]
    values = {record["round"]: record[metric] for record in records if isinstance(record.get(metric), int | float)}
    if kept:
        metric = kept[-1]["best_so_far"]["metric"]
        values = {kept[-1]["round"]: kept[-1]["best_so_far"]["value"]}
    if not values:
        return []
    choose = max if better == "higher" else min
    best = choose(values, key=values.__getitem__)
    subject = "The server keeps the model of" if kept else "The best was"
    value = format_metric(metric, values[best]) if metric == "accuracy" else f"{values[best]:.4g}"
    return [Milestone(best, "best", f"{subject} round {best}, with {printable(metric)} {value}.")]


Status = Literal["running", "finished", "stopped", "ended"]
"""How a run stands. It is "stopped" after an exception, a kill or a rollback.

It has only "ended" if its process is gone, and a loop that tells no observer of its plan has run the rounds.
"""


@dataclass(frozen=True)
class RunState:
    """One run, with the branches that it has left behind.

    Attributes
    ----------
    key, line
        Its key, and its entry in ``cells.jsonl`` if it has one.
    records : sequence of RoundRecord
        The rounds that count, in ascending order.
    abandoned : sequence of sequence of RoundRecord
        The rounds that each rollback has taken back, the oldest rollback first.
    status : Status or None
        None if the record does not tell.
    planned : int or None
        The round in which it is to end, if that is known.
    without : sequence of str
        The sites that its last rollback has left out, until it goes on.
    """

    key: str
    line: CellLine | None = None
    records: Sequence[RoundRecord] = ()
    abandoned: Sequence[Sequence[RoundRecord]] = ()
    status: Status | None = None
    planned: int | None = None
    without: Sequence[str] = ()

    @property
    def round_(self) -> int:
        """The last round that counts."""
        return self.records[-1]["round"] if self.records else 0

    @property
    def metric(self) -> str:
        """The name of the run's main metric; "accuracy" if the index does not give one."""
        return "accuracy" if self.line is None or self.line.problem is None else self.line.problem.metric

    @property
    def progress(self) -> str:
        """The last round that counts, and the last measured metric: "round 7 of 10, accuracy 50.0% in round 5"."""
        text = f"round {self.round_}" + ("" if self.planned is None else f" of {self.planned}")
        for last in measured(self.records, self.metric)[-1:]:
            value = math.nan if last[self.metric] is None else last[self.metric]
            text += f", {printable(self.metric)} {format_metric(self.metric, value)}"
            if last["round"] < self.round_:
                text += f" in round {last['round']}"
        return text

    @property
    def milestones(self) -> list[Milestone]:
        """The best round so far, and the rollbacks, also one that no round has followed yet."""
        better = "higher" if self.line is None or self.line.problem is None else self.line.problem.better
        marks = milestones(self.records, self.metric, better)
        if self.abandoned and self.abandoned[-1][0]["round"] > self.round_:
            marks.append(rollback_milestone(self.abandoned[-1][-1]["round"], self.round_, self.without))
        return marks


def read_runs(folder: Path) -> dict[str, RunState]:
    """Read the runs of a folder of records, by key and in the order in which they began."""
    return run_states(folder, read_cells(folder), read_curves(folder))


def run_states(
    folder: Path, index: Iterable[CellLine], curves: Curves, skip: Callable[[SkippedLine], None] = lambda line: None
) -> dict[str, RunState]:
    """Return the runs of a folder whose ``index`` and ``curves`` are read already; ``skip`` gets each invalid event.

    A run that has gone on after a rollback stands under the key of its branch, with the name that it had.
    """
    lines = {line.cell: line for line in index}
    # The locks first: a run notes its end before it lets go, so it is never taken for killed in between.
    present = {key: is_present(folder, key) for key in (SIMULATIONS, *(key for key, line in lines.items() if line.deployment))}
    former = {key: line.identity for key, line in lines.items() if line.format < 9}
    stored = [*implied_events(former, curves), *read_records(folder / EVENTS_FILE, EventLine.check, skip)]
    lives = _lives(map(EventLine.model_validate, stored), lines)
    states: dict[str, RunState] = {}
    for key in dict.fromkeys([*lines, *curves]):
        line, life, records = lines.get(key), lives[key], curves.get(key, [])
        if line is None or line.deployment is None:
            states[key] = _simulated(key, line, records, present[SIMULATIONS])
            continue
        counted: Sequence[RoundRecord] = [record for record in records if life.cut is None or record["round"] <= life.cut]
        abandoned: list[Sequence[RoundRecord]] = [records[len(counted) :]] if len(counted) < len(records) else []
        status = "stopped" if abandoned else life.status(present[key])
        if life.former in states and lives[life.former].branch == key:
            earlier = states.pop(life.former)
            abandoned = [*earlier.abandoned, *abandoned]
            line = line.model_copy(update={"deployment": (earlier.line or line).deployment})
        *abandoned, counted = _under_latest_ids([*abandoned, counted])
        states[key] = RunState(key, line, counted, abandoned, status, life.planned, life.without)
    return states


def _under_latest_ids(branches: list[Sequence[RoundRecord]]) -> list[Sequence[RoundRecord]]:
    """Return the branches of a deployment's records with each site under the last id that it has had."""
    latest: dict[int, int] = {}
    for record in itertools.chain(*branches):
        if news := record.get("former_ids"):
            latest |= {int(former): node for former, node in news.items()} | {node: node for node in news.values()}
    return with_ids(branches, lambda node: latest.get(node, node)) if latest else branches


def _simulated(key: str, line: CellLine | None, records: Sequence[RoundRecord], present: bool | None) -> RunState:
    planned = None if line is None else line.scenario.get("rounds")
    if line is None or type(planned) is not int:
        return RunState(key, line, records)
    status: Status | None = None
    if line.failure:
        status = "stopped"
    elif records and records[-1]["round"] >= planned:
        status = "finished"
    elif records and present is not None:
        status = "running" if present else "stopped"
    return RunState(key, line, records, (), status, planned)


@dataclass
class _Life:
    """What the events say of one deployment."""

    last: str | None = None  # its last event that is no rollback
    planned: int | None = None
    cut: int | None = None  # the round after which its rounds are abandoned
    without: Sequence[str] = ()  # the sites that this rollback leaves out
    former: str | None = None  # the run that it has branched from
    branch: str | None = None  # the run that has taken its place
    is_revived: bool = False  # whether it was resumed from its abandoned rounds, and so is a run of its own

    def status(self, present: bool | None) -> Status | None:
        if self.last in ("finish", "stop"):
            return "finished" if self.last == "finish" else "stopped"
        if self.last is None or present is None:
            return None
        return "running" if present else "ended" if self.planned is None else "stopped"


def _lives(events: Iterable[EventLine], lines: Mapping[str, CellLine]) -> dict[str, _Life]:
    lives: dict[str, _Life] = defaultdict(_Life)
    by_identity = {line.identity: key for key, line in lines.items() if line.identity}
    sources: dict[str, str] = {}  # the run that each identity has branched from
    for event in events:
        if event.event == "rollback":
            if key := by_identity.get(event.identity) or sources.get(event.identity):
                lives[key].cut, lives[key].without, lives[key].is_revived = event.round, event.without, False
                sources.setdefault(event.branch, key)
            continue
        life = lives[event.cell]
        life.last = event.event
        if event.event != "start":
            continue
        life.is_revived |= life.cut is not None
        life.planned, life.cut, life.branch = event.planned, None, None
        if event.former is not None and event.cell in lines:
            life.former = sources.get(lines[event.cell].identity, event.former)
            if not lives[life.former].is_revived:
                lives[life.former].cut, lives[life.former].branch = event.round, event.cell
    return lives
