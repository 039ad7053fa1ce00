"""Aggregation rules for the packed vectors that filters leave: mathematics, free of flwr.

`RULES` is the closed registry that strategies, scenarios and the contract tests walk.
"""

from __future__ import annotations

from flwr_robustcomp.rules.base import Mass, Mean, Rule
from flwr_robustcomp.rules.trimmed_mean import Median, TrimmedMean

__all__ = ["RULES", "Mass", "Mean", "Median", "Rule", "TrimmedMean"]

RULES: dict[str, type[Rule]] = {"mean": Mean, "median": Median, "trimmed-mean": TrimmedMean}
"""Every rule by the name that strategies and scenarios use."""
