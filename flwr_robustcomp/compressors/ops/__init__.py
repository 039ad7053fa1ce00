"""Arithmetic on compressed and dense vectors: rotations, norms, sums and inner products."""

from __future__ import annotations

__all__ = []
