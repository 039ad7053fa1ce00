"""The benchmark for defaults: accuracy, attacks, backdoors and traffic on eight federations (docs/results.md).

Each finished run is a row of a CSV file, so the command resumes. It ends by printing the tables.
"""

from __future__ import annotations

import argparse
import csv
import math
import re
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

from torch import Tensor

from flwr_robustcomp._internal.tables import read_table
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.runs.run import quiet_flower, run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem

Fields = dict[str, Any]


class EvaluatedOnce(Classification):
    """Evaluates the final model only: testing after every round takes as long as training."""

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Keep the model for `final`."""
        self._latest = model
        return {"accuracy": math.nan}

    def backdoor(self, model: dict[str, Tensor], size: int, target: int) -> float:
        """Leave it to `final`."""
        return math.nan

    def final(self, *, backdoor: bool) -> list[float | None]:
        """Return accuracy and backdoor success of the latest model, in percent."""
        success = round(100 * super().backdoor(self._latest, _BACKDOOR["size"], 0), 2) if backdoor else None
        return [round(100 * super().evaluate(self._latest)["accuracy"], 2), success]


def _federation(nodes: int, rounds: int = 15, sampled: int = 0, **problem: Any) -> Fields:
    training = {
        "name": "benchmarks.accuracy.federations:EvaluatedOnce",
        "hidden": 32,
        "training": "local",
        "eval_examples": 10_000,
        "device": "cpu",
    }
    return {"nodes": nodes, "rounds": rounds, "sampled": sampled, "problem": training | problem}


_FASHION: Fields = {"data": "folder", "data_dir": "fashion-mnist", "learning_rate": 0.05}
_DIGITS: Fields = {"batch_size": 16, "learning_rate": 0.5}
FEDERATIONS = {
    "equal": _federation(10, **_FASHION, samples=6000),
    "one-large": _federation(8, **_FASHION, partition="sizes", sizes=[5000, *[100] * 7]),
    "silos": _federation(6, **_FASHION, partition="sizes", sizes=[2800, 1200, 900, 600, 400, 100]),
    "log-normal": _federation(30, **_FASHION, samples=6000, partition="log-normal", sigma=1.2),
    "rare-classes": _federation(20, 30, **_FASHION, samples=4000, partition="rare-classes", rare_nodes=3, rare_classes=2),
    "devices": _federation(1000, 40, 20, **_FASHION | {"learning_rate": 0.1}),
    "shakespeare": _federation(100, 30, 10, data="csv", data_dir="roles.csv", label="next", site="role", learning_rate=0.8),
    "hospitals": _federation(4, 30, data="csv", data_dir="hospitals", label="disease", model="logistic"),
    "non-iid": _federation(20, 30, **_FASHION, samples=4000, partition="dirichlet", alpha=0.5),
    "digits-iid": _federation(20, 30, **_DIGITS),
    "digits-shards": _federation(20, 30, **_DIGITS, partition="shards"),
}
REALISTIC = tuple(FEDERATIONS)[:8]


def _recipe(root_samples: int = 0, **strategy: Any) -> Fields:
    """Return what an app gets from `Settings`; the defaults of a scenario are the paper's."""
    fields = {"compressor": "arraywise", "error_feedback": "auto", "downlink": "auto", "root_samples": root_samples}
    return fields | {"strategy": {"name": "robust-compressed", **strategy}}


