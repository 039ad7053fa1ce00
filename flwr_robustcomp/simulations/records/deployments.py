"""Placeholder scenarios for recorded deployments, so that reports can read them like simulations."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.component import Component
from flwr_robustcomp.observers.records.curves import Curves
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["AS_DEPLOYED", "as_scenarios", "known_settings"]

AS_DEPLOYED = Component(name="as-deployed")
"""The placeholder for a deployment's strategy and compressor, which its record does not name."""


def known_settings(scenario: Scenario) -> dict[str, Any]:
    """Return a run's recorded settings: all for a simulation, and only name, nodes and rounds for a deployment."""
    if scenario.strategy != AS_DEPLOYED:
        return scenario.model_dump(exclude_none=True)
    return {"name": scenario.problem.name, "nodes": scenario.nodes, "rounds": scenario.rounds}


def as_scenarios(lines: Mapping[str, CellLine], curves: Curves) -> tuple[dict[str, CellLine], Curves]:
    """Return copies of a folder's run index (``lines``) and round records (``curves``), with deployments as simulated runs.

    Each real deployment gets a placeholder scenario, and is keyed by its hash. That scenario has the rounds recorded so far,
    and as many nodes as ever had an update kept, filtered out or late. A deployment with fewer than two records is dropped.
    """
    index, rounds = dict(lines), dict(curves)
    for name, line in lines.items():
        if line.deployment is None:
            continue
        del index[name]
        records = rounds.pop(name, [])
        if len(records) < 2:
            continue
        nodes = {node for record in records for key in ("kept_nodes", "trimmed", "late") for node in record.get(key) or ()}
        scenario = Scenario(
            problem=Component(name=line.shown_name),
            nodes=max(1, len(nodes)),
            compressor=AS_DEPLOYED,
            strategy=AS_DEPLOYED,
            rounds=records[-1]["round"],
        )
        index[scenario.key] = line.model_copy(update={"cell": scenario.key, "scenario": scenario.model_dump()})
        rounds[scenario.key] = records
    return index, rounds
