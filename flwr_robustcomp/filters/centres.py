"""The filters that return a robust centre: the geometric median and centred clipping."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, shortening
from flwr_robustcomp.filters.vectors import ROUNDINGS, Matrix, Vectors

_RESOLUTION = math.sqrt(4 * ROUNDINGS * np.finfo(np.float64).eps)
"""Rounding in the Gram matrix can make two equal unit vectors appear to be up to this far apart."""


@dataclass(frozen=True)
class GeometricMedian(Filter):
    """The geometric median by smoothed Weiszfeld steps.

    Parameters
    ----------
    iterations : int
        Steps, at least 1.
    smoothing : float
        Sets nu, the floor on distances that keeps weights finite, as a fraction of the median distance to the start.

    Notes
    -----
    Pillutla et al. 2022 (RFA), Algorithm 2. With G the Gram matrix, an iterate z = sum_j w_j x_j has ||x_i - z||^2 =
    G_ii - 2 (G w)_i + w^T G w, so inner products suffice. A step sets w_i to 1 / max(nu, ||x_i - z||), normalised. ``trim`` is
    not used: the median withstands any minority.

    *The start* z_0 is the mean of the vectors after each was clipped to the median norm. RFA starts at the plain mean, but then
    one long vector controls both the start and nu: all other distances count as nu, and the result stays near the mean.

    *Norm bound.* Let h of the m vectors be honest, b = m - h < h. The median norm is at most the largest honest norm R, so
    ||z_0|| <= R, every honest vector is within 2 R of it, and nu <= 2 s R with s = ``smoothing``. Let phi be the smoothed
    distance: phi(r) = r for r >= nu, else r^2 / (2 nu) + nu / 2. A step never increases sum_i phi(||x_i - z||), because it
    minimises a majorant. At Delta = ||z - z_0||, the honest terms have grown by at least h (Delta - 4 R - nu / 2), as
    r <= phi(r) <= r + nu / 2. The others have shrunk by at most b Delta, as phi has slope at most 1. So
    Delta <= (4 + s) R h / (h - b), after any number of steps.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import GeometricMedian, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> np.abs(chain([GeometricMedian()], Vectors.of_gram(x @ x.T)) @ x - [1.0, 0.0]).max() < 0.1
    np.True_
    """

    iterations: int = 32
    smoothing: float = 1e-3

    name: ClassVar[str] = "geometric-median"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(isinstance(self.iterations, int) and self.iterations >= 1, "iterations", self.iterations, "at least 1")
        require(0 < self.smoothing <= 1, "smoothing", self.smoothing, "in (0, 1]")

    def left(self, m: int, trim: int) -> int:
        """Return the number of output vectors, which is always 1: the geometric median."""
        return 1

    def norm_bound(self, m: int, trim: int) -> float:
        """Bound the median's norm, as a multiple of the largest honest norm; inf without an honest majority.

        The bound is 1 + (4 + smoothing) (m - trim) / (m - 2 trim).
        """
        return 1 + (4 + self.smoothing) * (m - trim) / (m - 2 * trim) if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Run Weiszfeld steps from the mean of the clipped vectors, and return the median's coefficients, shape (1, m)."""
        m, gram = len(vectors), vectors.gram
        norm = float(np.sort(vectors.norms)[(m - 1) // 2])
        weights = shortening(vectors.norms, norm) / m
        distance = float(np.median(distances_to(gram, weights)))
        floor = self.smoothing * distance
        if floor > 0 and distance > _RESOLUTION * norm:  # otherwise at least half of the vectors are the start itself
            for _ in range(self.iterations):
                weights = 1.0 / np.maximum(distances_to(gram, weights), floor)
                weights /= weights.sum()
        return weights[None, :]


def distances_to(gram: Matrix, weights: Matrix) -> Matrix:
    """Return each vector's distance to the combination sum_j weights[j] x_j, shape (m,), from their (m, m) Gram matrix."""
    projections = gram @ weights
    return np.sqrt(np.maximum(np.diag(gram) - 2 * projections + float(weights @ projections), 0.0))


@dataclass(frozen=True)
class CentredClipping(Filter):
    """Aggregate by centred clipping: iterate v <- v + (1/m) sum_i (x_i - v) min(1, tau / ||x_i - v||) from v = 0.

    Parameters
    ----------
    iterations : int
        Steps, at least 1.
    radius : float, optional
        tau; by default the (``trim`` + 1)-th largest distance to v, recomputed in each step.

    Notes
    -----
    Karimireddy et al. 2021, section 4. The paper starts from the last round's aggregate; filters are stateless, so this one
    starts from zero. That works as well, because the first step moves the centre among the vectors. v stays a combination of
    the vectors, so inner products are all it needs.

    *Norm bound*, without a fixed radius. Let R be the largest honest norm, and alpha = ``trim`` / m. Then tau is at most the
    largest honest distance to v, so tau <= R + ||v||. Clipping moves an honest x_i towards v, and leaves any other with norm at
    most ||v|| + tau. So the next centre has norm at most (1 - alpha) max(||v||, R) + alpha (2 ||v|| + R). The first step gives
    ||v|| <= R, and n steps give ||v|| + R <= 2 R (1 + alpha)^(n - 1).

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import CentredClipping, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([CentredClipping(trim=1)], Vectors.of_gram(x @ x.T)).round(2)
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    iterations: int = 5
    radius: float | None = None

    name: ClassVar[str] = "centred-clipping"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(isinstance(self.iterations, int) and self.iterations >= 1, "iterations", self.iterations, "at least 1")
        require(self.radius is None or self.radius > 0, "radius", self.radius, "positive or None")

    def left(self, m: int, trim: int) -> int:
        """Return the number of output vectors, which is always 1: the centre after the last clipping step."""
        return 1

    def norm_bound(self, m: int, trim: int) -> float:
        """Bound the output's norm, as a multiple of the largest honest norm; inf if the clipping radius is fixed.

        The bound is 2 (1 + trim/m)^(iterations - 1) - 1.
        """
        return math.inf if self.radius is not None else 2 * (1 + trim / m) ** (self.iterations - 1) - 1

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Run the clipping iterations from zero, and return the final centre's coefficients, shape (1, m)."""
        m, gram = len(vectors), vectors.gram
        centre = np.zeros(m)  # coefficients of v
        for _ in range(self.iterations):
            distances = distances_to(gram, centre)
            radius = np.sort(distances)[m - trim - 1] if self.radius is None else self.radius
            clip = shortening(distances, float(radius))
            centre = centre * (1.0 - clip.mean()) + clip / m
        return centre[None, :]
