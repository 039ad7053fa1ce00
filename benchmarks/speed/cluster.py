"""A simulation's round against its nodes, a fifth of which attack: on a Ray cluster on loopback, and under stock `flwr run`."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.harness.machine import cores
from benchmarks.harness.run_config import run_config_toml
from benchmarks.harness.stock_flower import Backend, flwr_run
from flwr_robustcomp._internal.local_ray import local_ray_environment
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.runs.quiet import quiet_flower

_APP = Path(__file__).parent / "stock_app"
_EXAMPLES_PER_NODE = 6


def scenario_of(nodes: int, rounds: int, data: Path) -> Scenario:
    """Return the default recipe on an MLP of 25,450 weights. The attackers reverse their gradients and triple them."""
    problem = {"name": "classification", "data": "folder", "data_dir": str(data.resolve()), "hidden": 32, "device": "cpu"}
    return Scenario.parse(
        {
            "problem": problem | {"samples": _EXAMPLES_PER_NODE * nodes},
            "nodes": nodes,
            "byzantine": nodes // 5,
            "attack": {"name": "scaling", "factor": -3.0},
            "compressor": "arraywise",
            "error_feedback": "auto",
            "downlink": "auto",
            "strategy": {"name": "robust-compressed", "step_size": 0.3},
            "rounds": rounds,
        }
    )


@contextmanager
def loopback_cluster() -> Iterator[str]:
    """Start a head without CPUs and a machine for each core, and yield the address. Ray contacts nothing beyond loopback."""
    with tempfile.TemporaryDirectory(prefix="ray-", dir="/tmp") as home:
        os.environ.update(local_ray_environment(Path(home)), RAY_TMPDIR=home)  # before Ray's import, which reads them
        from ray.cluster_utils import Cluster

        cluster = Cluster()
        try:
            for cpus in (0, *[1] * cores()):
                cluster.add_node(num_cpus=cpus, node_ip_address="127.0.0.1", include_dashboard=False)
            yield cluster.address
        finally:
            cluster.shutdown()


def _a_round(stamps: list[float]) -> str:
    """Describe the median time of the rounds after the first."""
    return f"{statistics.median(after - before for before, after in itertools.pairwise(stamps[1:])):.1f} s a round"


def on_cluster(scenario: Scenario, address: str) -> str:
    """Run a scenario on the cluster; describe its time, and what became of the replies."""
    stamps: list[float] = []
    with quiet_flower():
        _, *records = run_scenario(
            scenario, engine="ray", ray_address=address, observe=lambda _: stamps.append(time.perf_counter())
        )
    lost = [scenario.nodes - record["kept"] - len(record["trimmed"]) for record in records]
    attackers = [len(set(record["trimmed"]) & set(scenario.byzantine_partitions)) for record in records]
    honest = [len(record["trimmed"]) - dropped for record, dropped in zip(records, attackers, strict=True)]
    accuracy = [round(100 * record["accuracy"], 1) for record in records]
    return f"{_a_round(stamps)}; lost replies {lost}, dropped attackers {attackers} and honest {honest}, accuracy {accuracy}"


def under_flower(scenario: Scenario) -> str:
    """Run a scenario in Flower's own simulation, and describe its time."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        stamps, app = Path(folder, "stamps.json"), Path(folder, "app")
        config: dict[str, Any] = {"stamps": str(stamps), **scenario.to_run_config()}
        manifest = (_APP / "pyproject.toml").read_text("utf-8")
        app.mkdir()
        (app / "bench_app.py").write_bytes((_APP / "bench_app.py").read_bytes())
        (app / "pyproject.toml").write_text(f"{manifest}[tool.flwr.app.config]\n{run_config_toml(config)}", "utf-8")
        flwr_run(app, num_supernodes=scenario.nodes, timeout=1800, backend=Backend(init_num_cpus=cores())).check()
        return _a_round(json.loads(stamps.read_text("utf-8")))


def main() -> None:
    """Print a line for each engine and number of nodes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with Fashion-MNIST's IDX files")
    parser.add_argument("--nodes", type=int, nargs="*", default=[100, 1000, 10_000], help="on the cluster")
    parser.add_argument("--stock", type=int, nargs="*", default=[100], help="nodes under flwr run")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    for nodes in args.stock:
        print(f"flwr run, {nodes} nodes: {under_flower(scenario_of(nodes, args.rounds, args.data))}", flush=True)
    with loopback_cluster() as address:
        for nodes in args.nodes:
            print(f"cluster, {nodes} nodes: {on_cluster(scenario_of(nodes, args.rounds, args.data), address)}", flush=True)


if __name__ == "__main__":
    main()
