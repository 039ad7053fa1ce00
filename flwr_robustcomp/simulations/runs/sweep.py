"""Running many scenarios, in parallel on Ray. Each round is recorded on disk, and finished scenarios are not run again."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import require
from flwr_robustcomp.records.curves import ROUNDS_FILE, Curves, Observe, read_cells, read_curves
from flwr_robustcomp.records.record import Recorder, RecordError, RoundRecord, SkippedLine
from flwr_robustcomp.simulations.records.cell_index import CELLS_FILE, cell_lines
from flwr_robustcomp.simulations.records.cost import COSTS_FILE, Meter
from flwr_robustcomp.simulations.records.resolved import as_recorded
from flwr_robustcomp.simulations.runs.ray_sweep import Charge, Keep, run_on_ray
from flwr_robustcomp.simulations.runs.run import quiet_flower, run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import check_all

__all__ = ["Finished", "SweepError", "run_cells"]

Finished = Callable[[Scenario, RoundRecord], None]
"""A callback that receives a finished scenario and the record of its last round."""


class SweepError(RuntimeError):
    """Some of the scenarios that were run together failed; the others finished and were recorded."""


def run_cells(
    scenarios: Iterable[Scenario],
    out: Path,
    *,
    jobs: int = 1,
    ray_address: str | None = None,
    advance: Callable[[int], None] = lambda rounds: None,
    observe: Observe = lambda key, record: None,
    finished: Finished = lambda scenario, record: None,
) -> Curves:
    """Run many scenarios and return the round records of each, reusing complete runs that are recorded in ``out``.

    Parameters
    ----------
    scenarios : iterable of Scenario
        The runs' configurations; equal ones run once.
    out : Path
        The folder of the records. If its runs were made with other default settings, new runs use those too.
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
    known = read_curves(out)
    resumed = as_recorded(cells, [line for line in read_cells(out) if line.cell in known], out)
    todo = {key: cell for key, cell in resumed.items() if len(known.get(key, ())) != cell.rounds + 1}
    with quiet_flower():  # validation builds every strategy, and Flower's strategies log when built
        check_all(todo.values())
    if reused := sum(cell.rounds for key, cell in cells.items() if key not in todo):
        advance(reused)
    if todo:
        with (
            Recorder(out / CELLS_FILE) as index,
            Recorder(out / ROUNDS_FILE) as recorder,
            Recorder(out / COSTS_FILE) as costs,
        ):
            # In the order asked for: a report lists runs in the order of the index.
            for line in cell_lines([cells[key] for key in todo if key not in known], todo):
                index(line)

            seen = dict.fromkeys(todo, -1)

            def keep(key: str, records: list[RoundRecord]) -> None:
                new = [record for record in records if record["round"] > seen[key]]  # Ray may repeat a run
                for record in records:
                    recorder({"cell": key, **record})
                for record in new:
                    seen[key] = record["round"]
                    observe(key, record)
                    if record["round"] == cells[key].rounds:
                        finished(cells[key], record)
                advance(sum(record["round"] > 0 for record in new))

            def charge(key: str, cost: dict[str, Any]) -> None:
                costs({"cell": key, **cost})

            if jobs == 1 and ray_address is None:
                failures = _run_here(todo, keep, charge)
            else:
                failures = run_on_ray(todo, keep, charge, min(jobs, len(todo)), ray_address)
        if failures:
            raise SweepError(_in_one_line(failures))
        torn: list[SkippedLine] = []
        known = read_curves(out, torn.append)
        for key in todo:
            if len(known.get(key, ())) < cells[key].rounds + 1:  # for example, a metric of an unreadable type
                why = f", for example {torn[-1]}" if torn else ""
                raise SweepError(f"cell {key}: its record does not read back whole: {len(torn)} lines are skipped{why}")
    return {key: known[key][: cell.rounds + 1] for key, cell in cells.items()}


def _in_one_line(failures: dict[str, str]) -> str:
    """Join the errors of failed runs, keyed by run hash, into one line. A repeated error is listed once, with a count."""
    by_cause: dict[str, list[str]] = {}
    for key, cause in failures.items():
        by_cause.setdefault(" ".join(cause.split()), []).append(key)
    return "; ".join(
        f"cell {first}{f' and {len(others)} more' if others else ''}: {cause}" for cause, (first, *others) in by_cause.items()
    )


def _run_here(todo: dict[str, Scenario], keep: Keep, charge: Charge) -> dict[str, str]:
    """Run scenarios sequentially in this process; return the error message of each failed one, by its key in ``todo``."""
    failures: dict[str, str] = {}
    with quiet_flower():
        for key, scenario in todo.items():
            meter = Meter()

            def observe(record: RoundRecord, key: str = key, meter: Meter = meter) -> None:
                meter.tick()
                keep(key, [record])

            try:
                run_scenario(scenario, observe=observe)
                charge(key, meter.cost())
            except RecordError:  # not this cell's fault: every other cell would fail too
                raise
            except Exception as error:  # noqa: BLE001 (whatever it is, the other cells can run)
                failures[key] = f"{type(error).__name__}: {error}"
    return failures
