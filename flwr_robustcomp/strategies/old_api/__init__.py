"""Adapters between this package and Flower's old strategy API (``flwr.server.strategy``), in both directions."""

from __future__ import annotations

__all__ = ()
