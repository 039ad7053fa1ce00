"""One round of Algorithms 1 and 2 against what `contraction`, `error_floor` and `progress` say of it."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.theory import Form, Theorem, error_floor, progress
from flwr_robustcomp.theory.conditions import contraction
from tests.support.claims.adversarial import Crowd, Rows, projected, share_of, units

_OUTCOMES = 12
"""Of a randomised compressor, all equally likely: a mean over them is an expectation, not an estimate."""


@dataclass(frozen=True)
class _Round:
    """What the nodes of a round have: grad F, shape (d,), and honest gradients x, shape (h, d)."""

    crowd: Crowd
    theorem: Theorem
    gradient: Rows
    x: Rows

    @classmethod
    def draw(cls, rng: np.random.Generator, spread: float) -> _Round:
        crowd = Crowd.draw(rng)
        gradient = rng.standard_normal(int(rng.integers(1, 5)))
        tilts = spread * rng.standard_normal((crowd.honest, len(gradient)))
        if rng.random() < 0.5:
            tilts = tilts - tilts.mean(axis=0)
        return cls(crowd, 1 if rng.random() < 0.5 else 2, gradient, gradient + tilts)

    @property
    def epsilons(self) -> tuple[float, float]:
        apart = self.x - self.gradient
        return float(np.linalg.norm(apart, axis=1).max()), float(np.linalg.norm(apart.mean(axis=0)))

    def aggregate(self, q: Rows, rng: np.random.Generator) -> Rows:
        norms: Rows = np.linalg.norm(q, axis=1)
        if self.theorem == 1:
            norms = np.maximum(norms, np.linalg.norm(self.x, axis=1))
        return self.crowd.aggregate(norms, q, -self.gradient if rng.random() < 0.8 else rng.standard_normal(len(self.gradient)))

    def some(self, rng: np.random.Generator) -> npt.NDArray[np.bool_]:
        """Choose as many honest nodes as are trimmed, shape (h,): those whose compressor errs another way."""
        return np.isin(np.arange(self.crowd.honest), rng.permutation(self.crowd.honest)[: self.crowd.trim])


def contracts(rng: np.random.Generator) -> float:
    """`contraction` for every draw: ||g - grad F|| over kappa ||grad F||, nodes alike."""
    return _deviation(rng, 0.0, "sharp" if rng.random() < 0.5 else "exact")


def floors(rng: np.random.Generator) -> float:
    """`error_floor`: ||g - grad F||^2 over (1 + lambda) kappa^2 ||grad F||^2 + epsilon, as Lemmas 1 and 4 have it."""
    return _deviation(rng, 10 ** rng.uniform(-2, 1), "sharp" if rng.random() < 0.5 else "exact")


def _deviation(rng: np.random.Generator, spread: float, form: Form) -> float:
    played = _Round.draw(rng, spread)
    delta = rng.uniform(0, 1) or 1.0
    longer = np.where(played.some(rng), 1.0, -1.0)[:, None] if rng.random() < 0.7 else units(rng.standard_normal((1, 1)))
    q = played.x * (1 + math.sqrt(1 - delta) * longer)
    missed = float(np.linalg.norm(played.aggregate(q, rng) - played.gradient))
    return _held(played, missed, delta, form, rng)


def _held(played: _Round, missed: float, delta: float, form: Form, rng: np.random.Generator) -> float:
    (alpha, beta), size = played.crowd.shares, float(np.linalg.norm(played.gradient))
    kappa = contraction(delta, alpha, beta, theorem=played.theorem, form=form)
    if not any(played.epsilons):
        return share_of(missed, kappa * size)
    lambda0 = 10 ** rng.uniform(-2, 2)
    options = {"delta": delta, "alpha": alpha, "beta": beta, "lambda0": lambda0}
    floor = error_floor(*played.epsilons, **options, theorem=played.theorem, form=form)
    return share_of(missed**2, (1 + lambda0) * (kappa * size) ** 2 + floor)


def contracts_drawn(rng: np.random.Generator) -> float:
    """`contraction` in expectation: the root mean square of ||g - grad F|| over all outcomes of the honest draws."""
    played, delta = _Round.draw(rng, float(rng.choice([0.0, 0.3]))), rng.uniform(0, 1) or 1.0
    weights = _energies(rng, played.crowd.honest)  # (outcomes, h), of mean 1 over the outcomes
    errors = math.sqrt(1 - delta) * np.sqrt(weights)[..., None] * np.linalg.norm(played.x, axis=1)[:, None]
    ways = units(played.x) * rng.choice([-1.0, 1.0]) if rng.random() < 0.5 else units(rng.standard_normal(played.x.shape))
    squares = [np.sum((played.aggregate(played.x + e * ways, rng) - played.gradient) ** 2) for e in errors]
    return _held(played, math.sqrt(np.mean(squares)), delta, "drawn", rng)


def _energies(rng: np.random.Generator, honest: int) -> Rows:
    """Return how a randomised compressor spreads its squared error over outcomes: evenly, at random, or all in a few."""
    energies: Rows = rng.random((_OUTCOMES, honest)) ** rng.choice([0, 1, 10])
    if rng.random() < 0.4:
        energies *= rng.random(energies.shape) < rng.uniform(0.1, 1)
    energies[0] += 1e-9
    energies /= energies.mean(axis=0)
    return energies


def progresses(rng: np.random.Generator) -> float:
    """`progress` for every draw: what is missing of <grad F, g> = ||grad F||^2, over what may be missing."""
    played, delta = _Round.draw(rng, 0.0), rng.uniform(0, 1) or 1.0
    kept = np.where(played.some(rng) | (rng.random(played.crowd.honest) < rng.choice([0.0, 0.3])), 1.0, delta)
    return _missing(played, [projected(played.x, kept, rng)], delta, rng)


def progresses_drawn(rng: np.random.Generator) -> float:
    """`progress` in expectation: the same for projections that keep delta over all outcomes, often all or nothing."""
    played = _Round.draw(rng, 0.0)
    kept = rng.random((_OUTCOMES, played.crowd.honest)) ** rng.choice([0.3, 1, 3])
    if rng.random() < 0.7:
        kept = np.round(kept)
    delta = max(float(kept.mean(axis=0).min()), 1e-6)
    return _missing(played, [projected(played.x, share, rng) for share in kept], delta, rng, drawn=True)


def _missing(played: _Round, outcomes: list[Rows], delta: float, rng: np.random.Generator, *, drawn: bool = False) -> float:
    along = np.mean([played.aggregate(q, rng) @ played.gradient for q in outcomes]) / float(played.gradient @ played.gradient)
    return share_of(1 - float(along), 1 - progress(delta, *played.crowd.shares, drawn=drawn))
