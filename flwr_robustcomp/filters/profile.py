"""The profile filter: drop an update whose length lies in other arrays than everybody else's."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, all_but, shortening
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["Profile", "excess"]

_MARGIN = 2.0
"""An array is in excess beyond this many times its (t + 1)-th largest norm."""


def excess(array_norms: Matrix, trim: int) -> Matrix:
    """Return the share of each vector's squared length that is in excess in each array; both have the shape (m, arrays).

    Vectors are first shortened to the median length, so that length alone is no excess.
    """
    lengths = np.hypot.reduce(array_norms, axis=1)
    factors = shortening(lengths, float(np.sort(lengths)[(len(lengths) - 1) // 2]))
    norms, units = array_norms * factors[:, None], np.where(lengths * factors > 0, lengths * factors, 1.0)[:, None]
    usual = np.minimum(norms, _MARGIN * np.sort(norms, axis=0)[len(norms) - 1 - trim])
    return np.asarray(np.square(norms / units) - np.square(usual / units))


@dataclass(frozen=True)
class Profile(Filter):
    """Drop the vectors that have most of their squared length in arrays where the others have little.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect: the most that is dropped.
    share : float
        In (0, 1): how much of a vector's squared length may exceed twice the (t + 1)-th largest norm of its arrays.

    Notes
    -----
    Honest updates are nearly orthogonal, but they divide their length among the arrays alike. An attacker gains by moving it
    to the sensitive ones. Only an excess counts, so a node may freeze layers that the others train. It bounds no length.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, Profile, Vectors, chain
    >>> array_norms = np.array([[4.0, 0.1], [4.0, 0.2], [0.1, 4.0]])
    >>> chain([Profile(trim=1)], Vectors.of_gram(16 * np.eye(3), Beside(array_norms=lambda: array_norms)))
    array([0.5, 0.5, 0. ])
    """

    share: float = 0.5

    name: ClassVar[str] = "profile"
    spends: ClassVar[bool] = True
    shares: ClassVar[bool] = True
    looks_at: ClassVar[tuple[str, ...]] = ("array_norms",)

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.share < 1, "share", self.share, "in (0, 1)")

    def left(self, m: int, trim: int) -> int:
        """Return m - t."""
        return m - trim

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Drop those with the largest excess."""
        return all_but(vectors, excess(vectors.array_norms, trim).sum(axis=1) - self.share if trim else None, trim)
