"""Convergence bounds for the research algorithms (Byz-EF21, FedNL and others) and for a compressed downlink."""

from __future__ import annotations

__all__ = []
