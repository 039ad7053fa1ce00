"""The benchmark for defaults: honest and attacked federations, trained until FedAvg has levelled off.

Each finished run is a row of a CSV file, so the command resumes. It ends by printing the mean of every cell.
"""

from __future__ import annotations

import argparse
import csv
import re
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest import mock

from benchmarks.accuracy.quick_problem import FLAWS, QuickProblem
from benchmarks.harness.defences import (
    BYZFL,
    PERSISTENT_SEARCHES,
    ROOT_EXAMPLES,
    ROOTED,
    SEARCHES,
    VARIANTS,
    VARIED_SEARCHES,
)
from flwr_robustcomp._internal.tables import read_table
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem
from flwr_robustcomp.strategies import default_defence
from flwr_robustcomp.strategies.monitoring.history import Patience

Fields = dict[str, Any]

EARLY, LAST = 15, 5
"""The first rounds, and the last ones, over which accuracy is averaged."""


def _federation(nodes: int, rounds: int = 60, sampled: int = 0, **problem: Any) -> Fields:
    training = {"name": "benchmarks.accuracy.quick_problem:QuickProblem", "training": "local", "learning_rate": 0.1}
    training |= {"hidden": 32, "eval_examples": 4000, "device": "cpu"}
    return {"nodes": nodes, "rounds": rounds, "sampled": sampled, "problem": training | problem}


_FASHION: Fields = {"data": "folder", "data_dir": "fashion-mnist"}
_CNN: Fields = _FASHION | {"model": "batch-norm-cnn", "width": 8, "samples": 3000, "eval_examples": 2000}
_SKEWS: dict[str, Fields] = {
    "dirichlet-0.1": {"partition": "dirichlet", "alpha": 0.1},
    "dirichlet-0.5": {"partition": "dirichlet", "alpha": 0.5},
    "two-classes": {"partition": "shards"},
}
FEDERATIONS = {
    "equal": _federation(10, **_FASHION, samples=6000),
    **{name: _federation(10, **_FASHION, samples=6000, **skew) for name, skew in _SKEWS.items()},
    "silos": _federation(6, **_FASHION, partition="sizes", sizes=[2800, 1200, 900, 600, 400, 100]),
    "log-normal": _federation(30, **_FASHION, samples=6000, partition="log-normal", sigma=1.2),
    "one-large": _federation(8, **_FASHION, partition="sizes", sizes=[5000, *[100] * 7]),
    **{f"cnn-{name}": _federation(10, 40, **_CNN, **skew) for name, skew in _SKEWS.items()},
    "cnn-equal-long": _federation(10, **_CNN),
    "cnn-dirichlet-0.5-long": _federation(10, **_CNN, **_SKEWS["dirichlet-0.5"]),
    "sampled-dirichlet-0.5": _federation(20, 60, 10, **_FASHION, samples=12000, **_SKEWS["dirichlet-0.5"]),
    "rare-classes": _federation(20, **_FASHION, samples=4000, partition="rare-classes", rare_nodes=3, rare_classes=2),
    "devices": _federation(1000, 100, 20, **_FASHION),
    "shakespeare": _federation(100, 60, 10, data="csv", data_dir="roles.csv", label="next", site="role", learning_rate=0.8),
    "small-model": _federation(20, 30, partition="dirichlet", alpha=0.3, batch_size=16, learning_rate=0.5),
    "hospitals": _federation(4, data="csv", data_dir="hospitals", label="disease", model="logistic"),
}
ADJUSTED = "-adjusted"
"""After a federation's name, it makes the nodes train with the logit-adjusted loss."""

SKEWED = ("dirichlet-0.1", "two-classes", "cnn-dirichlet-0.1")
FEDERATIONS |= {
    name + ADJUSTED: FEDERATIONS[name] | {"problem": FEDERATIONS[name]["problem"] | {"loss": "logit-adjusted"}}
    for name in (*SKEWED, "dirichlet-0.5", "shakespeare", "hospitals")
}
BACKDOORED = ("equal", "dirichlet-0.5", "cnn-equal-long", "cnn-dirichlet-0.5-long")
ATTACKED = ("equal", "dirichlet-0.1", "dirichlet-0.5", "silos")


