"""Newton and cubic-regularised directions for a training function."""

from __future__ import annotations

__all__ = []
