"""Each server's worst attack on deep models, beside FedAvg over the honest nodes. Runs that --out already has are skipped."""

from __future__ import annotations

import gc
import re
from collections.abc import Iterable
from pathlib import Path
from statistics import fmean

from benchmarks.pretrained.apps import append_run, parse_options, read_runs
from benchmarks.pretrained.training import FIRST_SEED, LATE, OMNISCIENT, OWN_DATA, measure, prepare_process

SEEDS = {"transformer": 3, "cnn": 5, "resnet18": 3, "minilm": 2}
SERVERS = ("default", "fed-trimmed-avg", "multi-krum", "norm-threshold")
CASES = [
    ("fedavg", "absent"),
    *(
        (server, attack)
        for server in SERVERS
        for attack in (*OWN_DATA, *OMNISCIENT)
        if server == "default" or attack not in LATE
    ),
]


def accuracies(file: Path, app: str, server: str, attacks: Iterable[str]) -> dict[str, float]:
    """Return the mean final accuracy under each attack that has all of its seeds."""
    runs = {attack: read_runs(file, app=app, server=server, attack=attack) for attack in attacks}
    return {attack: fmean(run["accuracy"][-1] for run in done) for attack, done in runs.items() if len(done) >= SEEDS[app]}


def main() -> None:
    """Measure the missing runs, and print each server's attacks, the worst first."""
    options = parse_options("attacks", __doc__)
    prepare_process()
    for index in range(max(SEEDS.values())):
        for app, server, attack in ((app, *case) for app, seeds in SEEDS.items() if index < seeds for case in CASES):
            case = {"app": app, "server": server, "attack": attack, "seed": FIRST_SEED + index}
            if re.search(options.only, f"{app}/{server}/{attack}") and not read_runs(options.out, **case):
                append_run(options.out, case | measure(options.data, **case))
                gc.collect()
    for app in SEEDS:
        for server in ("fedavg", *SERVERS):
            scores = accuracies(options.out, app, server, ("absent", *OWN_DATA, *OMNISCIENT))
            print(f"{app:12}{server:16}", ", ".join(f"{name} {scores[name]:.1f}" for name in sorted(scores, key=scores.get)))


if __name__ == "__main__":
    main()
