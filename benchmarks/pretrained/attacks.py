"""Each server's worst attack on deep models, beside FedAvg over the honest nodes. Runs that --out already has are skipped."""

from __future__ import annotations

import gc
import re
from collections.abc import Iterable
from pathlib import Path
from statistics import fmean, stdev

from benchmarks.harness.defences import BYZFL, GREEDY_SEARCHES, MAJORITY, SEARCHES, VARIANTS, VARIED_SEARCHES, passed_over
from benchmarks.pretrained.apps import append_run, parse_options, read_runs
from benchmarks.pretrained.training import (
    BY_BATCH,
    COMPRESSORS,
    FIRST_SEED,
    LATE,
    OMNISCIENT,
    OWN_DATA,
    measure,
    prepare_process,
)

SEEDS = {"transformer": 3, "cnn": 3, "resnet18": 3, "minilm": 2}
SEARCHED = {"transformer": 3, "cnn": 3, "resnet18": 1, "minilm": 0}
"""The seeds under the searching attacks, which are slow."""

SERVERS = ("default", *BYZFL, "fed-trimmed-avg", "multi-krum", "norm-threshold")
CASES = [
    *(("fedavg", attack) for attack in ("absent", "ascent", "search")),
    *(
        (server, attack)
        for server in SERVERS
        for attack in (*OWN_DATA, *OMNISCIENT)
        if server == "default" or attack not in (*LATE, *BY_BATCH, *VARIED_SEARCHES)
    ),
    *((server, attack) for attack in ("absent", *OWN_DATA, "search") for server in COMPRESSORS),
]
_AGAINST_ROOT = (*OMNISCIENT, "ascent-by-array", "late-ascent", "poisoned-fl", "sign-flip")
_SMALL = [("fedavg", f"{MAJORITY}absent"), *(("root", share + attack) for share in ("", MAJORITY) for attack in _AGAINST_ROOT)]
_LARGE = [("root", attack) for attack in ("none", *GREEDY_SEARCHES, "hide", "hidden-by-coordinate", "poisoned-fl")]
ROOTED_CASES = {"transformer": _SMALL, "cnn": _SMALL, "resnet18": _LARGE}
ABLATED = {"transformer": "one-weight-per-array", "cnn": "search"}
"""The attack under which each part of the default is left out."""

ABLATED_SEEDS = 5


def seeds_of(app: str, attack: str) -> range:
    """Return the seeds on which an app meets an attack."""
    return range(FIRST_SEED, FIRST_SEED + (SEARCHED if attack.removeprefix(MAJORITY) in (*SEARCHES, *BY_BATCH) else SEEDS)[app])


def accuracies(file: Path, app: str, server: str, attacks: Iterable[str]) -> dict[str, list[float]]:
    """Return the final accuracies by seed under each attack that has been run, the worst attack first."""
    runs = {attack: read_runs(file, app=app, server=server, attack=attack) for attack in attacks}
    finals = {name: [run["accuracy"][-1] for run in done if run["seed"] in seeds_of(app, name)] for name, done in runs.items()}
    return dict(sorted(((attack, values) for attack, values in finals.items() if values), key=lambda item: fmean(item[1])))


def costs(file: Path, app: str, server: str) -> dict[str, tuple[float, int]]:
    """Return the mean points that each attack costs against the same server and seed without attackers, and the seeds."""
    absent = {run["seed"]: run["accuracy"][-1] for run in read_runs(file, app=app, server=server, attack="absent")}
    runs = {attack: read_runs(file, app=app, server=server, attack=attack) for attack in (*OWN_DATA, "search")}
    gaps = {
        attack: [absent[run["seed"]] - run["accuracy"][-1] for run in done if run["seed"] in absent]
        for attack, done in runs.items()
    }
    return {attack: (fmean(points), len(points)) for attack, points in gaps.items() if points}


def show_ablation(file: Path, app: str, attack: str) -> None:
    """Print the points that leaving out each part of the default gains on the same seeds, with their standard error."""
    default = {run["seed"]: run["accuracy"][-1] for run in read_runs(file, app=app, server="default", attack=attack)}
    for server in VARIANTS:
        runs = read_runs(file, app=app, server=server, attack=attack)
        if len(gaps := [run["accuracy"][-1] - default[run["seed"]] for run in runs if run["seed"] in default]) > 1:
            print(f"{app:12}{server:30}{fmean(gaps):+.1f} ± {stdev(gaps) / len(gaps) ** 0.5:.1f} ({len(gaps)} seeds)")


def main() -> None:
    """Measure the missing runs, and print each server's attacks, the worst first."""
    options = parse_options("attacks", __doc__)
    prepare_process()
    for index in range(max(*SEEDS.values(), ABLATED_SEEDS)):
        cases = [(app, *case) for app in SEEDS for case in CASES]
        for app, rooted in ROOTED_CASES.items():
            first = read_runs(options.out, app=app, server="root", seed=FIRST_SEED) if index and rooted is _SMALL else []
            left = passed_over({run["attack"]: run["accuracy"][-1] for run in first})
            cases += [(app, server, attack) for server, attack in rooted if attack not in left]
        cases = [case for case in cases if FIRST_SEED + index in seeds_of(case[0], case[2])]
        cases += [(app, server, attack) for app, attack in ABLATED.items() for server in ("default", *VARIANTS)]
        for app, server, attack in cases:
            case = {"app": app, "server": server, "attack": attack, "seed": FIRST_SEED + index}
            if re.search(options.only, f"{app}/{server}/{attack}") and not read_runs(options.out, **case):
                append_run(options.out, case | measure(options.data, **case))
                gc.collect()
    for app in SEEDS:
        for server in ("fedavg", *SERVERS, "root"):
            scores = accuracies(options.out, app, server, {attack for _, attack in (*CASES, *_SMALL)})
            print(f"{app:12}{server:16}", ", ".join(f"{name} {fmean(values):.1f} {values}" for name, values in scores.items()))
        for server in COMPRESSORS:
            worst = sorted(costs(options.out, app, server).items(), key=lambda item: item[1], reverse=True)
            print(f"{app:12}{server:16}", ", ".join(f"{name} costs {cost:.1f} ({n} seeds)" for name, (cost, n) in worst))
    for app, attack in ABLATED.items():
        show_ablation(options.out, app, attack)


if __name__ == "__main__":
    main()
