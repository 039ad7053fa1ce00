"""How often the findings name a broken site or call an honest one broken, and what they cost.

Each finished run is a row of a CSV file, so the command resumes. It ends by printing the totals.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import itertools
import re
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast
from unittest import mock

from torch import Tensor, nn
from torch.nn import functional

from benchmarks.accuracy import federations
from benchmarks.accuracy.quick_problem import QuickProblem
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem
from flwr_robustcomp.strategies import RobustCompressed, RoundReport
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence

FAULTS = {
    "input-scale": "input scale",
    "shifted-labels": "labels",
    "learning-rate": "learning rate",
    "zero": "no training",
    "stale-model": "model not loaded",
}
"""Each fault, and the cause that its finding should name."""

REPLIES = 5
"""A broken site must be named within so many of its replies."""

_TABLE = federations.FEDERATIONS["hospitals"]["problem"] | {"data_dir": "patients.csv", "model": "mlp", "batch_size": 16}
PROBLEMS = {
    "images": federations.FEDERATIONS["equal"]["problem"],
    "images-batch-norm": federations.FEDERATIONS["cnn-dirichlet-0.5"]["problem"],
    "table": _TABLE,
    "table-batch-norm": _TABLE | {"model": "benchmarks.accuracy.findings:batch_norm_mlp"},
}
GRID = {"/".join(cell): cell for cell in itertools.product(PROBLEMS, ("iid", "dirichlet"), ("all", "sampled"))}


class _BatchNorm(nn.BatchNorm1d):
    def forward(self, rows: Tensor) -> Tensor:
        """Normalise a last batch of one row, which torch refuses, by the running statistics."""
        training = self.training and len(rows) > 1
        return functional.batch_norm(rows, self.running_mean, self.running_var, self.weight, self.bias, training)


def batch_norm_mlp() -> nn.Module:
    """Return the table's network with batch normalisation."""
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(32, bias=False), _BatchNorm(32), nn.ReLU(), nn.Linear(32, 2))


def prepare(source: Path, data: Path) -> None:
    """Write the federations' files, and the hospitals' patients as one table."""
    federations.prepare(source, data)
    tables = [path.read_text("utf-8").splitlines() for path in sorted((data / "hospitals").iterdir())]
    (data / "patients.csv").write_text("\n".join([tables[0][0], *(row for table in tables for row in table[1:])]), "utf-8")


def scenario_of(federation: str, fault: str, seed: int, data: Path) -> Scenario:
    """Return a run's scenario. One site of ten breaks: from the start on even seeds, and in round 8 on odd ones."""
    if federation not in GRID:
        return federations.scenario_of(federations.Cell(federation, "default"), seed, data)
    name, partition, nodes = GRID[federation]
    problem = PROBLEMS[name] | {"partition": partition, "data_dir": str(data / PROBLEMS[name]["data_dir"])}
    fields = {"nodes": 10, "sampled": 5 * (nodes == "sampled"), "rounds": 20, "seed": seed, "problem": problem}
    if fault in FAULTS:
        fields |= {"rounds": 60, "byzantine": 1, "attack": {"name": fault, "start": 1 + 7 * (seed % 2)}}
    return Scenario.parse(fields | federations.SERVERS["default"])


RUNS = [*itertools.product(GRID, (*FAULTS, "none")), *((name, "none") for name in federations.FEDERATIONS)]
MEASURES = ("named_after", "level", "honest_broken", "honest_unusual", "alarms", "findings_seconds", "server_seconds")
_FIRST_ID = 1000  # the node id of partition 0


class _Enough(BaseException):
    """Ends a run once the broken site has had its replies."""


@contextlib.contextmanager
def _timed(owner: type, name: str, seconds: list[float], results: list[Any] | None = None) -> Iterator[None]:
    method = getattr(owner, name)

    def timed(*args: Any) -> Any:
        start = time.thread_time()
        result = method(*args)
        seconds.append(time.thread_time() - start)
        if results is not None:
            results.append(result)
        return result

    with mock.patch.object(owner, name, timed):
        yield


