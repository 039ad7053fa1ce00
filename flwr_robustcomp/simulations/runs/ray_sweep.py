"""The runs of a sweep as Ray tasks. Ray schedules them, and repeats a run whose worker or machine is lost."""

from __future__ import annotations

import contextlib
import functools
import itertools
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch

from flwr_robustcomp._internal.heap import freeze_imports
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.apps.confinement import OutsideWriteError
from flwr_robustcomp.simulations.apps.folder import archive, remove_workspaces_of, workspace
from flwr_robustcomp.simulations.engines.ray_session import gpu_options, gpu_share, is_cluster, ray_session
from flwr_robustcomp.simulations.engines.ray_workers import (
    LOG,
    capacity,
    cause_of,
    check_workers,
    driver_folder,
    may_use_gpu,
    on_every_machine,
    within,
)
from flwr_robustcomp.simulations.records.run_index import Evidence
from flwr_robustcomp.simulations.runs.run import Attempt, attempt, run_with_evidence
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import forget_problems

Keep = Callable[[str, list[RoundRecord]], None]
"""A callback for a run's key and its next round records. If the run is repeated, they begin again with round 0."""

_FLUSH_SECONDS = 0.3
_POLL_SECONDS = 0.2
_CHECK_SECONDS = 2.0

_RETRIES = 3
"""How often Ray repeats a run after losing its worker. A run that crashes its own worker must end at some point."""


class _Rounds(NamedTuple):
    """Consecutive round records of one attempt at a run."""

    key: str
    attempt: str
    records: list[RoundRecord]


class _Result(NamedTuple):
    """All rounds of a run, and how it went."""

    rounds: _Rounds
    attempt: Attempt


class _Sweep(NamedTuple):
    """What the tasks of a sweep share."""

    name: str
    folder: str
    apps: dict[str, bytes]  # as ZIP files, by their paths on the driver
    progress: Any  # the actor of a queue of `_Rounds`. They are also in the `_Result`, so it may lose them.
    repeats: bool


def run_on_ray(
    todo: dict[str, Scenario],
    keep: Keep,
    end: Callable[[str, Attempt], None],
    jobs: int,
    ray_address: str | None,
    *,
    repeats: bool = False,
) -> None:
    """Run scenarios on Ray, up to ``jobs`` at a time, and call ``end`` with each one's key and how it went.

    ``repeats`` stop after round 1.
    """
    with ray_session(ray_address, num_cpus=jobs) as ray, contextlib.ExitStack() as stack:
        if on_cluster := is_cluster(ray, ray_address):
            check_workers(ray, todo.values())
        name, folders = uuid.uuid4().hex, {scenario.app.path for scenario in todo.values() if scenario.app}
        if folders:  # Ray kills its workers, which would leave their copies of an app behind
            stack.callback(on_every_machine, ray, lambda: remove_workspaces_of(name))
        progress = _Progress(ray, keep)
        stack.callback(ray.kill, progress.queue.actor)
        apps = {folder: archive(Path(folder)) for folder in folders if on_cluster}
        sweep = ray.put(_Sweep(name, driver_folder(ray), apps, progress.queue.actor, repeats))
        share = gpu_share(ray, jobs)
        gpus_of = {key: share * may_use_gpu(scenario) for key, scenario in todo.items()}
        tasks = {gpus: _task(ray, gpus) for gpus in set(gpus_of.values())}
        shortage = _Shortage(ray)
        waiting = iter(todo.items())
        running: dict[Any, str] = {}
        stack.callback(lambda: [ray.cancel(call, force=True) for call in running])
        while True:
            for key, scenario in itertools.islice(waiting, jobs - len(running)):
                running[tasks[gpus_of[key]].remote(sweep, key, scenario.model_dump())] = key
            if not running:
                return
            shortage.check(max(gpus_of[key] for key in running.values()))
            done, _ = ray.wait(list(running), timeout=_POLL_SECONDS)
            progress.read(set(running.values()))
            for call in done:
                key = running.pop(call)
                try:
                    result = ray.get(call)
                except ray.exceptions.RayError as error:
                    if isinstance(cause := getattr(error, "cause", None), OutsideWriteError):
                        raise cause from None
                    end(key, Attempt(failure=cause_of(error)))
                    continue
                progress.add(result.rounds)
                end(key, result.attempt)


