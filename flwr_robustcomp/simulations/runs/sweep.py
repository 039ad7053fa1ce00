"""Running many scenarios, in parallel on Ray. Each round is recorded on disk, and finished scenarios are not run again."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import require
from flwr_robustcomp.records.curves import ROUNDS_FILE, Curves, Observe, read_cells, read_curves
from flwr_robustcomp.records.record import Recorder, RecordError, RoundRecord, SkippedLine
from flwr_robustcomp.simulations.apps.folder import archive, remove_workspaces, workspace
from flwr_robustcomp.simulations.engines.ray_session import gpu_share, ray_session
from flwr_robustcomp.simulations.records.cell_index import CELLS_FILE, cell_lines
from flwr_robustcomp.simulations.records.cost import COSTS_FILE, Meter
from flwr_robustcomp.simulations.records.resolved import as_recorded
from flwr_robustcomp.simulations.runs.run import quiet_flower, run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import check_all

__all__ = ["Finished", "SweepError", "run_cells"]

Finished = Callable[[Scenario, RoundRecord], None]
"""A callback that receives a finished scenario and the record of its last round."""

_FLUSH_SECONDS = 0.3
_POLL_SECONDS = 0.2
_CLOSE_SECONDS = 10.0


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
        The number of parallel runs. 1 runs them in this process, without Ray.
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
        Before any run starts, if a scenario that has to run is invalid.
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

            def keep(key: str, records: list[RoundRecord]) -> None:
                for record in records:
                    recorder({"cell": key, **record})
                    observe(key, record)
                    if record["round"] == cells[key].rounds:
                        finished(cells[key], record)
                advance(sum(record["round"] > 0 for record in records))

            def charge(key: str, cost: dict[str, Any]) -> None:
                costs({"cell": key, **cost})

            if jobs == 1 and ray_address is None:
                failures = _run_here(todo, keep, charge)
            else:
                failures = _run_on_ray(todo, keep, charge, min(jobs, len(todo)), ray_address)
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


Keep = Callable[[str, list[RoundRecord]], None]
Charge = Callable[[str, dict[str, Any]], None]


def _run_here(todo: dict[str, Scenario], keep: Keep, charge: Charge) -> dict[str, str]:
    """Run scenarios sequentially in this process; return the error message of each failed one, by its key in ``todo``.

    ``keep`` is called with a key and new round records, and ``charge`` with a key and the finished run's time and memory.
    """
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


class _CellWorker:
    """A Ray actor that runs scenarios and sends their round records to the driver a few times a second."""

    def __init__(self, queue: Any, apps: dict[str, bytes]) -> None:
        import torch  # noqa: PLC0415 (in the worker)

        torch.set_num_threads(1)
        self._queue, self._apps = queue, apps

    def close(self) -> None:
        remove_workspaces()

    def run(self, key: str, config: dict[str, Any]) -> dict[str, Any]:
        scenario = Scenario.parse(config)
        if scenario.app:
            workspace(scenario.app, self._apps.get(scenario.app.path))
        batch: list[RoundRecord] = []
        meter = Meter()
        sent = time.monotonic()

        def observe(record: RoundRecord) -> None:
            nonlocal sent
            meter.tick()
            batch.append(record)
            if time.monotonic() - sent > _FLUSH_SECONDS:
                self._queue.put((key, batch.copy()))
                batch.clear()
                sent = time.monotonic()

        try:
            with quiet_flower():
                run_scenario(scenario, observe=observe)
        finally:  # keep the finished rounds of a failed cell
            self._queue.put((key, batch))
        return meter.cost()


def _run_on_ray(todo: dict[str, Scenario], keep: Keep, charge: Charge, jobs: int, ray_address: str | None) -> dict[str, str]:
    """Run scenarios on Ray workers, ``jobs`` at a time; return the error message of each failed one, by its key in ``todo``.

    ``keep`` is called with a key and new round records, and ``charge`` with a key and the finished run's time and memory.
    """
    failures: dict[str, str] = {}
    with ray_session(ray_address, num_cpus=jobs) as ray:
        from ray.util.queue import Empty, Queue  # noqa: PLC0415 (Ray is an extra)

        queue = Queue(actor_options={"num_cpus": 0})
        folders = {scenario.app.path for scenario in todo.values() if scenario.app}
        on_cluster = ray_address is not None or len(ray.nodes()) > 1
        apps = ray.put({folder: archive(Path(folder)) for folder in folders if on_cluster})
        cell_worker = ray.remote(num_cpus=1, num_gpus=gpu_share(ray, jobs))(_CellWorker)
        idle = [cell_worker.remote(queue, apps) for _ in range(jobs)]
        waiting = list(todo.items())
        running: dict[Any, tuple[str, Any]] = {}
        while waiting or running:
            while waiting and idle:
                key, scenario = waiting.pop(0)
                worker = idle.pop()
                running[worker.run.remote(key, scenario.model_dump())] = (key, worker)
            done, _ = ray.wait(list(running), num_returns=1, timeout=_POLL_SECONDS)
            # A worker's last records are in the queue before its task ends, so drain the queue after the wait.
            while queue.qsize():
                try:
                    keep(*queue.get_nowait())
                except Empty:
                    break
            for reference in done:
                key, worker = running.pop(reference)
                try:
                    charge(key, ray.get(reference))
                    idle.append(worker)
                except ray.exceptions.RayError as error:
                    cause = getattr(error, "cause", None)  # the cell's original exception, if Ray kept it
                    failures[key] = f"{type(cause).__name__}: {cause}" if cause is not None else str(error)
                    idle.append(cell_worker.remote(queue, apps))
        if folders:  # Ray kills its workers, which would leave their copies of an app behind
            ray.wait([worker.close.remote() for worker in idle], num_returns=len(idle), timeout=_CLOSE_SECONDS)
        queue.shutdown()
    return failures
