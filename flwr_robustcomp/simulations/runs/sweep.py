"""Running many scenarios, in parallel on Ray. Each round is recorded on disk, and finished scenarios are not run again."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flwr_robustcomp.errors import require
from flwr_robustcomp.observers.records.curves import ROUNDS_FILE, Curves, Observe, read_curves
from flwr_robustcomp.observers.records.presence import simulating
from flwr_robustcomp.observers.records.record import Recorder, RoundRecord, SkippedLine
from flwr_robustcomp.simulations.records.cost import COSTS_FILE
from flwr_robustcomp.simulations.records.run_index import RunIndex
from flwr_robustcomp.simulations.runs.dispatch import Workers
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.reuse import Reuse
from flwr_robustcomp.simulations.scenario import Scenario

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.runs.attempt import Attempt

__all__ = ["Finished", "SweepError", "check_runs", "run_cells"]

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
