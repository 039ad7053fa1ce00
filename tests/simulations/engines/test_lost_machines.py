"""A Ray cluster on loopback, with a head without CPUs and two workers of one CPU each, that loses a worker."""

import itertools
import os
import sys
from unittest import mock

import numpy as np
import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.simulations import WorkerError, run_scenario
from flwr_robustcomp.simulations.engines.ray_workers import capacity
from flwr_robustcomp.simulations.problems import LeastSquares
from flwr_robustcomp.simulations.runs.sweep import run_cells
from tests.simulations.kit import ROOT, small, until

pytestmark = pytest.mark.processes

GATED = "tests.simulations.engines.test_lost_machines:Gated"
TRACED = "tests.simulations.engines.test_lost_machines:Traced"


class Gated(LeastSquares):
    """Waits in its third evaluation until the file ``gate`` exists, and leaves a file ``gate``.PID meanwhile."""

    def __init__(self, nodes: int, seed: int, gate: str):
        super().__init__(nodes, seed, samples=80, dimension=12)
        self._gate, self._calls = gate, 0

    def evaluate(self, model):
        self._calls += 1
        if self._calls == 3 and not os.path.exists(self._gate):
            open(f"{self._gate}.{os.getpid()}", "w", encoding="utf-8").close()
            until(lambda: os.path.exists(self._gate))
        if self._calls == 2:
            until(lambda: False, 0.4)  # so that the rounds so far are reported
        return super().evaluate(model)


class Traced(LeastSquares):
    """Appends its process id to the file ``trace`` whenever it evaluates."""

    def __init__(self, nodes: int, seed: int, trace: str):
        super().__init__(nodes, seed, samples=80, dimension=12)
        self._trace = trace

    def evaluate(self, model):
        with open(self._trace, "a", encoding="utf-8") as file:
            print(os.getpid(), file=file)
        return super().evaluate(model)


class Machines:
    def __init__(self, cluster):
        self.cluster = cluster

    def add(self, cpus, gpus=0):
        return self.cluster.add_node(
            num_cpus=cpus, num_gpus=gpus, node_ip_address="127.0.0.1", include_dashboard=False, object_store_memory=10**8
        )

    def lose_one(self):
        self.cluster.remove_node(next(iter(self.cluster.worker_nodes)), allow_graceful=False)


@pytest.fixture(scope="module")
def cluster(ray_dir):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
        patch.setenv("RAY_health_check_initial_delay_ms", "0")
        patch.setenv("RAY_health_check_period_ms", "500")
        patch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        import ray
        from ray.cluster_utils import Cluster

        machines = Machines(Cluster())
        try:
            machines.add(0)
            ray.init(address=machines.cluster.address, log_to_driver=False)
            yield machines
        finally:
            ray.shutdown()
            machines.cluster.shutdown()


@pytest.fixture
def machines(cluster):
    while len(cluster.cluster.worker_nodes) < 2:
        cluster.add(1)
    return cluster


