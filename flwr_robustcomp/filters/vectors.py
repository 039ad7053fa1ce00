"""`Vectors`, a filter's view of m updates: norms, a lazy Gram matrix, weights and side information."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np
import numpy.typing as npt
from numpy.lib.mixins import NDArrayOperatorsMixin

from flwr_robustcomp.errors import ConfigurationError

_Floats = npt.NDArray[np.float64]
_Indices = npt.NDArray[np.intp]

MOST_SHARE = 0.45
"""Node weights are capped so that Byzantine nodes hold at most this fraction of the total; the cap is at least the median."""

_ROUNDING = 1e-9
_EXPONENTS = np.linspace(0, 1, 101)
_HONEST_SPREAD = 0.4
"""How far an honest update's log norm may deviate from the value predicted by its node's data set size.

It is the scale of the robust (Welsch) loss in that fit: a norm about 1.5 times too large or small counts as an outlier.
"""

_NEARLY_EVEN = 1.25
"""The nodes' data set sizes count as nearly equal if the largest is at most this multiple of the mean."""

_WIDEST = 2.0**20
"""Data set sizes are clamped to within this factor of the median, which keeps products of rescaled updates finite."""


@dataclass(frozen=True)
class Weights:
    """The weights of m vectors, and how much weight filters may still drop.

    Attributes
    ----------
    shares : numpy.ndarray, shape (m,), float64
        Each vector's fraction of the round's total weight.
    trusted : numpy.ndarray, shape (m,), bool
        The vectors that are known to be honest.
    budget : float
        The fraction of the round's total weight that may be Byzantine, minus the weight already dropped. Infinite if the
        weights are self-reported: filters then count vectors instead.
    """

    shares: _Floats
    trusted: npt.NDArray[np.bool_]
    budget: float

    @property
    def by_count(self) -> bool:
        """Whether filters are limited by how many vectors they drop, instead of by how much weight."""
        return self.budget == np.inf

    def subset(self, kept: _Indices) -> Weights:
        """Return the weights of the vectors ``kept``, and deduct the others from the total weight that filters may drop."""
        return Weights(self.shares[kept], self.trusted[kept], self.budget - float(np.delete(self.shares, kept).sum()))

    def may_drop(self, indices: list[int]) -> bool:
        """Whether these vectors may all be dropped: none is trusted, and they weigh no more than filters may still drop."""
        return not self.trusted[indices].any() and bool(self.shares[indices].sum() <= self.budget * (1 + _ROUNDING))

    def droppable(self, suspects: list[int]) -> list[int]:
        """Go through the suspects in order, and return those that may be dropped together with the earlier ones."""
        dropped, room = [], self.budget * (1 + _ROUNDING)
        for index in suspects:
            if not self.trusted[index] and self.shares[index] <= room:
                dropped.append(index)
                room -= self.shares[index]
        return dropped

    @property
    def undroppable(self) -> npt.NDArray[np.bool_]:
        """A mask of the vectors that may not be dropped even alone."""
        return self.trusted | (self.shares > self.budget * (1 + _ROUNDING))

    def longest_suspects(self, norms: _Floats) -> int:
        """Return the largest n such that the n longest vectors together fit in ``budget``, the weight that may be Byzantine.

        Trusted vectors add no weight, and n <= (m - 1) // 2. The (n + 1)-th largest norm is at most the largest honest norm.
        """
        held = np.cumsum(np.where(self.trusted, 0.0, self.shares)[np.argsort(-norms, kind="stable")])
        return min(int((held <= self.budget * (1 + _ROUNDING)).sum()), (norms.size - 1) // 2)

    def average(self, rows: _Floats) -> tuple[_Floats, _Floats]:
        """Turn the filters' output coefficients ``rows``, shape (k, m), into a mean that respects the vectors' weights.

        Returns
        -------
        coefficients : numpy.ndarray, shape (1, m)
            Each input vector's coefficient in that mean.
        survived : numpy.ndarray, shape (m,)
            The share of each vector that counts: 0 if dropped, below 1 if clipped, 1 if trusted.
        """
        survived = np.where(self.trusted, 1.0, counted_shares(rows))
        return (survived * self.shares / (self.shares[survived > 0].sum() or 1.0))[None, :], survived


def capped(values: _Floats, trim: int, exempt: npt.NDArray[np.bool_]) -> _Floats:
    """Cap node weights just enough that no ``trim`` of them together hold over 45 % (`MOST_SHARE`) of the total.

    The cap is at least the median, so a few tiny values cannot pull the others down. ``exempt`` values count in the sum
    uncapped.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.vectors import capped
    >>> capped(np.array([100.0, 4.0, 4.0, 3.0]), 1, np.zeros(4, bool)).round(2)
    array([9., 4., 4., 3.])
    """
    ordered = np.append(0.0, np.sort(values[~exempt]))
    places, sums = np.arange(ordered.size), np.cumsum(ordered)
    # With each value as the cap: the sum of all, and that without the trim largest. Between the values both are linear.
    total, rest = (
        sums[np.minimum(places, n)] + np.maximum(n - places, 0) * ordered for n in np.maximum(0, places[-1] - [0, trim])
    )
    excess = total - rest - MOST_SHARE * (total + values[exempt].sum())
    last = np.flatnonzero(excess <= 0)[-1]
    cap = float(np.interp(0, excess[last : last + 2], ordered[last : last + 2]))
    cap = max(cap, np.sort(values)[(values.size - 1) // 2])
    return np.where(exempt, values, np.minimum(values, cap))


def weight_budget(fraction: float, sizes: Iterable[float]) -> float:
    """Return the share of the total weight that filters may drop, if ``fraction`` of the nodes may be Byzantine.

    That is ``fraction``, raised to cover the largest nodes if the data set ``sizes`` are nearly equal. Without that, among five
    nodes, one example above the mean would make a node too heavy for any filter to drop.
    """
    positive = [size for size in sizes if size]
    excess = max(positive) * len(positive) / sum(positive) if positive else 1.0
    return fraction * excess if excess <= _NEARLY_EVEN and fraction * excess < 0.5 else fraction


def counted_shares(rows: _Floats) -> _Floats:
    """Return the fraction kept of each of m inputs (0 if dropped, 1 if whole), from filter coefficients ``rows`` (k, m)."""
    sums = rows.sum(axis=0)
    return np.asarray(sums * (np.count_nonzero(sums) / max(1, len(rows))))


def relative_sizes(sizes: _Floats, among: npt.NDArray[np.bool_] | None = None) -> _Floats:
    """Return positive sizes, shape (m,), as multiples of the lower median of all, or of those in the mask ``among``."""
    median = np.quantile(sizes if among is None else sizes[among], 0.5, method="lower")
    with np.errstate(over="ignore"):
        return np.asarray(np.clip(sizes / median, 1 / _WIDEST, _WIDEST))


def explained_lengths(norms: _Floats, sizes: _Floats) -> _Floats:
    """Return each update's expected norm given its node's data set size, relative to a median-sized node; shape (m,).

    Norms are assumed proportional to size^p. p is near 1 for local epochs of aligned steps, 1/2 for noisy steps, and 0 if all
    nodes take the same number of steps. It changes during a run, so each round fits the p in [0, 1] that makes norm / size^p
    most alike across nodes. The fit uses the bounded Welsch loss on logs, so an outlier cannot pull it, however large its node.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.vectors import explained_lengths
    >>> explained_lengths(np.array([1.0, 1.0, 90.0, 1.0, 5.0]), np.array([100.0, 100, 100, 100, 2500])).round(2)
    array([1., 1., 1., 1., 5.])
    """
    relative = relative_sizes(sizes)
    moving = norms > 0
    if not moving.any():
        return np.ones_like(norms)
    lengths = np.log(norms[moving]) - np.outer(_EXPONENTS, np.log(relative[moving]))  # (exponents, nodes)
    residuals = (lengths - np.median(lengths, axis=1, keepdims=True)) / _HONEST_SPREAD
    return np.asarray(relative ** _EXPONENTS[np.exp(-np.square(residuals)).sum(axis=1).argmax()])


Matrix = npt.NDArray[np.float64]

_T = TypeVar("_T")

_SAMPLE = 48
"""How many of a large round's vectors stand for all in the statistics of pairs."""


class Implicit(NamedTuple):
    """The parts of a Gram matrix G that can be computed in time linear in the number of vectors."""

    cross: Callable[[Matrix], Matrix]  # from weights w to (G - diag G) w
    block: Callable[[list[int]], Matrix]  # from a few indices to their rows and columns of G
    lots: Matrix  # a secret random number for each vector; those with the lowest are the sample


@dataclass(frozen=True)
class Root:
    """The server's root update, computed on clean data, given by its norm and its inner products with m vectors.

    Attributes
    ----------
    norm : float
        Its l2 norm.
    products : numpy.ndarray, shape (m,), float64
        Its inner products with the vectors.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Root
    >>> x, own = np.array([[1.0, 0.0], [-2.0, 0.0]]), np.array([3.0, 4.0])
    >>> Root(float(np.linalg.norm(own)), x @ own)
    Root(norm=5.0, products=array([ 3., -6.]))
    """

    norm: float
    products: Matrix


@dataclass(frozen=True)
class Beside:
    """Side information for filters, beyond inner products; each item is computed lazily, when a filter needs it.

    Attributes
    ----------
    signs : callable or None
        Returns the shares of the coordinates that are negative, zero and positive, shape (m, 3), float64.
    history : callable or None
        Returns the Gram matrix of the moving averages of each node's updates, shape (m, m), float64.
    root : callable or None
        Returns the norm of the server's own update on clean data, and its inner products with the vectors.
    losses : callable or None
        Takes k combinations of the vectors, (k, m); returns the loss on the server's clean data after applying each, (k,).
    weights : Weights or None
        None where all vectors weigh the same and none is trusted.
    dimension : float
        The number of coordinates in a vector; infinite if unknown.
    array_norms : callable or None
        Returns the l2 norm of each array of each vector, shape (m, arrays), float64.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, Vectors
    >>> x = np.array([[1.0, -1.0], [0.0, 2.0]])
    >>> beside = Beside(signs=lambda: np.array([[0.5, 0.0, 0.5], [0.0, 0.5, 0.5]]))
    >>> Vectors.of_gram(x @ x.T, beside).signs[1]
    array([0. , 0.5, 0.5])
    """

    signs: Callable[[], Matrix] | None = None
    history: Callable[[], Matrix] | None = None
    root: Callable[[], Root] | None = None
    losses: Callable[[Matrix], Matrix] | None = None
    weights: Weights | None = None
    dimension: float = math.inf
    array_norms: Callable[[], Matrix] | None = None


class Vectors:
    """A filter's view of m updates: their norms and a lazily computed Gram matrix, but not their coordinates.

    Parameters
    ----------
    norms : numpy.ndarray, shape (m,), float64
        l2 norms, finite.
    gram : callable
        Returns the inner products, shape (m, m), float64, symmetric; called once, and only if a filter asks.
    beside : Beside, optional
        Side information on the vectors.
    implicit : Implicit, optional
        Lets `cross_products` and `sample` work without the Gram matrix.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Vectors
    >>> x = np.array([[3.0, 4.0], [0.0, 1.0]])
    >>> vectors = Vectors.of_gram(x @ x.T)
    >>> vectors.norms, vectors.squared_distances[0, 1]
    (array([5., 1.]), np.float64(18.0))
    """

    def __init__(
        self, norms: Matrix, gram: Callable[[], Matrix], beside: Beside | None = None, implicit: Implicit | None = None
    ) -> None:
        self.norms = norms
        self._gram, self._implicit = gram, implicit
        self._beside = beside or Beside()
        self.dimension = self._beside.dimension

    @classmethod
    def of_gram(cls, gram: Matrix, beside: Beside | None = None) -> Vectors:
        """Create `Vectors` from a precomputed Gram matrix, shape (m, m)."""
        return cls(np.sqrt(np.maximum(np.diag(gram), 0.0)), lambda: gram, beside)

    @classmethod
    def of_rows(cls, rows: Matrix, root: Matrix | None = None, gram: Matrix | None = None) -> Vectors:
        """Create `Vectors` from the rows of a dense matrix, including the side information that filters may need.

        Parameters
        ----------
        rows : numpy.ndarray, shape (m, d)
            The vectors. They also stand in for the moving averages of their nodes' updates.
        root : numpy.ndarray, shape (d,), optional
            The server's own update on clean data. The loss of a combination is half its squared distance to this.
        gram : numpy.ndarray, shape (m, m), optional
            Replaces ``rows @ rows.T``, for example to control its rounding.
        """
        products = rows @ rows.T if gram is None else gram
        beside = Beside(signs=lambda: signs_of(rows), history=lambda: products)
        plain = cls.of_gram(products)
        beside = replace(beside, array_norms=lambda: plain.norms[:, None])
        if root is not None:
            root_view = Root(float(np.linalg.norm(root)), rows @ root)
            losses = functools.partial(_distance_losses, rows, root)
            beside = replace(beside, root=lambda: root_view, losses=losses)
        return cls.of_gram(products, beside)

    def __len__(self) -> int:
        return self.norms.size

    @functools.cached_property
    def gram(self) -> Matrix:
        """The Gram matrix of inner products, shape (m, m), computed on first access."""
        return self._gram()

    @property
    def has_gram(self) -> bool:
        """Whether the inner products have been computed."""
        return "gram" in vars(self)

    @property
    def has_products(self) -> bool:
        """Whether `cross_products` and `sample` need no new Gram matrix of all vectors."""
        return self.has_gram or self._implicit is not None

    @property
    def squares(self) -> Matrix:
        """The diagonal of the Gram matrix, shape (m,). With a sketch, it only estimates the squared norms."""
        return np.square(self.norms) if self._implicit else self.gram.diagonal()

    def cross_products(self, weights: Matrix) -> Matrix:
        """Return each vector's inner product with the weighted sum of the others, shape (m,); in linear time if m is large."""
        if self._implicit:
            return self._implicit.cross(weights)
        return np.asarray(((self.gram - np.diag(self.squares)) * weights).sum(axis=1))

    def sample(self) -> Vectors:
        """Return a secret sample of the vectors of a large round, and all those of a small one."""
        if self._implicit is None or self.has_gram:
            return self
        return Vectors.of_gram(self._implicit.block(np.sort(self._implicit.lots.argsort()[:_SAMPLE]).tolist()))

    @functools.cached_property
    def cosines(self) -> Matrix:
        """The symmetric matrix of pairwise cosines, shape (m, m); a zero vector has cosine 0, even with itself."""
        lengths = np.where(self.norms > 0, self.norms, 1.0)
        cosines = self.gram / lengths[:, None] / lengths
        return np.asarray((cosines + cosines.T) / 2)

    @functools.cached_property
    def squared_distances(self) -> Matrix:
        """||x_i - x_j||^2 = G_ii + G_jj - 2 G_ij, shape (m, m), never below zero."""
        squares = np.diag(self.gram)
        distances = np.maximum(squares[:, None] + squares[None, :] - 2 * self.gram, 0.0)
        np.fill_diagonal(distances, 0.0)
        return distances

    @functools.cached_property
    def signs(self) -> Matrix:
        """The fractions of negative, zero and positive coordinates in each vector, shape (m, 3).

        Raises `ConfigurationError` if they are unknown: after a filter has mixed vectors, or if only a Gram matrix was given.
        """
        return _known(self._beside.signs, "signs")()

    @functools.cached_property
    def history(self) -> Matrix:
        """The Gram matrix of the exponential moving averages of each node's updates, shape (m, m)."""
        return _known(self._beside.history, "history")()

    @functools.cached_property
    def array_norms(self) -> Matrix:
        """The l2 norm of each model array within each vector, shape (m, arrays)."""
        return _known(self._beside.array_norms, "array_norms")()

    @functools.cached_property
    def root(self) -> Root:
        """The norm of the server's root update, computed on clean data, and its inner products with the vectors."""
        return _known(self._beside.root, "root")()

    @functools.cached_property
    def losses(self) -> Matrix:
        """The loss on the server's clean sample after subtracting each vector from the model, shape (m,)."""
        losses_of = self._beside.losses
        return _known(losses_of and (lambda: losses_of(np.eye(len(self)))), "losses")()

    @property
    def weights(self) -> Weights | None:
        """The vectors' aggregation weights; None if they are equal, or after a filter has averaged vectors together."""
        return self._beside.weights

    def honest_norm(self, trim: int) -> float:
        """Return the (trim + 1)-th largest norm, which is at most the largest honest one if at most ``trim`` are Byzantine.

        If the Byzantine nodes are limited by total weight instead (`Weights`), ``trim`` is ignored. The longest vectors are
        skipped while their weights fit that limit, and the next norm is returned.
        """
        suspects = self.weights.longest_suspects(self.norms) if self.weights and not self.weights.by_count else trim
        return float(np.sort(self.norms)[len(self) - suspects - 1])

    def scaled(self, factors: Matrix) -> Vectors:
        """Return the vectors multiplied by positive ``factors``, shape (m,), without computing the Gram matrix."""
        return self._taken(np.arange(len(self)), factors)

    def subset(self, kept: npt.NDArray[np.intp]) -> Vectors:
        """Return the vectors at the indices ``kept``, without computing the Gram matrix."""
        return self._taken(kept, np.ones(kept.size))

    def _taken(self, picked: npt.NDArray[np.intp], scales: Matrix) -> Vectors:
        implicit = (whole := self._implicit) and Implicit(
            lambda weights: whole.cross(np.bincount(picked, weights * scales, len(self)).astype(float))[picked] * scales,
            lambda few: whole.block(picked[few].tolist()) * np.outer(scales[few], scales[few]),
            whole.lots[picked],
        )
        beside, norms = self._picked(picked, scales), self.norms[picked] * scales
        return Vectors(norms, lambda: self.gram[np.ix_(picked, picked)] * np.outer(scales, scales), beside, implicit)

    def combined(self, coefficients: Matrix) -> Vectors:
        """Return k linear combinations of the vectors, coefficients of shape (k, m): their Gram matrix is C G C^T."""
        if (scaled := scaled_vectors(coefficients)) is not None:
            picked, scales = scaled
            gram = self.gram[np.ix_(picked, picked)] * scales[:, None] * scales  # the product, without its zeros
            beside = self._picked(picked, scales)
        else:
            gram, beside = coefficients @ self.gram @ coefficients.T, self._mixed(coefficients)
        # Two products round differently; the mean with the transpose is symmetric, as promised.
        return Vectors.of_gram((gram + gram.T) / 2, beside)

    def _picked(self, picked: npt.NDArray[np.intp], scales: Matrix) -> Beside:
        """Return the side information that filters read (`Beside`) for the vectors ``picked``, multiplied by ``scales``.

        The scales affect only the per-layer norms, the losses, and the inner products with the server's own update.
        """
        side = self._beside
        return Beside(
            signs=side.signs and (lambda: self.signs[picked]),
            history=side.history and (lambda: self.history[np.ix_(picked, picked)]),
            root=side.root and (lambda: replace(self.root, products=self.root.products[picked] * scales)),
            losses=side.losses and _composed(side.losses, np.eye(len(self))[picked] * scales[:, None]),
            weights=side.weights and side.weights.subset(picked),
            dimension=self.dimension,
            array_norms=side.array_norms and (lambda: self.array_norms[picked] * scales[:, None]),
        )

    def _mixed(self, coefficients: Matrix) -> Beside:
        """Return the side information that filters read (`Beside`) for k linear combinations, ``coefficients`` (k, m).

        Of the per-vector items, only moving averages of updates, losses, and products with the server's own update carry over.
        """
        side = self._beside
        return Beside(
            history=side.history and (lambda: coefficients @ self.history @ coefficients.T),
            root=side.root and (lambda: replace(self.root, products=coefficients @ self.root.products)),
            losses=_composed(side.losses, coefficients),
            dimension=self.dimension,
        )


def scaled_vectors(coefficients: Matrix) -> tuple[npt.NDArray[np.intp], Matrix] | None:
    """Return (column indices, values) if each row of ``coefficients`` just scales one vector by a factor >= 0; else None."""
    if bool((np.count_nonzero(coefficients, axis=1) > 1).any()) or bool((coefficients < 0).any()):
        return None
    picked = np.asarray(coefficients.argmax(axis=1))
    return picked, coefficients[np.arange(picked.size), picked]


def signs_of(rows: Matrix) -> Matrix:
    """Return the fractions of negative, zero and positive entries in each row, shape (m, 3)."""
    return np.stack([(rows < 0).mean(axis=1), (rows == 0).mean(axis=1), (rows > 0).mean(axis=1)], axis=1)


def _distance_losses(rows: Matrix, root: Matrix, mixing: Matrix) -> Matrix:
    return np.asarray(np.square(mixing @ rows - root).sum(axis=1) / 2)


def _composed(losses: Callable[[Matrix], Matrix] | None, coefficients: Matrix) -> Callable[[Matrix], Matrix] | None:
    """Return ``c -> losses(c @ coefficients)``, the loss function for vectors after mixing; None if ``losses`` is None."""
    return losses and (lambda mixing: losses(mixing @ coefficients))


def _known(known: Callable[[], _T] | None, what: str) -> Callable[[], _T]:
    if known is None:
        raise ConfigurationError(f"{what} must be known where a filter looks at them, got vectors without")
    return known


ROUNDINGS = 16
"""The assumed rounding error of an inner product, in units in the last place; it depends on the summation order.

Errors of this size move an eigenvalue of an m x m Gram matrix by at most m times as much.
"""


def centred(gram: Matrix, shares: Matrix | None = None) -> Matrix:
    """Centre a Gram matrix G, shape (k, k), on a weighted mean: return (I - 1 w^T) G (I - w 1^T), symmetric if G is.

    w is ``shares``, which sum to 1. With the default, 1/k each, the non-zero eigenvalues are those of the scatter matrix.
    """
    means = gram.mean(axis=0) if shares is None else gram @ shares  # <x_i, mean>, shape (k,)
    square = means.mean() if shares is None else shares @ means
    return np.asarray(gram - (means[None, :] + means[:, None]) + square)


def is_rounding(value: float, gram: Matrix) -> bool:
    """Whether ``value``, an eigenvalue of the centred ``gram``, is so small that it may be only rounding error."""
    return value <= ROUNDINGS * float(np.finfo(np.float64).eps) * len(gram) * float(np.abs(gram).max())


_COSINE = 1e-6
"""The largest cosine between the synthetic unit vectors (`specimen`) on which a filter chain is dry-run.

It is far above rounding error, but too small for a spectral filter to drop any of them.
"""


def specimen(m: int) -> Vectors:
    """Return m synthetic, nearly orthogonal unit vectors with all side information, for a dry run of a filter chain.

    The server's own update points along their sum. Their cosines differ, so that `Flame` keeps only the smallest majority.

    Examples
    --------
    >>> from flwr_robustcomp.filters import FLTrust, chain
    >>> from flwr_robustcomp.filters.vectors import specimen
    >>> chain([FLTrust()], specimen(4))
    array([0.25, 0.25, 0.25, 0.25])
    """
    places = np.arange(m) / max(m, 1) * _COSINE**0.5
    gram = functools.cache(lambda: np.maximum(np.outer(places, places), np.eye(m)))
    root = Root(1.0, np.full(m, m**-0.5))
    signs = np.tile([0.0, 1 - 1 / m, 1 / m], (m, 1))
    beside = Beside(lambda: signs, gram, lambda: root, lambda mixing: -mixing.sum(axis=1))
    return Vectors(np.ones(m), gram, replace(beside, array_norms=lambda: np.ones((m, 1))))


# -- coefficients that only drop vectors ---------------------------------------------------------------------------------------


class Selection(NDArrayOperatorsMixin):
    """The rows ``kept`` of the m x m identity, which stands for the coefficients of a round without filters.

    Its memory is linear in the number of vectors. Column sums come from the indices, and any other use builds the matrix.
    """

    ndim = 2

    def __init__(self, kept: npt.NDArray[np.intp], m: int) -> None:
        self.kept, self.shape = kept, (kept.size, m)

    def sum(self, axis: int | None = None, **options: Any) -> Any:
        """Sum like an array."""
        if axis != 0 or options:
            return np.asarray(self).sum(axis, **options)
        return np.bincount(self.kept, minlength=self.shape[1]).astype(float)

    def mean(self, axis: int | None = None, **options: Any) -> Any:
        """Average like an array."""
        return self.sum(0) / len(self) if axis == 0 and not options else np.asarray(self).mean(axis, **options)

    def __array__(self, dtype: npt.DTypeLike | None = None, copy: bool | None = None) -> npt.NDArray[np.float64]:
        rows = np.zeros(self.shape, dtype)
        rows[np.arange(self.kept.size), self.kept] = 1
        return rows

    def __len__(self) -> int:
        return self.kept.size

    def __getitem__(self, key: Any) -> Any:
        return np.asarray(self)[key]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # NumPy and pickle look for protocols
            raise AttributeError(name)
        return getattr(np.asarray(self), name)


def selection(kept: npt.NDArray[np.intp], m: int) -> npt.NDArray[np.float64]:
    """Return a `Selection`, typed as the matrix that it stands for."""
    return cast("npt.NDArray[np.float64]", Selection(kept, m))  # type: ignore[abstract]  # ufuncs use __array__