FILTERS = ("norm", "multi-krum", "geometric-median", "flame", "dnc")
SERVERS: dict[str, Fields] = {
    "fedavg": {"compressor": "identity", "strategy": {"name": "fed-avg"}},
    "default": _recipe(),
    "roster": _recipe(roster=True),
    "switzerland-trusted": _recipe(roster=True, trusted=[2]),
    "trim-0": _recipe(trim=0),
    "trim-5": _recipe(trim=5),
    **{name: _recipe(filters=name) for name in FILTERS},
    "fools-gold": _recipe(filters="fools-gold", memory=0.9),
    "fl-trust": _recipe(filters="fl-trust", root_samples=100),
}
_BACKDOOR: Fields = {"name": "backdoor", "size": 4, "share": 0.3}
UNTARGETED: dict[str, Fields] = {
    "scaling": {"name": "scaling", "factor": -10.0},
    "label-flipping": {"name": "shifted-labels"},
    "little-is-enough": {"name": "little-is-enough", "z": 1.5},
    "inner-product": {"name": "inner-product"},
    "weight-aware": {"name": "weight-aware"},
}
ATTACKS: dict[str, Fields] = UNTARGETED | {
    "clip-aware": {"name": "clip-aware"},
    "backdoor": _BACKDOOR,
    # Without weight the attackers do not count: FedAvg over the honest nodes, and the success of a backdoor never planted.
    "absent": _BACKDOOR | {"claimed_examples": 0},
}


class Cell(NamedTuple):
    """A combination that is run once per seed."""

    federation: str
    server: str
    attack: str = "none"


def cells(federation: str) -> Iterator[Cell]:
    """Yield what is measured on a federation."""
    if federation in REALISTIC:
        yield from (Cell(federation, server) for server in ("fedavg", "default", "roster"))
        yield Cell(federation, "fedavg", "absent")
        yield from (Cell(federation, "roster", attack) for attack in UNTARGETED)
        if FEDERATIONS[federation]["problem"]["data"] != "csv":
            yield from (Cell(federation, server, "backdoor") for server in ("fedavg", "roster"))
    if federation == "equal":
        yield Cell(federation, "fedavg", "scaling")
    if federation == "hospitals":
        yield Cell(federation, "switzerland-trusted")
    if federation == "non-iid":
        yield from (Cell(federation, server) for server in ("fedavg", "default", "trim-0"))
        yield Cell(federation, "fedavg", "absent")
        yield from (
            Cell(federation, server, "backdoor") for server in ("fedavg", "default", "fools-gold", "fl-trust", *FILTERS)
        )
    if federation.startswith("digits"):
        yield Cell(federation, "fedavg", "absent")
        yield from (Cell(federation, "trim-5", attack) for attack in ("none", *UNTARGETED, "clip-aware"))


