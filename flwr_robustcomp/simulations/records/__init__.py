"""The records that only simulations have: scenarios in the index, provenance and cost. See `flwr_robustcomp.records`."""

from __future__ import annotations

__all__ = []
