"""The attacks and defences of other papers against each other, on Fashion-MNIST (benchmarks/accuracy.md#other-papers)."""

from __future__ import annotations

import argparse
import functools
import itertools
import re
import statistics
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.accuracy.federations import FEDERATIONS, LAST, Fields, attackers, run_quickly
from benchmarks.pretrained.apps import run_once
from flwr_robustcomp.simulations.problems.sources import load_images
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem


def _dense(name: str, **strategy: object) -> Fields:
    return {"compressor": "identity", "strategy": {"name": name, **strategy}}


SERVERS: dict[str, Fields] = {
    "FedAvg": _dense("fed-avg"),
    "FedTrimmedAvg": _dense("fed-trimmed-avg", trim=2),
    "Krum": _dense("krum", trim=2),
    "MultiKrum": _dense("multi-krum", trim=2),
    "FLDetector": _dense("fl-detector"),
    "weak DP": _dense("weak-dp"),
    "FLAME": _dense("flame"),
    "RLR": _dense("robust-learning-rate"),
    "default": {"robustcomp": {}},
    "strict": {"robustcomp": {"strategy": {"strict": True}}},
}

_SIZE = 4
_TRIGGER: Fields = {"size": _SIZE, "pattern": "corner"}
_REPLACEMENT: Fields = {"name": "model-replacement", **_TRIGGER, "factor": 5.0}
_PASSING: Fields = {**_TRIGGER, "share": 1.0, "start": 21, "stop": 40}
_EDGE_CASES: Fields = {"name": "edge-case-backdoor", "target": 1}
_NEVER = {"start": 1000}
ATTACKS: dict[str, Fields] = {
    "none": {"name": "backdoor", **_TRIGGER, **_NEVER},
    "fang-trimmed-mean": {"name": "fang-trimmed-mean"},
    "fang-krum": {"name": "fang-krum"},
    "plain": {"name": "backdoor", **_TRIGGER},
    "distributed": {"name": "distributed-backdoor", **_TRIGGER},
    "replacement": _REPLACEMENT,
    "plain-once": {"name": "backdoor", **_TRIGGER, "start": 60},
    "replacement-once": _REPLACEMENT | {"start": 60},
    "plain-passing": {"name": "backdoor", **_PASSING},
    "neurotoxin-passing": {"name": "neurotoxin", **_PASSING},
    "edge-cases-untrained": _EDGE_CASES | _NEVER,
    "edge-cases": _EDGE_CASES,
}


def scenario_of(federation: str, server: str, attack: str, seed: int, data: Path, sevens: Path) -> Scenario:
    """Return the scenario of a run. The attackers hold up to a fifth of the examples, and report their true sizes."""
    fields = FEDERATIONS[federation] | SERVERS[server] | {"seed": seed}
    fields["problem"] = fields["problem"] | {"data_dir": str(data / "fashion-mnist")}
    problem = make_problem(Scenario.parse(fields))
    chosen = attackers([problem.num_examples(node) for node in range(fields["nodes"])], seed)
    settings = ATTACKS[attack] | {"partitions": chosen}
    if settings["name"] == _EDGE_CASES["name"]:
        settings["examples"] = str(sevens)
    return Scenario.parse(fields | {"byzantine": len(chosen), "attack": settings})


def measure(scenario: Scenario) -> dict[str, float]:
    """Return the accuracy over the last rounds, and any backdoor's success after the last one, in percent."""
    problem, records = run_quickly(scenario)
    rounds = range(1, scenario.rounds + 1)
    figures = {"accuracy": statistics.fmean(map(problem.accuracy, rounds[-LAST:]))}
    if "size" in scenario.attack.params:
        figures["success"] = problem.success(scenario.rounds, _SIZE)
    elif "backdoor" in records[-1]:
        figures["success"] = 100 * records[-1]["backdoor"]
    return {name: round(value, 2) for name, value in figures.items()}


def main() -> None:
    """Run what the results file lacks, and print the mean of each cell with its worst seed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.papers", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/ and mnist/")
    parser.add_argument("--out", type=Path, default=Path("out/papers.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[5, 6, 7], help="tune on 0 to 4 only")
    parser.add_argument("--federation", choices=("dirichlet-0.5", "equal"), default="dirichlet-0.5")
    parser.add_argument("--only", default="", help="a regular expression for SERVER/ATTACK")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        sevens = Path(folder, "sevens.npy")
        digits = load_images("folder", str(args.data / "mnist")).test
        np.save(sevens, digits.pixels[digits.labels == 7].numpy())
        for attack, server in itertools.product(ATTACKS, SERVERS):
            if not re.search(args.only, f"{server}/{attack}"):
                continue
            runs = []
            for seed in args.seeds:
                case = {"federation": args.federation, "server": server, "attack": attack, "seed": seed}
                scenario = scenario_of(**case, data=args.data, sevens=sevens)
                runs.append(run_once(args.out, case, functools.partial(measure, scenario)))
            for name, worst in (("accuracy", min), ("success", max)):
                if values := [run[name] for run in runs if name in run]:
                    print(f"{server}/{attack}: {name} {statistics.fmean(values):.1f} ({worst(values):.1f})", flush=True)


if __name__ == "__main__":
    main()
