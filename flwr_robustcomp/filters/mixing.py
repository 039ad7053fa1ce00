"""The filters that average groups of updates: bucketing and nearest-neighbour mixing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.vectors import Matrix, Vectors
from flwr_robustcomp.randomness import generator


@dataclass(frozen=True)
class Bucketing(Filter):
    """Replace the vectors by the means of random buckets of ``size`` vectors.

    Parameters
    ----------
    size : int
        Vectors in a bucket, at least 1; the last may hold fewer.
    seed : int
        Shuffle seed.

    Notes
    -----
    Karimireddy et al. 2022, Algorithm 1. With f Byzantine vectors up to f buckets are corrupted, so the next filter must expect
    the same ``trim`` among fewer vectors.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Bucketing, GeometricMedian, Vectors, chain
    >>> x = np.array([[1.0]] * 8 + [[-9.0]])
    >>> (chain([Bucketing(trim=1), GeometricMedian(trim=1)], Vectors.of_gram(x @ x.T)) @ x).round(2)
    array([1.])
    """

    size: int = 2
    seed: int = 0

    name: ClassVar[str] = "bucketing"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(isinstance(self.size, int) and self.size >= 1, "size", self.size, "an integer, at least 1")

    def left(self, m: int, trim: int) -> int:
        """Return the number of buckets, ceil(m / size)."""
        return -(-m // self.size)

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the coefficients that average each random bucket, one row per bucket."""
        m = len(vectors)
        order = generator(self.seed, "bucketing").permutation(m)
        bucket = np.arange(m) // self.size  # of each position in the permutation
        means = np.zeros((int(bucket[-1]) + 1, m))
        means[bucket, order] = 1.0
        return np.asarray(means / means.sum(axis=1, keepdims=True))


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
