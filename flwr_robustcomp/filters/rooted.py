"""The filters that judge by the server's clean examples: FLTrust and Zeno."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters.base import Filter, kept_rows
from flwr_robustcomp.filters.vectors import Matrix, Vectors

_SHORTEST = 2.0**-64
"""FLTrust ignores an update whose norm is below this fraction of the server update's: scaling it up could overflow float32."""


@dataclass(frozen=True)
class FLTrust(Filter):
    """Average the updates, rescaled to the norm of the server's own (root) update and weighted by their cosines with the root.

    Parameters
    ----------
    trim : int or float
        Unused: the rule assumes no number of Byzantine vectors.

    Raises
    ------
    ConfigurationError
        In a round, if the root update is zero or not finite, or no vector has a positive cosine with it.

    Notes
    -----
    With x_0 the root update, which the server computes on a small clean sample, the trust of x_i is relu(cos(x_i, x_0)), and
    the outcome is

        sum_i relu(cos(x_i, x_0)) (||x_0|| / ||x_i||) x_i / sum_i relu(cos(x_i, x_0))

    (Cao et al. 2021, section IV, equations 2 to 4). Vectors shorter than 2^-64 times the root have no weight.

    *Guarantee.* For any number of Byzantine clients, the outcome is a convex combination of vectors of norm ||x_0||. So its
    norm is at most ||x_0||, and its inner product with x_0 is positive. `Filter.norm_bound` is 1 for any ``trim``, with R the
    largest norm among the honest updates and the root update. The coefficients can sum to more than 1 if honest updates are
    shorter than x_0 (`lengthens`), so this bound replaces those of earlier filters.

    *Limits.* Colluders can agree on a direction at an angle to x_0 and outweigh the honest nodes, which adds a component of
    norm up to ||x_0||. With non-IID data the mean is biased against honest nodes whose data the root sample lacks. The
    root's update sets the length of the step, so the root should train about as many steps as a client.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, FLTrust, Root, Vectors, chain
    >>> root, x = np.array([2.0, 0.0]), np.array([[1.0, 0.0], [-9.0, 0.0], [-9.0, 1.0]])  # two of three lie
    >>> vectors = Vectors.of_gram(x @ x.T, Beside(root=lambda: Root(2.0, x @ root)))
    >>> chain([FLTrust()], vectors) @ x
    array([2., 0.])
    """

    name: ClassVar[str] = "fl-trust"
    looks_at: ClassVar[tuple[str, ...]] = ("root",)
    trusts_root: ClassVar[bool] = True
    lengthens: ClassVar[bool] = True

    def least(self, trim: int) -> int:
        """Return 1 as the minimum number of input vectors, because FLTrust does not need an honest majority."""
        return 1

    def left(self, m: int, trim: int) -> int:
        """Return the number of output vectors, which is always 1: a weighted mean of the inputs."""
        return 1

    def longest(self, m: int, trim: int) -> float:
        """Return 1: the output is no longer than the longest honest update, counting the server's own update as honest."""
        return 1.0

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the FLTrust mean's coefficients (1, m): rescale to the server update's norm, weight by cosine with it."""
        root = vectors.root
        require(0 < root.norm < np.inf, "norm of the root's update", root.norm, "positive and finite")
        norms = np.where(vectors.norms > _SHORTEST * root.norm, vectors.norms, np.inf)
        trust = np.clip(root.products / norms / root.norm, 0.0, 1.0)
        total = float(trust.sum())
        if not total > 0:
            raise ConfigurationError(
                f"at least one update must point where the root's does, got none of {len(vectors)}: the largest cosine "
                f"is {float((root.products / norms / root.norm).max()):.3g}"
            )
        return np.asarray(trust / total * (root.norm / norms))[None]  # (1, m)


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
