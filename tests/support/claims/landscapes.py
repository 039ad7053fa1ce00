"""Losses with a known smoothness, L_F = 2, and a known infimum: bowls, and sums of cosines, which are not convex."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from tests.support.claims.adversarial import Rows

SMOOTHNESS = 2.0


@dataclass(frozen=True)
class Landscape:
    """F(w) = sum_k c_k w_k^2 / 2, or sum_k c_k (1 - cos w_k); the infimum is 0."""

    curvature: Rows
    convex: bool

    @classmethod
    def draw(cls, rng: np.random.Generator, dimension: int = 3) -> Landscape:
        """Return a landscape that is as steep as it may be in its first direction."""
        curvature = rng.uniform(0, SMOOTHNESS, dimension)
        curvature[0] = SMOOTHNESS
        return cls(curvature, bool(rng.random() < 0.5))

    def start(self, rng: np.random.Generator) -> Rows:
        """Return w_0, near the minimum or not."""
        w: Rows = rng.uniform(-1, 1, len(self.curvature)) * rng.choice([1e-4, 0.3, 2.0])
        return w

    def loss(self, w: Rows) -> float:
        """Return F(w), which is the gap too."""
        return float(np.sum(self.curvature * (w**2 / 2 if self.convex else 1 - np.cos(w))))

    def gradient(self, w: Rows) -> Rows:
        """Return grad F(w)."""
        bent: Rows = w if self.convex else np.sin(w)
        return self.curvature * bent