def _task(ray: Any, gpus: float) -> Any:
    """Return `_run` as a Ray task. With a GPU it ends its worker, because a process keeps its device and that memory."""
    max_calls = 1 if gpus else 0  # Ray reads 0 as no limit
    return ray.remote(num_cpus=1, max_calls=max_calls, max_retries=_RETRIES, **gpu_options(ray, gpus))(_run)


class _Shortage:
    """Warns each time that the cluster is left without a machine for a run. Ray then waits for one to join."""

    def __init__(self, ray: Any) -> None:
        self._ray = ray
        self._is_short = False
        self._next_check = time.monotonic()

    def check(self, gpus: float) -> None:
        """Look for a machine with a CPU and this share of a GPU, unless the last look was moments ago."""
        if time.monotonic() < self._next_check:
            return
        self._next_check = time.monotonic() + _CHECK_SECONDS
        was_short = self._is_short
        self._is_short = not capacity(self._ray, gpus)
        if self._is_short and not was_short:
            needed = "a CPU and a GPU" if gpus else "a CPU"
            LOG.warning("The Ray cluster has no machine with %s. The runs wait for one to join it", needed)


class _Progress:
    """Passes the rounds of running tasks to ``keep``, in order. A run's curve is never pieced together from two attempts."""

    def __init__(self, ray: Any, keep: Keep) -> None:
        from ray.util.queue import Queue  # noqa: PLC0415 (Ray is an extra)

        here = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), True)
        self.queue = Queue(actor_options={"num_cpus": 0, "max_restarts": -1, "scheduling_strategy": here})
        self._ray, self._keep = ray, keep
        self._next: dict[str, tuple[str, int]] = {}

    def read(self, running: set[str]) -> None:
        """Add what the queue has about the runs with these keys."""
        with contextlib.suppress(self._ray.exceptions.RayError):
            for rounds in map(_Rounds._make, self.queue.get_nowait_batch(self.queue.qsize())):
                if rounds.key in running:
                    self.add(rounds)

    def add(self, rounds: _Rounds) -> None:
        """Keep the records that continue their run, or begin it again."""
        attempt, expected = self._next.get(rounds.key, ("", 0))
        expected = expected if attempt == rounds.attempt else 0
        new = [record for record in rounds.records if record["round"] >= expected]
        if new and new[0]["round"] == expected:
            self._next[rounds.key] = rounds.attempt, new[-1]["round"] + 1
            self._keep(rounds.key, new)


@functools.lru_cache(maxsize=1)
def _join(sweep: str) -> None:
    """Drop the problems that this worker has built for an earlier sweep, whose data may have changed since."""
    forget_problems()


def _run(sweep: _Sweep, key: str, config: dict[str, Any]) -> _Result:
    """Run a scenario on a worker, and report its rounds a few times a second.

    It never waits for Ray, which would lend its CPU to a further run meanwhile. Reports are plain tuples, so that the queue
    need not import this package.
    """
    torch.set_num_threads(1)
    freeze_imports()
    _join(sweep.name)
    rounds, told, told_at = _Rounds(key, uuid.uuid4().hex, []), 0, time.monotonic()

    def observe(record: RoundRecord) -> None:
        nonlocal told, told_at
        rounds.records.append(record)
        if time.monotonic() - told_at > _FLUSH_SECONDS:
            sweep.progress.put_nowait.remote((key, rounds.attempt, rounds.records[told:]))
            told, told_at = len(rounds.records), time.monotonic()

    def run(observe: Callable[[RoundRecord], None]) -> Evidence:
        with within(sweep.folder):
            scenario = Scenario.parse(config)
            if scenario.app:
                workspace(scenario.app, sweep.apps.get(scenario.app.path), sweep.name)
            return run_with_evidence(scenario, observe, is_repeat=sweep.repeats)

    return _Result(rounds, attempt(run, observe))