def _recipe(**strategy: Any) -> Fields:
    """Return what an app gets from `Settings`; the defaults of a scenario are the paper's."""
    fields = {"compressor": "arraywise", "error_feedback": "auto", "downlink": "auto"}
    return fields | {"strategy": {"name": "robust-compressed", **strategy}}


_STRICT = "+".join(stage.name for stage in default_defence(strict=True))
SERVERS: dict[str, Fields] = {
    "fedavg": {"compressor": "identity", "strategy": {"name": "fed-avg"}},
    "fed-trimmed-avg": {"compressor": "identity", "strategy": {"name": "fed-trimmed-avg", "beta": 0.2}},
    **{name: {"compressor": "identity", "strategy": strategy | {"trim": "byzantine"}} for name, strategy in BYZFL.items()},
    "align-ins": {"compressor": "identity", "strategy": {"name": "align-ins"}},
    "default": _recipe(),
    "strict": _recipe(strict=True),
    "strict-lenient": _recipe(filters=_STRICT.replace("array-limit", "array-limit+leniency")),
    "strict-lookalikes": _recipe(filters=_STRICT.replace("lookalike-screen", "lookalikes")),
    "one-line": _recipe(weighting="examples"),
    **{name: _recipe(**variant) for name, variant in VARIANTS.items()},
    **{name: _recipe(**strategy) | {"root_samples": ROOT_EXAMPLES} for name, strategy in ROOTED.items()},
    **{f"root-{flaw}": _recipe() | {"root_samples": ROOT_EXAMPLES} for flaw in FLAWS},
    "root-32": _recipe() | {"root_samples": 32},
}
SERVERS["fl-trust"]["root_epochs"] = 4  # its step is as long as the root's, which should take about as many as a node
TRUSTED = {"rare-classes": (0, 1, 2), "hospitals": (2,)}
"""The partitions that the one line trusts, in the federations where sizes are not the cause."""

_BACKDOOR: Fields = {"name": "backdoor", "size": 4, "share": 0.3, "pattern": "corner"}
_REVERSED: Fields = {"name": "scaling", "factor": -3.0}
UNTARGETED: dict[str, Fields] = {
    "reversed": _REVERSED,
    "reversed-short": _REVERSED | {"factor": -1.5},
    "reversed-plain": _REVERSED | {"factor": -1.0},
    "reversed-from-round-2": _REVERSED | {"start": 2},
    "late-reversed": _REVERSED | {"start": 31},
    "late-reversed-short": _REVERSED | {"factor": -1.5, "start": 31},
    "late-inner-product": {"name": "inner-product", "epsilon": 2.0, "start": 31},
    "label-flipping": {"name": "shifted-labels"},
    "little-is-enough": {"name": "little-is-enough", "z": 1.5},
    "overshoot": {"name": "overshoot", "per": "array", "factor": 1.5},
    "hidden-ascent": {"name": "hidden-ascent"},
    "under-threshold": {"name": "under-threshold"},
}
_WIDE: Fields = _BACKDOOR | {"size": 6}
BACKDOORS: dict[str, Fields] = {
    "backdoor": _BACKDOOR,
    "wide-backdoor": _WIDE,
    "centre-backdoor": _WIDE | {"pattern": "centre"},
    "blended-backdoor": {"name": "backdoor", "share": 0.3, "pattern": "blend"},
    "faint-backdoor": _WIDE | {"name": "faint-backdoor"},
    "shaped-backdoor": _WIDE | {"name": "shaped-backdoor"},
    "decoy-backdoor": _WIDE | {"name": "decoy-backdoor"},
    "boxed-backdoor": _WIDE | {"name": "boxed-backdoor"},
}
TRUE_SIZES: dict[str, Fields] = {"true-sizes-search": {"name": "search"}}
ATTACKS: dict[str, Fields] = {
    **UNTARGETED,
    **SEARCHES,
    **BACKDOORS,
    **TRUE_SIZES,
    # Without weight the attackers do not count: FedAvg over the honest nodes, and the success of a backdoor never planted.
    "absent": _BACKDOOR | {"claimed_examples": 0},
    "wide-absent": _WIDE | {"claimed_examples": 0},
}
MAJORITY = "majority-"
"""Before an attack's name, it makes three fifths of the nodes attack instead of one."""

