"""The recipes and attacks of a trial, as a suite."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.simulations.apps.folder import read_manifest, workspace
from flwr_robustcomp.simulations.apps.survey import Survey, resolve, survey
from flwr_robustcomp.simulations.report.trial import Notes
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED, FlowerApp
from flwr_robustcomp.simulations.scenario.setup import app_settings
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.simulations.trial.diff import app_diff

__all__ = ["Trial", "plan"]

_ATTACKS = [{"name": "scaling", "factor": -4.0}, {"name": "sign-flip"}, {"name": "little-is-enough", "z": 1.5}]
"""A long update that passes the length screen, one of honest length, and a collusion (few nodes have a default z of 0)."""

_UNEQUAL = (
    'Your nodes differ in size. `flwr run` has no fixed node ids for a roster, so the diff sets weighting = "examples", '
    "which believes reported sizes. Before you deploy, replace that line with a roster (docs/aggregation.md#roster)."
)

_TIME_IMPORT = """
import pkgutil, sys, time
pkgutil.resolve_name(sys.argv[1])
began = time.process_time()
from flwr_robustcomp import configured_mod
print("\\nimport_seconds", time.process_time() - began)
"""


@dataclass(frozen=True)
class Trial:
    """An app, what its first round showed, and the suite to run."""

    app: FlowerApp
    facts: Survey
    suite: Suite

    def notes(self, requirement: str | None) -> Notes:
        """Make the diff of every recipe, and time the plugin's import."""
        notes, sizes = Notes(import_seconds=_import_seconds(self.app)), self.facts.examples.values()
        for recipe, scenario in {cell.group.strategy: cell.scenario for cell in self.suite.cells()}.items():
            if not (settings := app_settings(scenario)):
                continue
            if scenario.strategy.params.get("roster") and max(sizes, default=0) - min(sizes, default=0) > 1:
                settings["robustcomp.strategy.weighting"], notes.caveats[recipe] = "examples", _UNEQUAL
            try:
                notes.diffs[recipe] = app_diff(Path(self.app.path), self.facts.sources, settings, requirement)
            except ConfigurationError as error:
                notes.caveats[recipe] = (
                    f"There is no diff: {error}. Follow docs/integration.md, with the run config {settings}."
                )
        return notes


def plan(app: dict[str, Any], nodes: int, seeds: int) -> Trial:
    """Run the first round of an app, given by the fields of `FlowerApp`, and choose the recipes that fit it."""
    require(nodes >= 3, "nodes", nodes, "at least 3, which a defence needs")
    require(seeds >= 1, "seeds", seeds, "at least 1")
    base = resolve({"app": app, "nodes": nodes})
    resolved = FlowerApp(**base["app"])
    facts = survey(resolved, nodes)
    require(facts.sampled >= 3, "nodes", nodes, f"so many that a round trains the 3 that a defence needs, not {facts.sampled}")
    suite = {
        "title": f"Trial of {read_manifest(Path(resolved.path), {}).name}",
        "base": base,
        "strategies": _recipes(facts),
        "compressors": ["arraywise"],
        "attacks": _ATTACKS,
        "byzantine": [0, max(1, nodes // 5)],
        "seeds": list(range(seeds)),
    }
    return Trial(resolved, facts, Suite.parse(suite))


def _recipes(facts: Survey) -> list[dict[str, Any]]:
    default = {"name": "robust-compressed", "downlink": "auto"}
    sparse = {**default, "roster": True, "compressor": {"name": "top-k", "ratio": 0.025, "values": "eden"}}
    if facts.sampled >= 5:  # as Krum needs; it also works where honest updates are nearly orthogonal
        sparse["filters"] = "multi-krum"
    # NormThreshold has no server optimiser; the filter "norm" is the same rule.
    threshold = {"name": "robust-compressed", "filters": "norm"} if facts.has_optimiser else {"name": "norm-threshold"}
    return [
        {"label": f"your {facts.strategy}", "name": UNCHANGED},
        {"label": "default", **default},
        {"label": "roster", **default, "roster": True},
        {"label": "sparse", **sparse},
        {"label": "norm-threshold", **threshold, "trim": 0.2, "compressor": "l1-sign"},
    ]


def _import_seconds(app: FlowerApp) -> float:
    """Return the processor time that the plugin adds to the start of a ClientApp's process."""
    copy = workspace(app)
    with copy.fresh():
        command = [sys.executable, "-c", _TIME_IMPORT, read_manifest(copy.folder, {}).client]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        child = subprocess.run(command, cwd=copy.folder, env=environment, capture_output=True, errors="replace", check=False)
    _, marker, rest = child.stdout.rpartition("\nimport_seconds ")
    if not marker:
        reason = child.stderr.strip().rpartition("\n")[2]
        raise ConfigurationError(f"the ClientApp cannot be imported in a process of its own: {reason}")
    return float(rest.split()[0])