def attackers(sizes: Sequence[int], trusted: Sequence[int], seed: int) -> list[int]:
    """Return up to a fifth of the nodes, at least one, with up to a fifth of the examples: the heaviest of 100 random draws."""
    rng = generator(seed, "attackers")

    def draw() -> list[int]:
        chosen: list[int] = []
        room = sum(sizes) // 5
        for node in rng.permutation(len(sizes)).tolist():
            if node not in trusted and sizes[node] <= room and len(chosen) < max(1, len(sizes) // 5):
                chosen.append(node)
                room -= sizes[node]
        return sorted(chosen)

    return max((draw() for _ in range(100)), key=lambda chosen: sum(sizes[node] for node in chosen))


def scenario_of(cell: Cell, seed: int, data: Path) -> Scenario:
    """Return the scenario of a run, on the files that `prepare` wrote to ``data``."""
    fields = FEDERATIONS[cell.federation] | SERVERS[cell.server] | {"seed": seed}
    problem = fields["problem"]
    if "data_dir" in problem:
        fields["problem"] = problem | {"data_dir": str(data / problem["data_dir"])}
    trusted = list(range(problem.get("rare_nodes", 0)))
    if cell.server == "roster":
        fields["strategy"] = fields["strategy"] | {"trusted": trusted}
    clean = Scenario.parse(fields)
    if cell.attack == "none":
        return clean
    attack = ATTACKS[cell.attack]
    if cell.attack == "absent" and problem.get("data") == "csv":  # no images to mark
        attack = {"name": "zero", "claimed_examples": 0}
    if cell.federation not in REALISTIC:
        return clean.varied(byzantine=2 if cell.federation == "non-iid" else 5, attack=attack)
    sizes = [make_problem(clean).num_examples(node) for node in range(clean.nodes)]
    chosen = attackers(sizes, trusted, seed)
    return clean.varied(byzantine=len(chosen), attack={"partitions": chosen, "claimed_examples": max(sizes), **attack})


def prepare(source: Path, data: Path) -> None:
    """Write the hospitals and the plays as a user would bring them: a CSV file per site, and one with a site column."""
    (data / "fashion-mnist").symlink_to((source / "fashion-mnist").resolve())
    (data / "hospitals").mkdir()
    for hospital in ("cleveland", "hungarian", "switzerland", "va"):
        table = read_table(source / "heart" / f"processed.{hospital}.data", header=False)
        header = ["age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak", "disease"]
        _append(data / "hospitals" / f"{hospital}.csv", [header, *([*row[:10], int(row[-1] != "0")] for row in table.rows)])
    spoken: dict[str, str] = defaultdict(str)
    for speech in (source / "shakespeare" / "plays.txt").read_text(encoding="utf-8").split("\n\n"):
        role, _, words = speech.strip().partition(":\n")
        spoken[role.upper()] += re.sub("[^a-z]+", "_", words.lower())
    roles = sorted(spoken, key=lambda role: -len(spoken[role]))[: FEDERATIONS["shakespeare"]["nodes"]]
    rows = [[role, *spoken[role][at : at + 4]] for role in roles for at in range(0, len(spoken[role]) - 3, 16)]
    _append(data / "roles.csv", [["role", "first", "second", "third", "next"], *rows])


def _append(path: Path, rows: Sequence[Sequence[object]]) -> None:
    with path.open("a", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows(rows)


MEASURES = ("accuracy", "backdoor", "warned_in_round", "bytes_up", "bytes_down")


def measure(scenario: Scenario) -> list[object]:
    """Run a scenario and return its `MEASURES`."""
    with quiet_flower():
        records = run_scenario(scenario)[1:]
    return [
        *cast("EvaluatedOnce", make_problem(scenario)).final(backdoor="backdoor" in records[-1]),
        next((record["round"] for record in records if record.get("roster_warning")), ""),
        *(sum(record.get(direction, 0) for record in records) for direction in ("bytes", "bytes_sent")),
    ]


def read_results(path: Path) -> dict[Cell, dict[int, dict[str, str]]]:
    """Return the finished runs by cell and seed."""
    results: dict[Cell, dict[int, dict[str, str]]] = defaultdict(dict)
    for row in csv.DictReader(path.read_text(encoding="utf-8").splitlines()):
        results[Cell(*(row[field] for field in Cell._fields))][int(row["seed"])] = row
    return results


def _summary(values: Sequence[float]) -> str:
    if not values:
        return "-"
    return f"{statistics.fmean(values):.1f} ± {statistics.stdev(values):.1f}" if len(values) > 1 else f"{values[0]:.1f}"


def main() -> None:
    """Run what the results file lacks, and print mean and standard deviation of every cell."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/, heart/ and shakespeare/plays.txt")
    parser.add_argument("--out", type=Path, default=Path("out/federations.csv"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[5, 6, 7, 8, 9], help="tune on 0 to 4 only")
    parser.add_argument("--only", default="", help="a regular expression for FEDERATION/SERVER/ATTACK")
    args = parser.parse_args()
    if not args.out.exists():
        args.out.parent.mkdir(parents=True, exist_ok=True)
        _append(args.out, [[*Cell._fields, "seed", *MEASURES]])
    with tempfile.TemporaryDirectory() as data:
        prepare(args.data, Path(data))
        print("cell", "seeds", *MEASURES, sep=" | ")
        for federation in FEDERATIONS:
            wanted = [cell for cell in cells(federation) if re.search(args.only, "/".join(cell))]
            results = read_results(args.out)
            for seed, cell in ((seed, cell) for seed in args.seeds for cell in wanted if seed not in results[cell]):
                _append(args.out, [[*cell, seed, *measure(scenario_of(cell, seed, Path(data)))]])
            results = read_results(args.out)
            for cell in wanted:
                rows = [results[cell][seed] for seed in args.seeds]
                columns = (_summary([float(row[name]) for row in rows if row[name]]) for name in MEASURES)
                print("/".join(cell), len(rows), *columns, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
