"""Strategies of Flower's old API that need special handling. They are looked up by name, since Flower is removing them."""

from __future__ import annotations

from flwr.server import strategy as _strategies
from flwr.server.strategy import FedAvg as OldFedAvg

__all__ = ["OLD_PRIVATE", "OldFedAvg"]

OLD_PRIVATE: tuple[type, ...] = tuple(
    value for name, value in vars(_strategies).items() if name.startswith(("DifferentialPrivacy", "DPFedAvg"))
)
"""The old API's strategy wrappers for differential privacy."""
