"""Norm thresholding (Ghosh et al. 2020, Algorithms 1 and 2), which keeps the updates of smallest norm."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters.base import Filter, kept_rows
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["Norm", "shortest"]


def shortest(norms: npt.ArrayLike, count: int) -> npt.NDArray[np.intp]:
    """Return the ascending indices of the ``count`` smallest of m finite norms, 0 <= count <= m; ties go to the first.

    Examples
    --------
    >>> shortest([3.0, 1.0, 2.0, 1.0], 2)
    array([1, 3])
    """
    return np.sort(np.argsort(norms, kind="stable")[:count])


@dataclass(frozen=True)
class Norm(Filter):
    """Drop the ``trim`` vectors of largest l2 norm; needs no inner products.

    Notes
    -----
    Ghosh et al. 2020, Algorithms 1 and 2, line 6. Equal norms are kept in the order given. It guarantees only that no kept
    vector exceeds the largest honest norm: a vector of honest length in a harmful direction passes.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Norm, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([Norm(trim=1)], Vectors.of_gram(x @ x.T))
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    name: ClassVar[str] = "norm"

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, the number of vectors kept."""
        return m - trim

    def longest(self, m: int, trim: int) -> float:
        """Return the bound on kept norms, as a multiple of the largest honest norm: 1, as the ``trim`` longest are dropped."""
        return 1.0

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the m - trim vectors of smallest norm."""
        return kept_rows(shortest(vectors.norms, len(vectors) - trim), len(vectors))
