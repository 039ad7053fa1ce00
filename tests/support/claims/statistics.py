"""Honest nodes with samples of their own, against the statistical errors of section 4."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.theory.error_floor import epsilon_1, epsilon_2
from tests.support.claims.adversarial import share_of

_Waves = npt.NDArray[np.complex128]


def _errors(rng: np.random.Generator, nodes: int, samples: int, dimension: int) -> tuple[_Waves, float]:
    """Return, for each node and coordinate, z_ik with max over w of |d_k F_i(w) - d_k F(w)| = |z_ik|, and the diameter of W.

    d_k f(w, z) = sin(w_k + z_k) with z_k uniform on a period: of mean 0, in [-1, 1], so 1-sub-exponential (Hoeffding's lemma),
    and 1-Lipschitz. W is the cube of side 2 pi, in which the mean of n such waves has its whole height in every coordinate.
    """
    angles = rng.uniform(0, 2 * math.pi, (nodes, samples, dimension))
    return np.exp(1j * angles).mean(axis=1), 2 * math.pi * math.sqrt(dimension)


def concentrates(rng: np.random.Generator) -> float:
    """`epsilon_1`, given the diameter: the largest error of any node at any w in W."""
    nodes, samples, d = int(rng.integers(1, 20)), int(rng.integers(1, 100)), int(rng.integers(1, 10))
    waves, diameter = _errors(rng, nodes, samples, d)
    return share_of(float(np.linalg.norm(waves, axis=1).max()), epsilon_1(1.0, d, samples, math.sqrt(d), diameter=diameter))


def concentrates_in_the_mean(rng: np.random.Generator) -> float:
    """`epsilon_2`, given the diameter: the error of the mean over honest nodes at any w in W."""
    nodes, samples, d = int(rng.integers(1, 20)), int(rng.integers(1, 100)), int(rng.integers(1, 10))
    waves, diameter = _errors(rng, nodes, samples, d)
    bound = epsilon_2(1.0, d, samples, math.sqrt(d), nodes=nodes, alpha=0.0, diameter=diameter)
    return share_of(float(np.linalg.norm(waves.mean(axis=0))), bound)


def concentrates_in_every_direction(rng: np.random.Generator) -> float:
    """`epsilon_1` and `epsilon_2`, directional: grad f(w, z) = w - z, z normal, of variance 1 in all directions or in a few.

    The error is the same at every w. W is so small that either bound fails in one case in a million, no more.
    """
    nodes, samples, d = (int(10 ** rng.uniform(0, most)) for most in (1, 2.5, 2.5))
    ways = int(rng.integers(1, d + 1)) if rng.random() < 0.3 else d
    errors = rng.standard_normal((nodes, ways)) / math.sqrt(samples)  # means of the points; lengths do not depend on the axes
    diameter = math.expm1(math.log(1e6 * nodes) / d) / (2 * samples * math.sqrt(d))
    each = epsilon_1(1.0, d, samples, math.sqrt(d), diameter=diameter, directional=True)
    mean = epsilon_2(1.0, d, samples, math.sqrt(d), nodes=nodes, alpha=0.0, diameter=diameter, directional=True)
    longest, common = float(np.linalg.norm(errors, axis=1).max()), float(np.linalg.norm(errors.mean(axis=0)))
    return max(share_of(longest, each), share_of(common, mean))
