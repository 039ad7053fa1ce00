"""Notes before a run: coverage by the theory, and a trim below the number of attackers."""

from __future__ import annotations

from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.simulations.scenario.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem, make_strategy

__all__ = ["outside_theory", "too_small_a_trim"]


def outside_theory(scenario: Scenario) -> str | None:
    """Return the line that a server would log at its start if it knew the adversary; None where a theorem covers the run."""
    layout = Layout.of(make_problem(scenario).initial())
    line = make_strategy(scenario).outside_theory(layout, scenario.asked, scenario.adversary)
    return None if line is None else line[1]


def too_small_a_trim(scenario: Scenario) -> str | None:
    """Return a line on a defence that expects fewer Byzantine nodes than there are; None for enough, and for none at all."""
    trim = scenario.strategy.params.get("trim")
    if isinstance(trim, bool) or not isinstance(trim, int | float) or not 0 < trim_of(trim, scenario.asked):
        return None
    expected, there = trim_of(trim, scenario.asked), -(-scenario.byzantine * scenario.asked // scenario.nodes)
    if expected >= there:
        return None
    return f"strategy.trim = {trim} is for {expected} Byzantine nodes of a round, and {there} are to be expected"