def test_another_version_on_a_worker_is_refused_before_the_runs(machines, tmp_path, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.simulations.engines.ray_workers.__version__", "0.0.1")
    line = r"^on Ray's machine 127\.0\.0\.1: flwr-robustcomp must be 0\.0\.1, as on the driver, got \S+$"
    with pytest.raises(ConfigurationError, match=line):
        run_cells([small()], tmp_path, jobs=2)
    with pytest.raises(ConfigurationError, match=line):
        run_scenario(small(), engine="ray")
    assert read_curves(tmp_path) == {}


def test_relative_data_are_found_and_missing_data_refused_before_the_runs(machines, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    text = "".join(f"{int(a > b)} 1:{a} 2:{b}\n" for a, b in np.random.default_rng(0).normal(size=(60, 2)))
    scenarios, address = [], machines.cluster.address
    for name in ("found.txt", "table.txt"):
        (tmp_path / "data" / name).write_text(text, "utf-8")
        scenarios.append(small(problem={"name": "logistic-regression", "data": name, "data_dir": "data"}))
    found, other = scenarios
    assert run_cells([found], tmp_path / "found", ray_address=address) == {found.key: run_scenario(found)}
    run_scenario(other)  # the driver keeps the data that it has read
    monkeypatch.setattr("flwr_robustcomp.simulations.records.inputs.forget_problems", lambda: None)
    (tmp_path / "data" / "table.txt").unlink()
    with pytest.raises(ConfigurationError, match=r"^on Ray's machine .*table\.txt[^\n]*$"):
        run_cells([other], tmp_path / "missing", ray_address=address)
    with pytest.raises(ConfigurationError, match=r"^on Ray's machine .*table\.txt[^\n]*$"):
        run_scenario(other, engine="ray")
    assert read_curves(tmp_path / "missing") == {}


def test_a_sweep_with_more_jobs_than_cpus_outlives_a_machine(machines, tmp_path):
    gate, seen, finished = tmp_path / "gate", [], []
    cells = [small(problem={"name": GATED, "gate": str(gate)}, seed=seed, rounds=5) for seed in range(3)]

    def observe(key, record):
        seen.append((key, record["round"]))
        if len({key for key, _ in seen}) == 2 and not gate.exists():
            assert until(lambda: len(list(tmp_path.glob("gate.*"))) >= 2)
            assert not until(lambda: len(list(tmp_path.glob("gate.*"))) > 2, 5), "three runs share two CPUs"
            machines.lose_one()
            gate.touch()

    curves = run_cells(cells, tmp_path / "out", jobs=3, observe=observe, finished=lambda cell, _: finished.append(cell.key))
    assert len(machines.cluster.worker_nodes) == 1
    assert curves == {cell.key: run_scenario(cell) for cell in cells}
    assert sorted(seen) == sorted((cell.key, round_) for cell in cells for round_ in range(6))
    assert sorted(finished) == sorted(curves)


def test_a_run_that_loses_a_machine_fails_and_then_resumes_on_the_rest(machines, tmp_path, caplog):
    scenario = small(error_feedback=True, compressor="qsgd", attack="under-threshold", rounds=6)
    options = {"engine": "ray", "num_workers": 2, "checkpoint": tmp_path}

    def observe(record):
        if record["round"] == 3:
            machines.lose_one()
            assert until(lambda: capacity(sys.modules["ray"]) == 1)

    with pytest.raises(WorkerError, match=r"^a Ray worker failed: [^\n]+$"):
        run_scenario(scenario, observe=observe, **options)
    resumed = []
    assert run_scenario(scenario, observe=resumed.append, **options) == run_scenario(scenario)
    assert resumed[0]["round"] in (3, 4)
    assert "2 workers were asked for, but the Ray cluster has CPUs for 1" in caplog.text


def test_a_sweep_says_that_it_lost_its_gpu_and_gives_each_run_on_one_a_new_worker(cluster, tmp_path, caplog):
    with_gpu = [cluster.add(1, gpus=1)]
    assert until(lambda: sys.modules["ray"].available_resources().get("GPU"))
    polls = itertools.count()
    trace = tmp_path / "trace"
    cells = [small(problem={"name": TRACED, "trace": str(trace)}, seed=seed) for seed in range(3)]

    def warnings():
        return [message for message in caplog.messages if "no machine with a CPU and a GPU" in message]

    def poll(progress, running):
        """A machine joins after the warning, or after 300 polls without one."""
        if not with_gpu and (warnings() or next(polls) > 300):
            with_gpu.append(cluster.add(1, gpus=1))

    def finished(cell, curve):
        if cell.key == cells[0].key:
            cluster.cluster.remove_node(with_gpu.pop(), allow_graceful=False)

    with mock.patch("flwr_robustcomp.simulations.runs.ray_sweep._Progress.read", poll):
        run_cells(cells, tmp_path / "out", jobs=1, ray_address=cluster.cluster.address, finished=finished)
    cluster.cluster.remove_node(with_gpu.pop())
    workers = set(trace.read_text("utf-8").split()) - {str(os.getpid())}
    assert (len(warnings()), len(workers)) == (1, 3)
