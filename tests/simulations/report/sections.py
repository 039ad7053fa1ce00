"""Comparisons whose records are written by hand."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.simulations.report.section import Run, Section
from flwr_robustcomp.simulations.scenario.suite import Suite, SuiteCell

SEEDS = (0, 1)


def section_of(
    finals: Mapping[tuple[str, str], float | None],
    *,
    metric: str = "accuracy",
    wobble: float = 0.002,
    strategies: list[dict[str, Any]] | None = None,
) -> Section:
    """Return a section whose runs end at these means, give or take, by defence and attack."""
    names = list(dict.fromkeys(name for name, _ in finals))
    suite = Suite.model_validate(
        {
            "title": "T",
            "base": {"nodes": 10, "rounds": 1, "problem": {"name": "least-squares", "samples": 80, "dimension": 12}},
            "strategies": strategies or [{"name": "norm-threshold", "label": name} for name in names],
            "attacks": ["gaussian-noise", "sign-flip"],
            "byzantine": [0, 2],
            "seeds": list(SEEDS),
        }
    )
    runs = []
    for cell in suite.cells():
        mean = finals.get((cell.group.strategy, cell.group.attack))
        if mean is not None:
            value = mean * (1 + wobble * (1 if cell.scenario.seed else -1))
            records: list[dict[str, Any]] = [{"round": 0, metric: 0.1}, {"round": 1, metric: value, "bytes": 60}]
            runs.append(Run(cell, records, {}))
    better = "higher" if metric == "accuracy" else "lower"
    return Section("t", "T", suite.cells(), runs, {}, metric, better, 12, {})


SUITE = Suite.model_validate(
    {
        "title": "T",
        "base": {"nodes": 10, "rounds": 4, "problem": {"name": "least-squares", "samples": 80, "dimension": 12}},
        "strategies": [{"name": "norm-threshold", "trim": 3, "label": "ours"}],
        "byzantine": [2],
    }
)
(CELL,) = SUITE.cells()


def run_of(rounds: list[dict[str, Any]], cell: SuiteCell = CELL, projects: bool | None = None) -> Run:
    records = [{"round": 0, "error": 1.0}, *({"round": t, "error": 1.0, **r} for t, r in enumerate(rounds, 1))]
    return Run(cell, records, {}, guaranteed=1 / 12, projects=projects)


def section_with(*runs: Run) -> Section:
    return Section("t", "T", [run.cell for run in runs], runs, {}, "error", "lower", 12, {})