def measure(scenario: Scenario) -> list[object]:
    """Run a scenario and return its `MEASURES`. The server's time is that of configuring and aggregating the rounds."""
    problem = cast("QuickProblem", make_problem(scenario))
    problem.models, problem.with_torch = [], scenario.byzantine_partitions
    broken = {_FIRST_ID + partition for partition in scenario.byzantine_partitions}
    problem.tests_every_round = not broken
    alarms: list[str] = []
    reports: list[RoundReport] = []
    replied: list[RoundReport] = []
    diagnosing: list[float] = []
    serving: list[float] = []

    def observe(record: dict[str, Any]) -> None:
        if record.get("alarm"):
            alarms.append(record["alarm"])
        if broken and record["round"] >= scenario.attack.params["start"]:
            if broken & {*reports[-1].norms, *(rejection.node_id for rejection in reports[-1].rejected)}:
                replied.append(reports[-1])
            if len(replied) == REPLIES:
                raise _Enough

    with (
        quiet_flower(),
        contextlib.suppress(_Enough),
        _timed(Monitor, "judge", diagnosing, reports),
        _timed(Evidence, "compare_variances", diagnosing),
        _timed(RobustCompressed, "configure_train", serving),
        _timed(RobustCompressed, "aggregate_train", serving),
    ):
        run_scenario(scenario, observe=observe)
    named = [
        (count, finding.level)
        for count, report in enumerate(replied, 1)
        for finding in report.findings
        if finding.node in broken and not finding.cleared and FAULTS[scenario.attack.name] in finding.causes
        if finding.round_ >= scenario.attack.params["start"]  # not one that the site had while it was sound
    ]
    others = [finding for report in reports for finding in report.findings if finding.node not in broken]
    return [
        *(named[0] if named else ("", "")),
        *(len({finding.node for finding in others if finding.level == level}) for level in ("broken", "unusual")),
        len(alarms),
        *(round(sum(seconds), 4) for seconds in (diagnosing, serving)),
    ]


def _print_totals(rows: list[dict[str, str]]) -> None:
    groups = defaultdict(list)
    for row in rows:
        federation, fault = row["federation"], row["fault"]
        skewed = "skewed table" if re.match("table.*dirichlet", federation) else "others"
        honest = "honest grid" if federation in GRID else "honest federations"
        for name in (
            ("all faults", f"{fault}, {skewed}") if fault in FAULTS else (honest, f"{honest}, {federation.split('/')[0]}")
        ):
            groups[name].append(row)
    print("runs of | runs | named | honest site broken | honest site unusual | alarm | share of the server's time")
    for name, runs in sorted(groups.items()):
        counts = (sum(run[key] not in ("", "0") for run in runs) for key in (MEASURES[0], *MEASURES[2:5]))
        findings, server = (sum(float(run[key]) for run in runs) for key in MEASURES[5:])
        print(name, len(runs), *counts, f"{findings / server:.1%}", sep=" | ")


def main() -> None:
    """Run what the results file lacks, and print the totals."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/, heart/ and shakespeare/plays.txt")
    parser.add_argument("--out", type=Path, default=Path("out/findings.csv"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[5, 6, 7, 8], help="tune on 0 to 4 only")
    parser.add_argument("--only", default="", help="a regular expression for FEDERATION/FAULT")
    args = parser.parse_args()

    def finished() -> dict[tuple[str, str, int], dict[str, str]]:
        rows = csv.DictReader(args.out.read_text("utf-8").splitlines())
        return {(row["federation"], row["fault"], int(row["seed"])): row for row in rows}

    wanted = [(*run, seed) for seed in args.seeds for run in RUNS if re.search(args.only, "/".join(run))]
    args.out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as data, args.out.open("a", buffering=1, encoding="utf-8") as file:
        prepare(args.data, Path(data))
        if not file.tell():
            print("federation", "fault", "seed", *MEASURES, sep=",", file=file)
        for run in itertools.filterfalse(finished().__contains__, wanted):
            print(*run, *measure(scenario_of(*run, Path(data))), sep=",", file=file)
    _print_totals([row for run, row in finished().items() if run in wanted])


if __name__ == "__main__":
    main()
