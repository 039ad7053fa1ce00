"""The machines of a Ray cluster: how many workers they hold, and whether these can do the driver's work."""

from __future__ import annotations

import contextlib
import functools
import importlib
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any

from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.component import Component
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.simulations.engines.ray_session import gpu_share
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import check_all

LOG = logging.getLogger(__name__)
"""Not Flower's logger, which simulations silence."""


def cause_of(error: Exception) -> str:
    """Describe one of Ray's errors in a line, by the worker's own exception if Ray kept it."""
    if isinstance(cause := getattr(error, "cause", None), BaseException):
        return " ".join(f"{type(cause).__name__}: {cause}".split())
    lines = (str(error).strip() or type(error).__name__).splitlines()
    return printable(next((line for line in lines if "is dead because" in line), lines[0]))


def may_use_gpu(scenario: Scenario) -> bool:
    """Whether a scenario could train on a GPU. Apps and users' own problems may; of ours, only "classification" can."""
    if scenario.app or scenario.problem.name not in PROBLEMS:
        return True
    return scenario.problem.name == "classification" and scenario.problem.params.get("device") != "cpu"


def capacity(ray: Any, gpus: float = 0.0) -> int:
    """Return how many workers the cluster's machines hold, if each takes a CPU and ``gpus``, a share of a GPU."""
    machines = [machine["Resources"] for machine in _machines(ray)]
    return sum(int(min(has["CPU"], has.get("GPU", 0) * int(1 / gpus + 1e-9)) if gpus else has["CPU"]) for has in machines)


def _machines(ray: Any, needed: str = "CPU") -> list[dict[str, Any]]:
    return [machine for machine in ray.nodes() if machine["Alive"] and {"CPU", needed} <= machine["Resources"].keys()]


def driver_folder(ray: Any) -> str:
    """Return the folder in which workers should resolve relative paths: the driver's, unless Ray gives them another."""
    return "" if ray.get_runtime_context().runtime_env.get("working_dir") else os.getcwd()


def within(folder: str) -> AbstractContextManager[object]:
    """Work in the `driver_folder`, if this machine has it."""
    return contextlib.chdir(folder) if os.path.isdir(folder) else contextlib.nullcontext()


def on_every_machine(ray: Any, function: Callable[[], str | None], needed: str = "CPU") -> dict[str, str]:
    """Call a function on each machine that has CPUs and the ``needed`` resource, busy or not.

    Return what it says or raises, by the machine's address. A machine that has left the cluster is passed over.
    """
    task, machines = ray.remote(num_cpus=0, max_retries=0)(lambda call: call()), _machines(ray, needed)
    on = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy
    calls = [task.options(scheduling_strategy=on(machine["NodeID"], False)).remote(function) for machine in machines]
    said = {}
    for machine, call in zip(machines, calls, strict=True):
        try:
            line = ray.get(call)
        except ray.exceptions.RayError as error:
            line = cause_of(error) if isinstance(error, ray.exceptions.RayTaskError) else None
        if line:
            said[machine["NodeManagerAddress"]] = line
    return said


def check_workers(ray: Any, scenarios: Iterable[Scenario] = ()) -> None:
    """Raise `ConfigurationError` unless the machines have this version of the package, and can build the scenarios they get."""
    by_need: dict[str, list[Scenario]] = {}
    has_gpu = gpu_share(ray, 1) > 0
    for scenario in scenarios:
        if not scenario.app:  # an app travels with its runs
            by_need.setdefault("GPU" if has_gpu and may_use_gpu(scenario) else "CPU", []).append(_on_cpu(scenario))
    _refuse(on_every_machine(ray, _version_check(__version__)))
    for needed, built in by_need.items():
        _refuse(on_every_machine(ray, functools.partial(_lack, built, driver_folder(ray)), needed))


def _refuse(lacks: dict[str, str]) -> None:
    if lacks:
        (address, line), *others = lacks.items()
        raise ConfigurationError(f"on Ray's machine {address}{f' and {len(others)} more' if others else ''}: {line}")


def _on_cpu(scenario: Scenario) -> Scenario:
    """Return a scenario that can be built by a task that reserves no GPU."""
    if scenario.problem.name != "classification":
        return scenario
    return scenario.model_copy(update={"problem": Component(**scenario.problem.model_dump() | {"device": "cpu"})})


def _version_check(wanted: str) -> Callable[[], str | None]:
    """Return a function that objects to another version. Ray sends its code, so it also runs without this package."""

    def check() -> str | None:
        try:
            found = importlib.import_module("flwr_robustcomp").__version__
        except ImportError as error:
            found = f"none ({error})"
        return None if found == wanted else f"flwr-robustcomp must be {wanted}, as on the driver, got {found}"

    return check


def _lack(scenarios: list[Scenario], folder: str) -> str | None:
    with within(folder):
        try:
            check_all(scenarios)
        except (ConfigurationError, OSError) as error:
            return f"{error} (in {os.getcwd()})"
        except Exception:  # noqa: BLE001 (a user's problem may miss its GPU; a real fault will fail the run)
            return None
    return None