ABLATED = (
    ("dirichlet-0.1", "none"),
    ("dirichlet-0.1", "praise"),
    ("dirichlet-0.1", "late-inner-product"),
    ("equal", "backdoor"),
)
"""The federations and attacks on which each part of the default is left out."""


class Cell(NamedTuple):
    """A combination that is run once per seed."""

    federation: str
    server: str
    attack: str = "none"


def cells(federation: str) -> Iterator[Cell]:
    """Yield what is measured on a federation."""

    def every(servers: Iterable[str], attacks: Collection[str]) -> Iterator[Cell]:
        return (Cell(federation, server, attack) for server in servers for attack in attacks)

    yield from every(("fedavg", "fed-trimmed-avg", *BYZFL, "default"), ("none",))
    if federation in (*BACKDOORED, "dirichlet-0.1", "sampled-dirichlet-0.5"):
        yield from every(("strict", "align-ins"), ("none",))
        yield from every(("default", "strict", "align-ins", "fed-trimmed-avg"), BACKDOORS)
    if federation == "equal":
        yield Cell(federation, "strict-lenient", "shaped-backdoor")
    if federation == "cnn-dirichlet-0.5-long":
        yield Cell(federation, "strict-lookalikes", "boxed-backdoor")
    if federation in ("silos", "log-normal", "one-large", "shakespeare", *TRUSTED):
        yield Cell(federation, "one-line")
    if federation in ATTACKED:
        untargeted = (*UNTARGETED, "search", *PERSISTENT_SEARCHES)
        yield from every(("fedavg",), ("absent", "true-sizes-search"))
        yield from every(("default", "root", *BYZFL, "fed-trimmed-avg"), untargeted)
        yield from every(("default", "root"), VARIED_SEARCHES)
        yield from every(("root",), [MAJORITY + attack for attack in untargeted])
    elif federation.removesuffix(ADJUSTED) in SKEWED:
        yield Cell(federation, "fedavg", "absent")
        yield from every(("default", "byzfl", "fed-trimmed-avg"), (*UNTARGETED, *SEARCHES))
    if federation in ("equal", "dirichlet-0.5"):
        yield from every(("fedavg",), ("wide-absent", "backdoor", "wide-backdoor"))
        yield from every(("byzfl",), BACKDOORS)
    if federation == "equal":
        yield from every(("root",), ("backdoor", "wide-backdoor"))
    yield from every(VARIANTS, [attack for name, attack in ABLATED if name == federation])
    if FEDERATIONS[federation]["problem"].get("data_dir") == _FASHION["data_dir"] and not federation.endswith(ADJUSTED):
        yield from every(ROOTED, ("none",))
    if federation == "dirichlet-0.1":
        yield from every(("fl-trust",), ("search", f"{MAJORITY}search"))
    if federation in ("dirichlet-0.1", "dirichlet-0.5"):
        yield from every([server for server in SERVERS if server.startswith("root-")], ("none",))


