"""The length filter, which drops updates of implausibly large norm before other filters run."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["FACTOR", "Length", "length_limit", "overlong"]

FACTOR = 100.0
"""By default, updates above this multiple of the median norm are dropped; honest non-IID norms vary far less."""


@dataclass(frozen=True)
class Length(Filter):
    """Drop the vectors longer than ``factor`` times the median norm; needs no inner products.

    Parameters
    ----------
    trim : int or float
        Byzantine vectors to expect. If the median norm is zero, the (``trim`` + 1)-th largest norm replaces it.
    factor : float
        Above 1.

    Notes
    -----
    While fewer than half of the vectors are Byzantine, the median norm is at most the largest honest one, R. So every kept
    vector, and any convex combination of them, has norm at most ``factor`` R. Unlike `Norm` it drops no fixed number: where no
    norm stands out by ``factor``, nothing is dropped. Colluders can lower the median to the honest quantile at
    (1/2 - alpha) / (1 - alpha), alpha being their fraction, and not below. A dropped vector affects the threshold only through
    its rank, not its norm. The construction is this project's; thresholds relative to a median norm are folklore (Sun et al.
    2019, section 4).

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Length, Vectors, chain
    >>> chain([Length()], Vectors.of_gram(np.diag([1.0, 4.0, 1.0, 1e60]))).round(3).tolist()
    [0.333, 0.333, 0.333, 0.0]
    """

    factor: float = FACTOR

    name: ClassVar[str] = "length"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(1 < self.factor < math.inf, "factor", self.factor, "above 1 and finite")

    def least(self, trim: int) -> int:
        """Return 1 as the minimum number of input vectors, because the filter works on any number."""
        return 1

    def left(self, m: int, trim: int) -> int:
        """Return the minimum number of vectors kept, ceil(m/2), since a vector of at most the median norm is never dropped."""
        return (m + 1) // 2

    def longest(self, m: int, trim: int) -> float:
        """Bound kept norms, as a multiple of the largest honest norm: ``factor``, or inf without an honest majority."""
        return self.factor if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the vectors whose norm is at most ``factor`` times the median norm."""
        return kept_rows(np.flatnonzero(~overlong(vectors.norms, trim, self.factor)), len(vectors))


def overlong(norms: Matrix, trim: int, factor: float = FACTOR) -> npt.NDArray[np.bool_]:
    """Flag the ``norms`` above ``factor`` times their median; if the median is 0, the (trim + 1)-th largest replaces it."""
    return norms > length_limit(norms, trim, factor) if norms.size else np.zeros(0, np.bool_)


def length_limit(norms: Matrix, trim: int, factor: float) -> float:
    """Return the largest allowed norm: ``factor`` times the lower median of ``norms`` (if 0, the (trim + 1)-th largest)."""
    ordered = np.sort(norms)
    # Long Byzantine vectors cannot raise the lower median above the honest norms, even if they are exactly half.
    return factor * float(ordered[(norms.size - 1) // 2] or ordered[max(0, norms.size - 1 - trim)])
