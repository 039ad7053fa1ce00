"""The `Filter` interface, which maps the inner products of m vectors to linear combinations of them, and chains of filters.

A chain applies filters in sequence. Its norm bound follows from theirs.
"""

from __future__ import annotations

import itertools
import math
import operator
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters.vectors import Matrix, Vectors, counted_shares, scaled_vectors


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

        Coefficients are non-negative float64, and each row sums to at most 1 unless `lengthens` is set. `norm_bound_of` relies
        on that.
        """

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
    rows = np.zeros((kept.size, m))
    rows[np.arange(kept.size), kept] = 1
    return rows


def shortening(lengths: Matrix, radius: float | Matrix) -> Matrix:
    """Return the clipping factor min(1, radius / length) for each length, without dividing by zero or overflowing."""
    return np.divide(radius, lengths, out=np.ones_like(lengths), where=lengths > radius)


# -- chains --------------------------------------------------------------------------------------------------------------------


def chain(filters: Sequence[Filter], vectors: Vectors) -> Matrix:
    """Apply filters in sequence and average the outputs; return each input's coefficient, shape (m,), zero if dropped."""
    return np.asarray(chain_rows(filters, vectors).mean(axis=0))


def chain_rows(filters: Sequence[Filter], vectors: Vectors) -> Matrix:
    """Apply filters in sequence to m vectors, and return the coefficients of the k final outputs, shape (k, m).

    A fractional ``trim`` (the share that may be Byzantine) always refers to the original m. Raises `ConfigurationError` if a
    filter receives too few vectors.
    """
    return walk(filters, vectors, [False] * len(filters)).rows


@dataclass(frozen=True)
class Walk:
    """The result of a chain of filters on m vectors.

    Attributes
    ----------
    rows, filters
        The output coefficients, shape (k, m), and the filters with the trims that they used.
    reduced_by : dict of int to str
        Maps a vector's index to the name of the last filter that dropped or down-weighted it.
    needs : dict of int to str
        Maps the index of each filter that received too few vectors to a message that says how many it needs.
    """

    rows: Matrix
    filters: list[Filter]
    reduced_by: dict[int, str]
    needs: dict[int, str] = field(default_factory=dict)


def walk(filters: Sequence[Filter], vectors: Vectors, yielding: Sequence[bool]) -> Walk:
    """Apply filters in sequence; return the output coefficients, and which filter dropped or down-weighted each vector.

    A filter given too few vectors raises, unless its flag in ``yielding`` is set: then it assumes fewer Byzantine ones.
    """
    m = len(vectors)
    total: Matrix | None = None
    relief: Matrix | None = None
    spent, counted = 0, np.ones(m)
    applied: list[Filter] = []
    reduced_by: dict[int, str] = {}
    needs: dict[int, str] = {}
    for stage, yields in zip(filters, yielding, strict=True):
        taken = spent if stage.shares else 0
        trim, left = max(0, trim_of(stage.trim, m) - taken), len(vectors)
        if left < stage.least(trim):
            needs[len(applied)] = f"{stage.name!r} with trim {trim} needs at least {stage.least(trim)} updates, got {left}"
            if not yields:
                raise ConfigurationError(needs[len(applied)])
            trim = next((t for t in range(trim, 0, -1) if stage.least(t) <= left), 0)
            stage = replaced(stage, trim=trim and trim + taken)
        applied.append(stage)
        step = stage.combine(vectors, trim) if stage.least(trim) <= left else np.eye(left)
        if np.ndim(step) != 2 or np.shape(step)[1] != left:
            raise ConfigurationError(
                f"filter {stage.name!r} must return coefficients of shape (k, {left}), got {np.shape(step)}"
            )
        spent += left - len(step) if stage.spends else 0
        scaled = scaled_vectors(step)
        if total is None:
            total = step
        else:
            total = step @ total if scaled is None else total[scaled[0]] * scaled[1][:, None]
        before, counted = counted, counted_shares(total)
        reduced_by |= dict.fromkeys(np.flatnonzero(counted < before * (1 - 1e-9)).tolist(), stage.name)
        # A pure selection leaves the vectors unchanged, so it needs no new Gram matrix.
        picked = scaled[0] if scaled is not None and bool((scaled[1] == 1.0).all()) else None
        relief = stage.relief(vectors, trim) if relief is None or picked is None else relief[picked]
        if len(applied) < len(filters):
            vectors = vectors.combined(step) if picked is None else vectors.subset(picked)
    if total is None:
        return Walk(np.eye(m), applied, reduced_by)
    return Walk(total if relief is None else total * relief[:, None], applied, reduced_by, needs)


