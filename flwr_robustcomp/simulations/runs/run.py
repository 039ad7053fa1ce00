"""Run one scenario, alone or as an attempt of a sweep."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, get_args

from flwr_robustcomp.errors import NodeError, printable, require, with_place
from flwr_robustcomp.observers.records.record import RecordError, RoundRecord
from flwr_robustcomp.simulations.app import CLIENT_APP, serve
from flwr_robustcomp.simulations.apps.confinement import OutsideWriteError
from flwr_robustcomp.simulations.apps.run import run_app
from flwr_robustcomp.simulations.engines.grid import InProcessGrid, LocalGrid
from flwr_robustcomp.simulations.engines.incidents import collecting_warnings, traceback_of
from flwr_robustcomp.simulations.engines.ray_grid import RayGrid
from flwr_robustcomp.simulations.engines.ray_session import is_cluster, ray_session
from flwr_robustcomp.simulations.engines.ray_workers import check_workers, may_use_gpu
from flwr_robustcomp.simulations.records.first_round import Probe
from flwr_robustcomp.simulations.records.inputs import RunFiles
from flwr_robustcomp.simulations.records.provenance import Meter
from flwr_robustcomp.simulations.records.resolved import as_begun, as_checkpointed
from flwr_robustcomp.simulations.records.run_index import Evidence
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import check_components
from flwr_robustcomp.wire.flower import server_context

Engine = Literal["inprocess", "ray"]

_OBJECTS_PER_NODE = 60
"""New containers that each node of a round may add between two collections of cycles."""


def run_scenario(
    scenario: Scenario,
    *,
    engine: Engine = "inprocess",
    observe: Callable[[RoundRecord], None] | None = None,
    num_workers: int | None = None,
    ray_address: str | None = None,
    checkpoint: str | Path | None = None,
    checkpoint_every: int = 1,
    probe: Probe | None = None,
) -> list[RoundRecord]:
    """Simulate a scenario, and return the record of every round.

    Parameters
    ----------
    scenario : Scenario
        The run's configuration.
    engine : {"inprocess", "ray"}
        Whether the nodes run in this process or on Ray actors. The results are the same.
    observe : callable, optional
        Called with the record of every round as it ends.
    num_workers : int, optional
        The number of Ray actors; by default one per core.
    ray_address : str, optional
        The address of an existing Ray cluster.
    checkpoint : str or Path, optional
        Folder to save the run in. An existing checkpoint is resumed, on either engine.
    checkpoint_every : int
        Rounds between checkpoints. The last round is always saved.
    probe : Probe, optional
        Takes the fingerprint by which a sweep can check the run before it reuses it.

    Returns
    -------
    list of RoundRecord
        All rounds from 0. Rounds restored from a checkpoint are included, but not passed to ``observe``.

    Raises
    ------
    ConfigurationError
        Before any node starts, if the scenario's components are invalid or incompatible, or a machine of the cluster cannot
        build them. Also if the checkpoint folder belongs to another scenario, or another run is using it.
    WorkerError
        If a Ray worker fails. The checkpoint stays whole.
    """
    require(engine in get_args(Engine), "engine", engine, f"one of {', '.join(get_args(Engine))}")
    scenario = as_begun(scenario, checkpoint)
    key, scenario = scenario.key, as_checkpointed(scenario, checkpoint, log=True)
    check_components(scenario)
    if scenario.app:
        require(engine == "inprocess", "engine", engine, "inprocess for an app: Ray takes its runs whole, in compare")
        require(checkpoint is None, "checkpoint", checkpoint, "left out for an app")
        return run_app(scenario.app, scenario, observe or (lambda record: None), probe)
    config = scenario.to_run_config()
    grid: LocalGrid
    with ExitStack() as stack:
        if engine == "ray":
            if is_cluster(ray := stack.enter_context(ray_session(ray_address)), ray_address):
                check_workers(ray, [scenario])
            gpus = may_use_gpu(scenario)
            grid = RayGrid(
                CLIENT_APP, scenario.nodes, num_workers=num_workers, ray_address=ray_address, run_config=config, gpus=gpus
            )
        else:
            grid = InProcessGrid(CLIENT_APP, scenario.nodes, run_config=config)
        stack.enter_context(grid)
        stack.enter_context(_collecting_once_a_round(scenario.asked))
        context = server_context(grid.run.run_id, grid.run_config)
        return serve(grid, context, observe, checkpoint=checkpoint, checkpoint_every=checkpoint_every, run=key, probe=probe)


@contextmanager
def _collecting_once_a_round(nodes: int) -> Iterator[None]:
    """Make Python's collection of cycles rarer. A round's messages live together, so it would scan them again and again."""
    before = gc.get_threshold()
    gc.set_threshold(before[0] and max(before[0], _OBJECTS_PER_NODE * nodes), *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)


@dataclass(frozen=True)
class Attempt:
    """A run's ``cost`` in time and memory and its ``evidence``, or the ``failure`` that ended it; and its warnings."""

    cost: dict[str, Any] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    failure: str | None = None
    traceback: str = ""
    evidence: Evidence = field(default_factory=lambda: Evidence({}))


class _Repeated(BaseException):
    """Ends a repeat after its first round; the user's ``except Exception`` cannot catch it."""


def run_with_evidence(scenario: Scenario, observe: Callable[[RoundRecord], None], *, is_repeat: bool = False) -> Evidence:
    """Run a scenario, or only its first round if it ``is_repeat``.

    A repeat is cut off instead of shortened, because budgets and schedules depend on the number of rounds.
    """

    def observe_or_stop(record: RoundRecord) -> None:
        observe(record)
        if is_repeat and record["round"] >= 1:
            raise _Repeated

    files, probe = RunFiles(scenario), Probe(is_repeat)
    with contextlib.suppress(_Repeated):
        run_scenario(scenario, observe=observe_or_stop, probe=probe if files.is_users else None)
    return Evidence(files.used(), probe.fingerprint)


def attempt(run: Callable[..., Evidence], observe: Callable[[RoundRecord], None]) -> Attempt:
    """Call ``run(observe=...)``, and return how it went. Only the errors pass that every other run would meet too."""
    meter = Meter()

    def metered(record: RoundRecord) -> None:
        meter.tick()
        observe(record)

    with quiet_flower(), collecting_warnings() as warnings:
        try:
            evidence = run(observe=metered)
        except (RecordError, OutsideWriteError):
            raise
        except Exception as error:  # noqa: BLE001 (whatever it is, the other runs go on)
            failure = str(error) if isinstance(error, NodeError) else f"{type(error).__name__}: {error}"
            failure = with_place(failure, error)
            return Attempt({}, warnings, printable(" ".join(failure.split()), 4000), traceback_of(error))
    return Attempt(meter.cost(), warnings, evidence=evidence)
