"""The released import path of `PassingGrid`."""

from __future__ import annotations

from flwr_robustcomp.flower.grids import PassingGrid

__all__ = ["PassingGrid"]
