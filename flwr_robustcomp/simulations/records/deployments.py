"""Recorded deployments for readers that know scenarios: each is a scenario that names no part of a simulation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.component import Component
from flwr_robustcomp.records.curves import Curves
from flwr_robustcomp.records.schema import CellLine
from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["AS_DEPLOYED", "as_scenarios", "known_settings"]

AS_DEPLOYED = Component(name="as-deployed")
"""Stands for what the record of a deployment does not say."""


def known_settings(scenario: Scenario) -> dict[str, Any]:
    """Return the settings of a run that its record tells: all of a simulation, and few of a deployment."""
    if scenario.strategy != AS_DEPLOYED:
        return scenario.model_dump(exclude_none=True)
    return {"deployment": scenario.problem.name, "nodes": scenario.nodes, "rounds": scenario.rounds}


def as_scenarios(lines: Mapping[str, CellLine], curves: Curves) -> tuple[dict[str, CellLine], Curves]:
    """Return a folder's index and its rounds with a scenario, and the key of it, for each deployment.

    Its nodes are all that were ever heard of, and its rounds those that there are so far.
    """
    found, rounds = dict(lines), dict(curves)
    for name, line in lines.items():
        if line.deployment is None:
            continue
        del found[name]
        records = rounds.pop(name, [])
        if len(records) < 2:
            continue
        nodes = {node for record in records for key in ("kept_nodes", "trimmed", "late") for node in record.get(key) or ()}
        scenario = Scenario(
            problem=Component(name=line.deployment),
            nodes=max(1, len(nodes)),
            compressor=AS_DEPLOYED,
            strategy=AS_DEPLOYED,
            rounds=records[-1]["round"],
        )
        found[scenario.key] = line.model_copy(update={"cell": scenario.key, "scenario": scenario.model_dump()})
        rounds[scenario.key] = records
    return found, rounds
