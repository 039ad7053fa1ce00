"""Compressors that lose as much as their delta allows, in the directions that hurt, and liars of honest length."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters.clipping import shortest

Rows = npt.NDArray[np.float64]

ATTACKS = ["shrink", "stretch", "either", "random", "together"]


def share_of(found: float, promised: float) -> float:
    """Return found / promised; nothing is within every promise, up to rounding."""
    return 0.0 if found <= 1e-12 else found / promised if promised > 0 else math.inf


def units(x: Rows) -> Rows:
    """Return each row at length 1, zero rows as they are."""
    lengths: Rows = np.linalg.norm(x, axis=-1, keepdims=True)
    return x / np.maximum(lengths, 1e-300)


def compressed(z: Rows, delta: float, attack: str, rng: np.random.Generator) -> Rows:
    """Return C(z) with ||C(z) - z||^2 = (1 - delta) ||z||^2 for each row.

    Too short, too long, the one or the other, wrong in any direction, or all rows wrong in the same one.
    """
    match attack:
        case "shrink" | "stretch":
            way = z * (1.0 if attack == "stretch" else -1.0)
        case "either":
            way = z * rng.choice([-1.0, 1.0])
        case "together":
            way = np.ones_like(z) * rng.choice([-1.0, 1.0])
        case _:
            way = rng.standard_normal(z.shape)
    lengths: Rows = np.linalg.norm(z, axis=-1, keepdims=True)
    return z + math.sqrt(1 - delta) * lengths * units(way)


def projected(z: Rows, shares: Rows, rng: np.random.Generator) -> Rows:
    """Return projections of rows, shape (..., d), that keep shares of their energy, shape (...).

    <z, q> = ||q||^2 holds on the sphere whose diameter is z: q = z/2 + ||z||/2 u, and ||q||^2 = ||z||^2 (1 + cos(u, z)) / 2.
    """
    ahead, cosines = units(z), 2 * shares[..., None] - 1
    aside = rng.standard_normal(z.shape)
    aside = units(aside - np.sum(aside * ahead, axis=-1, keepdims=True) * ahead)
    lengths: Rows = np.linalg.norm(z, axis=-1, keepdims=True)
    return z / 2 + lengths / 2 * (cosines * ahead + np.sqrt(np.maximum(1 - cosines**2, 0)) * aside)


@dataclass(frozen=True)
class Crowd:
    """m nodes, some of them Byzantine, and how many the server trims."""

    nodes: int
    byzantine: int
    trim: int

    @classmethod
    def draw(cls, rng: np.random.Generator, *, most: int = 16) -> Crowd:
        """Return a crowd with 0 <= byzantine <= trim < m/2."""
        nodes = int(rng.integers(2, most))
        trim = int(rng.integers((nodes + 1) // 2))
        return cls(nodes, int(rng.integers(trim + 1)), trim)

    @property
    def honest(self) -> int:
        """How many are honest."""
        return self.nodes - self.byzantine

    @property
    def shares(self) -> tuple[float, float]:
        """Alpha and beta."""
        return self.byzantine / self.nodes, self.trim / self.nodes

    def aggregate(self, norms: Rows, sent: Rows, away: Rows) -> Rows:
        """Return the mean of the shortest vectors, where liars saw all honest ones.

        Parameters
        ----------
        norms : numpy.ndarray, shape (h,)
            What the honest vectors are sorted by.
        sent : numpy.ndarray, shape (h, d)
            The honest vectors.
        away : numpy.ndarray, shape (d,)
            The direction of all liars, who are as long as they can be without being trimmed.
        """
        longest = float(np.sort(norms)[-self.trim]) * (1 - 1e-9) if self.trim else 0.0
        liars = np.tile(longest * units(away), (self.byzantine, 1))
        kept = shortest([*norms, *[longest] * self.byzantine], self.nodes - self.trim)
        mean: Rows = np.concatenate([sent, liars])[kept].mean(axis=0)
        return mean
