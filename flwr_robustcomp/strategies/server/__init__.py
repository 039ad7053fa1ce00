"""The server of a round, which every strategy of this package adapts."""

from __future__ import annotations

from flwr_robustcomp.strategies.server.phases import RoundResult
from flwr_robustcomp.strategies.server.server import Server

__all__ = ["RoundResult", "Server"]
