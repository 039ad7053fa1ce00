"""Zeno, which keeps the updates that most reduce the loss on the server's clean sample."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["Zeno"]


@dataclass(frozen=True)
class Zeno(Filter):
    """Keep the m - ``trim`` vectors with the best score: the loss decrease on the server's sample minus a norm penalty.

    Parameters
    ----------
    trim : int or float
        t, how many are dropped; as a count it may be half of the vectors and more, and must leave one.
    rho : float
        The penalty per unit of squared norm; finite, not negative.

    Notes
    -----
    score(x) = loss(w) - loss(w - x) - rho ||x||^2 with the loss of a small clean sample (Xie et al. 2019, Definition 2). Their
    x is a gradient that the server multiplies by gamma, ours is the whole step, so rho here is theirs over gamma^2. A loss that
    is not a number counts as infinite. loss(w) is the same for all, and is not computed. Ties go to the lower index.

    *Guarantee.* With at most t Byzantine vectors each kept one scores at least as high as the worst honest one: either it is
    honest, or an honest one was dropped for it. So rho ||x||^2 <= loss(w) - s for each kept x, s being the least honest score.
    This bound depends on the data and not on the honest norms, so `norm_bound` is infinite. With rho = 0 norms are unbounded.

    Cost: one decoded update and one evaluation for each vector.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, Vectors, Zeno, chain
    >>> w, x = np.array([1.0, 1.0]), np.array([[0.5, 0.5], [-1.0, 0.0], [0.0, -1.0]])  # two of three lie
    >>> loss = lambda mixing: np.square(w - mixing @ x).sum(axis=1)
    >>> chain([Zeno(trim=2)], Vectors.of_gram(x @ x.T, Beside(losses=loss)))
    array([1., 0., 0.])
    """

    rho: float = 0.001

    name: ClassVar[str] = "zeno"
    looks_at: ClassVar[tuple[str, ...]] = ("losses",)
    trusts_root: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 <= self.rho < math.inf, "rho", self.rho, "finite and not negative")

    def least(self, trim: int) -> int:
        """Return the minimum number of input vectors, trim + 1: one must remain, and no honest majority is needed."""
        return trim + 1

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, the number of vectors kept."""
        return m - trim

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Keep the m - trim updates with the lowest sum of loss on the server's clean data and ``rho`` times squared norm."""
        losses = np.where(np.isnan(vectors.losses), np.inf, vectors.losses)
        require(bool(np.isfinite(losses).any()), "finite losses of the model less one update", 0, "at least 1")
        order = np.argsort(losses + self.rho * np.square(vectors.norms), kind="stable")
        return kept_rows(np.sort(order[: len(vectors) - trim]), len(vectors))
