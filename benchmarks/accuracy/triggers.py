"""How often the default's finding "other inputs" names a backdoor's sites within ten rounds, and any site in an honest run."""

from __future__ import annotations

import argparse
import itertools
import re
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.accuracy.federations import BACKDOORED, Cell, prepare, run_quickly, scenario_of
from benchmarks.pretrained.apps import append_run, read_runs
from flwr_robustcomp.strategies.monitoring.symptoms import OTHER_INPUTS

ATTACKS = ("wide-backdoor", "centre-backdoor", "none")
ATTACKED_ROUNDS = 10


def measure(data: Path, federation: str, attack: str, seed: int) -> dict[str, Any]:
    """Return the attackers, and the round in which each named site was first named."""
    scenario = scenario_of(Cell(federation, "default", attack), seed, data)
    if scenario.byzantine:
        scenario = scenario.model_copy(update={"rounds": ATTACKED_ROUNDS})
    _, records = run_quickly(scenario)
    named: dict[str, int] = {}
    for record in records:
        for site, finding in record.get("node_findings", {}).items():
            if finding["kind"] == OTHER_INPUTS:
                named.setdefault(site, record["round"])
    return {"attackers": sorted(scenario.byzantine_partitions), "named": named}


def main() -> None:
    """Run what the results file lacks, and count the runs that name the attackers and nobody else."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.triggers", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/, heart/ and shakespeare/plays.txt")
    parser.add_argument("--out", type=Path, default=Path("out/triggers.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[5, 6, 7, 8, 9], help="tune on 0 to 4 only")
    parser.add_argument("--only", default="", help="a regular expression for FEDERATION/ATTACK")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as data:
        prepare(args.data, Path(data))
        for attack, federation in itertools.product(ATTACKS, BACKDOORED):
            if not re.search(args.only, f"{federation}/{attack}"):
                continue
            cell: dict[str, Any] = {"federation": federation, "attack": attack}
            for seed in args.seeds:
                if not read_runs(args.out, **cell, seed=seed):
                    append_run(args.out, cell | {"seed": seed} | measure(Path(data), **cell, seed=seed))
            runs = read_runs(args.out, **cell)
            right = sum(sorted(map(int, run["named"])) == run["attackers"] for run in runs)
            print(f"{federation}/{attack}: right in {right} of {len(runs)} runs", flush=True)


if __name__ == "__main__":
    main()