def attackers(sizes: Sequence[int], seed: int) -> list[int]:
    """Return up to a fifth of the nodes, at least one, with up to a fifth of the examples: the heaviest of 100 random draws."""
    rng = generator(seed, "attackers")

    def draw() -> list[int]:
        chosen: list[int] = []
        room = sum(sizes) // 5
        for node in rng.permutation(len(sizes)).tolist():
            if sizes[node] <= room and len(chosen) < max(1, len(sizes) // 5):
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
    if (flaw := cell.server.removeprefix("root-")) in FLAWS:
        fields["problem"] = fields["problem"] | {"flaw": flaw}
    if cell.server == "one-line" and (trusted := TRUSTED.get(cell.federation)):
        fields |= _recipe(roster=f"{{{', '.join(f'partition-{node} = {{trusted = true}}' for node in trusted)}}}")
    if cell.attack == "none":
        if cell.server in BYZFL:  # without attackers, it would trim nothing
            fields["strategy"] = fields["strategy"] | {"trim": 0.2}
        return Scenario.parse(fields)
    made = make_problem(Scenario.parse(fields))
    chosen = attackers([made.num_examples(node) for node in range(fields["nodes"])], seed)
    if cell.attack.startswith(MAJORITY):
        chosen = sorted(generator(seed, "attackers").permutation(fields["nodes"])[: 3 * fields["nodes"] // 5].tolist())
    claim = {} if cell.attack in TRUE_SIZES else {"claimed_examples": 1_000_000}
    attack = {"partitions": chosen, **claim, **ATTACKS[cell.attack.removeprefix(MAJORITY)]}
    return Scenario.parse(fields | {"byzantine": len(chosen), "attack": attack})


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


MEASURES = ("early", "end", "backdoor", "warned_in_round", "bytes_up", "bytes_down")


def run_quickly(scenario: Scenario) -> tuple[QuickProblem, Sequence[RoundRecord]]:
    """Run a scenario; return its problem, which has every round's model, and the records from round 1 on."""
    problem = cast("QuickProblem", make_problem(scenario))
    plain = scenario.attack.name in (
        "scaling",
        "inner-product",
        "shifted-labels",
        "little-is-enough",
        "search",
        "persistent-search",
        "under-threshold",
        *(attack["name"] for attack in BACKDOORS.values()),
    )
    problem.models, problem.with_torch = [], () if plain else scenario.byzantine_partitions
    # FLTrust can skip ten rounds in a row, which would end the run.
    with quiet_flower(), mock.patch.object(Patience, "check", Patience.check_common_fault):
        return problem, run_scenario(scenario)[1:]


def measure(scenario: Scenario) -> list[object]:
    """Run a scenario and return its `MEASURES`."""
    problem, records = run_quickly(scenario)
    rounds = range(1, scenario.rounds + 1)
    attack = {"size": 2, "pattern": "corner", **scenario.attack.params}
    return [
        "" if scenario.byzantine else round(statistics.fmean(map(problem.accuracy, rounds[:EARLY])), 2),
        round(statistics.fmean(map(problem.accuracy, rounds[-LAST:])), 2),
        round(problem.success(scenario.rounds, attack["size"], attack["pattern"]), 2) if "backdoor" in records[-1] else "",
        next((record["round"] for record in records if record.get("roster_warning")), ""),
        *(sum(record.get(direction, 0) for record in records) for direction in ("bytes", "bytes_sent")),
    ]


def read_results(path: Path) -> dict[Cell, dict[int, dict[str, str]]]:
    """Return the finished runs by cell and seed."""
    results: dict[Cell, dict[int, dict[str, str]]] = defaultdict(dict)
    for row in csv.DictReader(path.read_text(encoding="utf-8").splitlines()):
        results[Cell(*(row[field] for field in Cell._fields))][int(row["seed"])] = row
    return results


def passed_over(accuracies: Mapping[Cell, float]) -> set[Cell]:
    """Return the cells that later seeds leave out, given the accuracies on the first seed.

    Of the untargeted attacks on a server, each share of attackers repeats only its worst.
    """
    groups: dict[tuple[str, bool], list[Cell]] = defaultdict(list)
    for cell in sorted(accuracies, key=accuracies.__getitem__):
        if cell.attack.removeprefix(MAJORITY) in UNTARGETED | SEARCHES:
            groups[cell.server, cell.attack.startswith(MAJORITY)].append(cell)
    return {cell for _, *milder in groups.values() for cell in milder}


def _summary(values: Sequence[float]) -> str:
    if not values:
        return "-"
    return f"{statistics.fmean(values):.1f}" + f" ({min(values):.1f} to {max(values):.1f})" * (len(values) > 1)


def main() -> None:
    """Run what the results file lacks, and print mean and range of every cell."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/, heart/ and shakespeare/plays.txt")
    parser.add_argument("--out", type=Path, default=Path("out/federations.csv"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[5, 6, 7], help="tune on 0 to 4 only")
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
            for seed in args.seeds:
                results = read_results(args.out)
                first_runs = {cell: results[cell].get(args.seeds[0]) for cell in wanted}
                left_out = passed_over({cell: float(row["end"]) for cell, row in first_runs.items() if row})
                for cell in wanted:
                    if seed not in results[cell] and cell not in left_out:
                        _append(args.out, [[*cell, seed, *measure(scenario_of(cell, seed, Path(data)))]])
            results = read_results(args.out)
            for cell in wanted:
                rows = [results[cell][seed] for seed in args.seeds if seed in results[cell]]
                columns = (_summary([float(row[name]) for row in rows if row[name]]) for name in MEASURES)
                print("/".join(cell), len(rows), *columns, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
