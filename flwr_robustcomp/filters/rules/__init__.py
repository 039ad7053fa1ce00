"""Aggregation rules for filtered, compressed updates: mean, trimmed mean and median. This package does not import flwr."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.filters.rules.base import Mass, Mean, Rule
    from flwr_robustcomp.filters.rules.trimmed_mean import Median, TrimmedMean
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = ["Mass", "Mean", "Median", "Rule", "TrimmedMean"]

RULES: dict[str, type[Rule]] = Registry.of(
    {
        "mean": "filters.rules.base:Mean",
        "median": "filters.rules.trimmed_mean:Median",
        "trimmed-mean": "filters.rules.trimmed_mean:TrimmedMean",
    }
)
"""The aggregation rules, by the names that strategies and scenarios use. No others can be registered."""
