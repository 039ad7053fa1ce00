"""Aggregation rules, which combine the updates that the filters and stages have kept. The option ``rule`` takes one."""

from __future__ import annotations

from flwr_robustcomp.filters.rules import Mass, Mean, Median, Rule, TrimmedMean

__all__ = ["Mass", "Mean", "Median", "Rule", "TrimmedMean"]
