"""Run many scenarios here or on Ray, record them, and reuse those that have finished.

The check before a recorded run with the user's code or data is reused: its first round must give the same result again. Digests
show only the files that are named somewhere. The result shows every input of that round, however it was read.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import printable, require
from flwr_robustcomp.observers.records.curves import ROUNDS_FILE, Curves, Observe, read_curves, simulating
from flwr_robustcomp.observers.records.record import Recorder, RoundRecord, SkippedLine
from flwr_robustcomp.simulations.engines.ray_session import ray_session
from flwr_robustcomp.simulations.records.first_round import FirstRound, difference
from flwr_robustcomp.simulations.records.provenance import COSTS_FILE
from flwr_robustcomp.simulations.records.run_index import RunIndex
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.scenario import Scenario

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.runs.ray_sweep import Keep
    from flwr_robustcomp.simulations.runs.run import Attempt


class Workers(NamedTuple):
    """Where a sweep runs: up to ``jobs`` runs at a time, on Ray unless that is one and there is no ``ray_address``."""

    jobs: int = 1
    ray_address: str | None = None

    @property
    def _use_ray(self) -> bool:
        return self.jobs > 1 or self.ray_address is not None

    def session(self, runs: int) -> AbstractContextManager[object]:
        """Keep Ray up for several calls of `run`, with so many runs in all."""
        return ray_session(self.ray_address, num_cpus=min(self.jobs, runs)) if self._use_ray else nullcontext()

    def run(self, runs: dict[str, Scenario], keep: Keep, end: Callable[[str, Attempt], None], *, repeats: bool = False) -> None:
        """Run scenarios, and call ``end`` with each one's key and how it went. ``repeats`` stop after round 1."""
        from flwr_robustcomp.simulations.runs.ray_sweep import run_on_ray  # noqa: PLC0415
        from flwr_robustcomp.simulations.runs.run import attempt, run_with_evidence  # noqa: PLC0415 (it loads torch)

        if self._use_ray:
            run_on_ray(runs, keep, end, min(self.jobs, len(runs)), self.ray_address, repeats=repeats)
            return
        for key, scenario in runs.items():
            run = functools.partial(run_with_evidence, scenario, is_repeat=repeats)
            end(key, attempt(run, functools.partial(_keep_one, keep, key)))


def _keep_one(keep: Keep, key: str, record: RoundRecord) -> None:
    keep(key, [record])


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


Finished = Callable[[Scenario, RoundRecord], None]
"""A callback that receives a finished scenario and the record of its last round."""


class SweepError(RuntimeError):
    """Some of the scenarios that were run together failed; the others finished and were recorded.

    ``details`` has the distinct tracebacks. From `compare`, ``findings`` has the results of the other runs.
    """

    details = ""
    findings: Sequence[Any] = ()


def run_cells(
    scenarios: Iterable[Scenario],
    out: Path,
    *,
    jobs: int = 1,
    ray_address: str | None = None,
    advance: Callable[[int], None] = lambda rounds: None,
    observe: Observe = lambda key, record: None,
    finished: Finished = lambda scenario, record: None,
    reuse: Reuse | None = None,
) -> Curves:
    """Run many scenarios and return the round records of each, reusing complete runs that are recorded in ``out``.

    A recorded run starts again if this package, a library that it imports or a byte of its files has changed, or if it has the
    user's code or data and its first round now gives another result. No callback sees that check. The old run stays in the
    folder until the new one has finished.

    Parameters
    ----------
    scenarios : iterable of Scenario
        The runs' configurations; equal ones run once.
    out : Path
        The folder of the records.
    jobs : int
        The most runs at a time; a cluster may have CPUs for fewer. 1 runs them in this process, without Ray.
    ray_address : str, optional
        The address of an existing Ray cluster; used with any number of jobs.
    advance : callable
        Progress callback, called with the number of rounds just finished or reused.
    observe : callable
        Called with a scenario's key (its hash) and the record of each of its rounds, as they come in.
    finished : callable
        Called with each newly run scenario and the record of its last round.
    reuse : Reuse, optional
        Collects which runs are reused. Share it between the sweeps of one command, so that no run is checked twice.

    Returns
    -------
    Curves
        The records of these scenarios by key, from round 0 to the last.

    Raises
    ------
    ConfigurationError
        Before any run starts, if a scenario that has to run is invalid, or a machine of the cluster cannot run it.
    SweepError
        If some runs failed; raised after all others have finished.
    RecordError
        Immediately, if the records cannot be written.
    """
    require(jobs >= 1, "jobs", jobs, "at least 1")
    cells = {scenario.key: scenario for scenario in scenarios}
    index = RunIndex(out, cells)
    reuse = reuse or Reuse()
    workers = Workers(jobs, ray_address)
    todo = {key: cell for key, cell in cells.items() if key in reuse.outdated or not index.is_done(key)}
    check_runs(todo.values())
    with ExitStack() as stack:
        if unchecked := reuse.unchecked(index, cells):
            stack.enter_context(workers.session(len(todo) + len(unchecked)))
            reuse.check(index, unchecked, workers)
            stale = {key for key in unchecked if key in reuse.outdated or not index.is_done(key)}  # a repeat may write files
            check_runs([cells[key] for key in stale])
            todo = {key: cell for key, cell in cells.items() if key in todo or key in stale}
        kept = {key: cell for key, cell in cells.items() if key not in todo}
        index.restore(kept)
        index.mark_related(reuse.outdated & todo.keys(), reuse.finished | reuse.confirmed)
        index.reuse(kept)
        reuse.reused |= kept.keys() - reuse.finished
        known = index.curves
        if kept:
            advance(sum(cell.rounds for cell in kept.values()))
        if todo:
            known = _run(todo, out, index, reuse, workers, advance=advance, observe=observe, finished=finished)
    return {key: known[key][: cell.rounds + 1] for key, cell in cells.items()}


