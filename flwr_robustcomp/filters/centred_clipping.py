"""Centred clipping, which moves a centre by the clipped differences between the updates and that centre."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, shortening
from flwr_robustcomp.filters.geometric_median import distances_to
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["CentredClipping"]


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
