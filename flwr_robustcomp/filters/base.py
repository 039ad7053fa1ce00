"""The `Filter` interface, which maps the inner products of m vectors to linear combinations of them."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.selection import selection
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["Filter", "all_but", "check_trim", "kept_rows", "least_suspect", "shortening", "trim_of"]


@dataclass(frozen=True)
class Filter(ABC):
    """Base class of the stateless, immutable robust aggregation rules that work on inner products.

    A filter maps m vectors to k linear combinations: a subset (selection), m mixtures (nearest-neighbour mixing), or one
    weighted sum (the geometric median). It returns only the coefficient matrix. So filters chain by matrix products, and the
    server computes the aggregate in one sum over the compressed payloads.

    Parameters
    ----------
    trim : int or float
        How many Byzantine vectors to expect: a count, or a fraction in [0, 0.5) of the vectors, rounded up.

    Attributes
    ----------
    name : str
        The name in the registry and in scenarios.
    honest_gain : float
        The largest factor by which the filter can increase the largest honest norm R, for example by mixing vectors.
    spends : bool
        Whether its drops count as Byzantine vectors caught, which lowers the ``trim`` of later filters that set ``shares``.
    shares : bool
        Whether its ``trim`` is lowered by the number of vectors that earlier filters with ``spends`` have dropped.
    looks_at : tuple of str
        The side information that it needs, as fields of `Beside`. A strategy that cannot supply one refuses the filter.
    trusts_root : bool
        Whether it relies on the server's clean (root) data. Then ``trim`` may be half of the vectors or more, and R includes
        the norm of the server's update.
    lengthens : bool
        Whether its coefficient rows may sum to more than 1, which voids the bounds of earlier filters.

    Notes
    -----
    A filter's guarantee is `norm_bound`: with at most ``trim`` arbitrary Byzantine vectors, the mean output has norm at most
    `norm_bound` times R. The bound is the same whether an outlier is 10 or 10^100 times as long as the other vectors. By
    default there is no guarantee.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Filter, Vectors, chain, kept_rows
    >>> class Shortest(Filter):
    ...     name = "shortest"
    ...     def combine(self, vectors, trim):
    ...         return kept_rows(np.argsort(vectors.norms)[:1], len(vectors))
    >>> chain([Shortest()], Vectors.of_gram(np.diag([4.0, 1.0, 9.0])))
    array([0., 1., 0.])
    """

    trim: int | float = 0

    name: ClassVar[str]
    honest_gain: ClassVar[float] = 1.0
    spends: ClassVar[bool] = False
    shares: ClassVar[bool] = False
    looks_at: ClassVar[tuple[str, ...]] = ()
    trusts_root: ClassVar[bool] = False
    lengthens: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_trim(self.trim)

    def least(self, trim: int) -> int:
        """Return the minimum number of input vectors needed to tolerate ``trim`` Byzantine ones."""
        return 2 * trim + 1

    def left(self, m: int, trim: int) -> int:
        """Return the minimum number of output vectors for m inputs."""
        return m

    def longest(self, m: int, trim: int) -> float:
        """Return C such that each output has norm at most C R, R being the largest honest norm; inf if there is no bound."""
        return math.inf

    def norm_bound(self, m: int, trim: int) -> float:
        """Return C such that the mean output has norm at most C R, R being the largest honest norm.

        At most ``trim`` of the m >= ``least(trim)`` inputs are Byzantine. The default is `longest`, which also bounds the mean.
        """
        return self.longest(m, trim)

    @abstractmethod
    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Filter m >= ``least(trim)`` vectors, expecting ``trim`` Byzantine ones; return output coefficients, shape (k, m).

        Coefficients are non-negative float64, and each row sums to at most 1 unless `lengthens` is set. `reach_of` relies on
        that.
        """

    def _lean_combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the result of `combine`, or a `Selection` that equals it."""
        return self.combine(vectors, trim)

    @property
    def most_relief(self) -> float:
        """The largest factor by which this filter's clipping is undone after all filters have run; 1 if it is not undone."""
        return 1.0

    def relief(self, vectors: Vectors, trim: int) -> Matrix | None:
        """Return factors, shape (k,), that partly undo this filter's clipping once all filters have run; None for no change.

        They apply only if all later filters just select vectors. A factor times its coefficient from `combine` is at most 1, so
        no vector exceeds its original norm.
        """
        return None


def check_trim(trim: int | float) -> None:
    """Raise unless ``trim``, the expected number of Byzantine vectors, is a count or a fraction below one half."""
    allowed = "a count (integer >= 0) or a fraction in [0, 0.5)"
    require(isinstance(trim, int | float) and not isinstance(trim, bool), "trim", trim, allowed)
    require(trim >= 0 if isinstance(trim, int) else 0.0 <= trim < 0.5, "trim", trim, allowed)


def trim_of(trim: int | float, m: int) -> int:
    """Return how many of m vectors may be Byzantine: ``trim`` if an integer, else ceil(trim * m) ignoring float error."""
    return trim if isinstance(trim, int) else math.ceil(trim * m - 1e-9)


def kept_rows(kept: npt.NDArray[np.intp], m: int) -> Matrix:
    """Return the selection matrix that keeps the vectors at the indices ``kept``, shape (len(kept), m)."""
    return np.asarray(selection(kept, m))


def all_but(vectors: Vectors, suspicion: Matrix | None, trim: int) -> Matrix:
    """Drop up to ``trim`` vectors, highest ``suspicion`` score first, and return the selection matrix of the others.

    Only vectors with a positive score are dropped, and none if ``suspicion`` is None. A vector also stays if it is known to be
    honest, or if the dropped vectors' total aggregation weight would exceed the share assumed Byzantine (`Weights`).
    """
    return kept_rows(least_suspect(vectors, suspicion, trim), len(vectors))


def least_suspect(vectors: Vectors, suspicion: Matrix | None, trim: int) -> npt.NDArray[np.intp]:
    """Return the indices of the vectors that `all_but` keeps."""
    suspects = [] if suspicion is None else np.argsort(-suspicion, kind="stable")[: (suspicion > 0).sum()].tolist()
    droppable = suspects if vectors.weights is None else vectors.weights.droppable(suspects)
    return np.delete(np.arange(len(vectors)), droppable[: max(0, trim)])


def shortening(lengths: Matrix, radius: float | Matrix) -> Matrix:
    """Return the clipping factor min(1, radius / length) for each length, without dividing by zero or overflowing."""
    return np.divide(radius, lengths, out=np.ones_like(lengths), where=lengths > radius)