def check_runs(scenarios: Collection[Scenario]) -> None:
    """Raise `ConfigurationError` unless every scenario can be built. Without any, nothing that builds one is imported."""
    if not scenarios:
        return
    from flwr_robustcomp.simulations.scenario.setup import check_all  # noqa: PLC0415 (it loads torch)

    with quiet_flower():  # validation builds every strategy, and Flower's strategies log when built
        check_all(scenarios)


def _run(
    todo: dict[str, Scenario],
    out: Path,
    index: RunIndex,
    reuse: Reuse,
    workers: Workers,
    *,
    advance: Callable[[int], None],
    observe: Observe,
    finished: Finished,
) -> Curves:
    """Run and record the scenarios in ``todo``, and return the folder's curves."""
    index.begin(todo)  # in the order asked for: a report lists runs in the order of the index
    failures: dict[str, Attempt] = {}
    with Recorder(out / ROUNDS_FILE) as recorder, Recorder(out / COSTS_FILE) as costs, simulating(out):
        seen = dict.fromkeys(todo, -1)
        last_rounds: dict[str, list[RoundRecord]] = {}

        def announce(key: str, records: list[RoundRecord]) -> None:
            new = [record for record in records if record["round"] > seen[key]]  # Ray may repeat a run
            for record in new:
                seen[key] = record["round"]
                observe(key, record)
                if record["round"] == todo[key].rounds:
                    finished(todo[key], record)
            if new:
                advance(sum(record["round"] > 0 for record in new))

        def keep(key: str, records: list[RoundRecord]) -> None:
            earlier = [record for record in records if record["round"] < todo[key].rounds]
            last_rounds[key] = [record for record in records if record["round"] == todo[key].rounds]
            for record in earlier:
                recorder({"cell": key, **record})
            announce(key, earlier)

        def end(key: str, result: Attempt) -> None:
            last = last_rounds.pop(key, [])
            if result.failure is None:
                index.finish(key, result.warnings, result.evidence, last)
                reuse.note_run(key)
                costs({"cell": key, **result.cost})
                announce(key, last)
            else:
                index.fail(key, result.warnings, result.failure)
                failures[key] = result

        workers.run(todo, keep, end)
    if failures:
        error = SweepError(_in_one_line({key: str(result.failure) for key, result in failures.items()}))
        error.details = "\n".join(dict.fromkeys(result.traceback for result in failures.values() if result.traceback))
        raise error
    torn: list[SkippedLine] = []
    known = read_curves(out, torn.append)
    for key in todo:
        if len(known.get(key, ())) < todo[key].rounds + 1:  # for example, a metric of an unreadable type
            why = f", for example {torn[-1]}" if torn else ""
            raise SweepError(f"cell {key}: its record does not read back whole: {len(torn)} lines are skipped{why}")
    return known


def _in_one_line(failures: dict[str, str]) -> str:
    """Join the errors of failed runs, keyed by run hash, into one line. A repeated error is listed once, with a count."""
    by_cause: dict[str, list[str]] = {}
    for key, cause in failures.items():
        by_cause.setdefault(" ".join(cause.split()), []).append(key)
    return "; ".join(
        f"cell {first}{f' and {len(others)} more' if others else ''}: {cause}" for cause, (first, *others) in by_cause.items()
    )
