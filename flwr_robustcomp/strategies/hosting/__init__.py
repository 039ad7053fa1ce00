"""Runs the app's own strategy on a round's updates."""

from __future__ import annotations

from flwr_robustcomp.strategies.hosting.adapter import NO_RESULT, Aggregate, Combined, StrategyAdapter, attributes_of

__all__ = ["NO_RESULT", "Aggregate", "Combined", "StrategyAdapter", "attributes_of"]