def fitted(filters: Sequence[Filter], m: int, shares: Sequence[bool] | None = None) -> list[Filter]:
    """Return the filters with each ``trim`` (expected Byzantine vectors) as a count, lowered if m inputs are too few for it.

    Parameters
    ----------
    shares : sequence of bool, optional
        Which trims may be lowered. By default only fractions may, because an integer is an explicit number of attackers.

    Examples
    --------
    >>> from flwr_robustcomp.filters import NormClipping, Spectral
    >>> from flwr_robustcomp.filters.base import fitted
    >>> [[step.trim for step in fitted([NormClipping(0.2), Spectral(0.2)], m)] for m in (4, 5, 6, 7, 10)]
    [[1, 1], [1, 1], [2, 1], [2, 2], [2, 2]]
    """
    result, left, spent = [], m, 0
    for i, stage in enumerate(filters):
        trim, room = (
            trim_of(stage.trim, m),
            left + spent if stage.shares else left,
        )  # earlier drops reduce the trim and the inputs equally
        if isinstance(stage.trim, float) if shares is None else shares[i]:
            trim = next((t for t in range(trim, 0, -1) if stage.least(t) <= room), 0)
        result.append(replaced(stage, trim=trim))
        kept = stage.left(left, max(0, trim - spent) if stage.shares else trim)
        spent += left - kept if stage.spends else 0
        left = kept
    return result


def own_budgets(filters: Sequence[Filter]) -> list[Filter]:
    """Return the chain's filters that keep their full ``trim`` (expected Byzantine vectors), whatever earlier filters drop."""
    spending = itertools.accumulate((stage.spends for stage in filters), operator.or_, initial=False)
    return [stage for stage, shared in zip(filters, spending, strict=False) if not (stage.shares and shared)]


def norm_bound_of(filters: Sequence[Filter], m: int) -> float:
    """Return C such that the mean output of these filters, run in sequence, has norm at most C times the largest honest norm.

    The number of Byzantine vectors among the m inputs must not exceed the smallest ``trim`` of the filters. C is infinite for
    an empty chain, or if the last filter has no bound and no earlier one bounds individual vectors.

    Notes
    -----
    A filter never increases the number of Byzantine vectors, and scales the bound on honest norms by at most
    `Filter.honest_gain`. Its coefficient rows sum to at most 1 unless it sets `Filter.lengthens`. So a bound on each vector's
    norm still holds after later filters. The last filter's bound on the mean is scaled by the earlier gains. It is void if an
    earlier filter's drops lower its ``trim``, because those drops may have been honest. If clipping is partly undone at the end
    (`Filter.relief`), the bounds of later filters grow by that factor.

    Examples
    --------
    >>> from flwr_robustcomp.filters import Length, NearestNeighborMixing, Norm, Spectral
    >>> from flwr_robustcomp.filters.base import norm_bound_of
    >>> norm_bound_of([Norm(4), Spectral(4)], 20), norm_bound_of([NearestNeighborMixing(4)], 20)
    (1.0, inf)
    >>> round(norm_bound_of([Spectral(4)], 20), 2), norm_bound_of([Length(4), NearestNeighborMixing(4)], 20)
    (3.43, 100.0)
    """
    bounds = bounds_of(filters, m)
    return min(bounds.longest, bounds.mean)


@dataclass(frozen=True)
class Bounds:
    """The guarantees of a filter chain; norms are multiples of the largest honest norm. See `norm_bound_of`.

    Attributes
    ----------
    longest : float
        The bound on the norm of each output.
    mean : float
        The last filter's bound on the norm of the mean output.
    gain : float
        The largest factor by which the chain can increase the largest honest norm, for example by mixing vectors.
    count, most : int
        The minimum and maximum number of outputs.

    Examples
    --------
    >>> from flwr_robustcomp.filters import NormClipping, Spectral
    >>> from flwr_robustcomp.filters.base import bounds_of
    >>> bounds = bounds_of([NormClipping(4), Spectral(4)], 20)
    >>> bounds.longest, bounds.gain, bounds.count, bounds.most
    (1.0, 1.0, 16, 20)
    """

    longest: float
    mean: float
    gain: float
    count: int
    most: int


def bounds_of(filters: Sequence[Filter], m: int, *, yielding: bool = False) -> Bounds:
    """Return the norm bounds and output counts that a filter chain guarantees for m vectors; see `norm_bound_of`.

    ``yielding`` matters if a filter may receive too few vectors for its ``trim`` (the number assumed Byzantine). If True, that
    filter is taken to run with a lower trim, and adds no bound. If False, such rounds are ignored, because the chain raises.
    """
    bound, gain, outcome, count, spent, relief = math.inf, 1.0, math.inf, m, 0, 1.0
    for stage in filters:
        trim = trim_of(stage.trim, m)
        if yielding and count < stage.least(trim):
            bound, gain, outcome, count = math.inf if stage.lengthens else bound, math.inf, math.inf, stage.left(count, trim)
            continue
        count = max(count, stage.least(trim))  # with fewer left, `chain` refuses
        bound = min(math.inf if stage.lengthens else bound, relief * gain * stage.longest(count, trim))
        stage_bound = math.inf if stage.shares and spent else relief * stage.norm_bound(count, trim)
        # With trim 0, the output is a combination of honest vectors.
        outcome = gain * (1.0 if trim == 0 and not stage.lengthens else stage_bound)
        gain, kept = gain * stage.honest_gain, stage.left(count, max(0, trim - spent) if stage.shares else trim)
        count, spent = kept, spent + (count - kept if stage.spends else 0)
        relief *= stage.most_relief
    return Bounds(bound, outcome, gain, count, m)
