"""Accuracy and traffic of the default beside FedAvg and ByzFL, on paired seeds. Runs that --out already has are skipped."""

from __future__ import annotations

import gc
import math
import re
from pathlib import Path
from statistics import fmean, stdev

from benchmarks.harness.defences import BYZFL
from benchmarks.pretrained.apps import append_run, parse_options, read_runs
from benchmarks.pretrained.training import FIRST_SEED, measure, prepare_process

SEEDS = {"resnet18": 40, "minilm": 4, "lora": 4, "transformer": 5, "cnn": 20, "odd-site": 20}


def show(file: Path, app: str, server: str) -> None:
    """Print FedAvg's accuracy, and a server's mean difference from it, with the standard error."""
    baseline = {run["seed"]: run["accuracy"] for run in read_runs(file, app=app, server="fedavg")}
    runs = [run for run in read_runs(file, app=app, server=server) if run["seed"] in baseline]
    if len(runs) < 2:
        return
    line = f"{app:12}{server:16}{len(runs):2} seeds | FedAvg {fmean(baseline[run['seed']][-1] for run in runs):.1f}"
    for label, rounds in (("last round", slice(-1, None)), ("all rounds", slice(None))):
        gaps = [fmean(run["accuracy"][rounds]) - fmean(baseline[run["seed"]][rounds]) for run in runs]
        line += f" | {label} {fmean(gaps):+.2f} ± {stdev(gaps) / math.sqrt(len(gaps)):.2f}"
    first = fmean(run["fewer_bytes"][0] for run in runs)
    later = 1 / fmean(1 / ratio for run in runs for ratio in run["fewer_bytes"][1:])
    trimmed = fmean(sum(run["trimmed"]) for run in runs)
    print(f"{line} | {first:.1f}, then {later:.1f} times fewer bytes | {trimmed:.1f} trimmed", flush=True)


def main() -> None:
    """Measure the missing runs and print the table."""
    options = parse_options("quality", __doc__)
    prepare_process()
    for app, seeds in SEEDS.items():
        for seed in range(FIRST_SEED, FIRST_SEED + seeds):
            for server in ("fedavg", "default", *BYZFL):
                case = {"app": app, "server": server, "attack": "none", "seed": seed}
                if re.search(options.only, f"{app}/{server}/none") and not read_runs(options.out, **case):
                    append_run(options.out, case | measure(options.data, **case))
                    gc.collect()
        for server in ("default", *BYZFL):
            show(options.out, app, server)


if __name__ == "__main__":
    main()
