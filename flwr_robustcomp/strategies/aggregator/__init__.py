"""The default defence for training loops outside Flower."""

from __future__ import annotations

from flwr_robustcomp.strategies.aggregator.aggregator import Aggregator

__all__ = ["Aggregator"]
