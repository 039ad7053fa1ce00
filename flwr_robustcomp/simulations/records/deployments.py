"""Placeholder scenarios for recorded deployments, so that reports can read them like simulations."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from flwr_robustcomp.component import Component
from flwr_robustcomp.observers.records.state import RunState
from flwr_robustcomp.simulations.scenario import Scenario

AS_DEPLOYED = Component(name="as-deployed")
"""The placeholder for a deployment's strategy and compressor, which its record does not name."""


def known_settings(scenario: Scenario) -> dict[str, Any]:
    """Return a run's recorded settings: all for a simulation, and only name, nodes and rounds for a deployment."""
    if scenario.strategy != AS_DEPLOYED:
        return scenario.model_dump(exclude_none=True)
    return {"name": scenario.problem.name, "nodes": scenario.nodes, "rounds": scenario.rounds}


def as_scenarios(runs: Iterable[RunState]) -> dict[str, RunState]:
    """Return a folder's runs by key, with each deployment as a simulated run.

    A deployment gets a placeholder scenario, and is keyed by its hash. That scenario has the rounds that count so far, and as
    many nodes as ever had an update kept, filtered out or late. A deployment with fewer than two records is dropped.
    """
    by_key = {}
    for run in runs:
        if run.line is None or run.line.deployment is None:
            by_key[run.key] = run
        elif len(run.records) > 1:
            fates = ("kept_nodes", "trimmed", "late")
            nodes = {node for record in run.records for fate in fates for node in record.get(fate) or ()}
            scenario = Scenario(
                problem=Component(name=run.line.shown_name),
                nodes=max(1, len(nodes)),
                compressor=AS_DEPLOYED,
                strategy=AS_DEPLOYED,
                rounds=run.round_,
            )
            line = run.line.model_copy(update={"cell": scenario.key, "scenario": scenario.model_dump()})
            by_key[scenario.key] = replace(run, key=scenario.key, line=line)
    return by_key
