"""Nearest-neighbour mixing (NNM), a pre-aggregation step for non-IID data."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["NearestNeighborMixing"]


@dataclass(frozen=True)
class NearestNeighborMixing(Filter):
    """Replace each of the m vectors by the mean of its m - ``trim`` nearest neighbours, itself included.

    Notes
    -----
    Allouah et al. 2023, Algorithm 2 (NNM), with f = ``trim``. It makes the next filter robust to non-IID data. With R the
    largest honest norm, an honest vector has m - f honest ones within 2 R, itself included, so the mean that replaces it has
    norm at most 3 R. A Byzantine vector is still part of the mean that replaces it, so a robust filter must follow.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import MultiKrum, NearestNeighborMixing, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> coefficients = chain([NearestNeighborMixing(trim=1), MultiKrum(trim=1)], Vectors.of_gram(x @ x.T))
    >>> (coefficients @ x).round(2)
    array([1.02, 0.  ])
    """

    name: ClassVar[str] = "nearest-neighbor-mixing"
    honest_gain: ClassVar[float] = 3.0

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the (m, m) matrix whose row i averages the m - trim vectors nearest to vector i."""
        m = len(vectors)
        nearest = np.argsort(vectors.squared_distances, axis=1, kind="stable")[:, : m - trim]  # (m, m - f)
        mixture = np.zeros((m, m))
        np.put_along_axis(mixture, nearest, 1.0 / (m - trim), axis=1)
        return mixture
