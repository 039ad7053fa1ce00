"""The cost of a round under the searching attack, beside the same round without an attack."""

from __future__ import annotations

import statistics
import time
from itertools import pairwise
from typing import Any

from benchmarks.accuracy.federations import SERVERS
from benchmarks.harness.report import Section, Table, milliseconds, times
from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario

_LOCAL = {"name": "classification", "training": "local"}
_CASES: dict[str, dict[str, Any]] = {
    **{
        f"{model}, {server}": {"nodes": 10, "problem": _LOCAL | {"model": model}, **SERVERS[server]}
        for model in ("mlp", "batch-norm-cnn")
        for server in ("default", "fed-trimmed-avg", "fedavg")
    },
    "the paper's regression": {"nodes": 200, "strategy": {"name": "norm-threshold", "trim": 42, "step_size": 0.4}},
}


def _round_seconds(scenario: Scenario) -> float:
    ends: list[float] = []
    with quiet_flower():
        run_scenario(scenario, observe=lambda record: ends.append(time.process_time()))
    return statistics.median(end - start for start, end in pairwise(ends[1:]))


def measure(quick: bool) -> Section:
    """Time each case without attackers, and with a fifth of its nodes searching."""
    rows = []
    for name, fields in _CASES.items():
        honest = Scenario.parse(fields | {"rounds": 2 if quick else 6, "attack": "search"})
        ordinary, searching = _round_seconds(honest), _round_seconds(honest.varied(byzantine=honest.nodes // 5))
        rows.append((name, milliseconds(ordinary), milliseconds(searching), times(searching / ordinary)))
    return Section(
        "A searching round",
        "Processor time of a simulated round, the median of all but the first. The networks learn scikit-learn's digits.",
        [Table("Round", ("case", "ordinary", "searching", "ratio"), rows)],
    )
