"""Contract checks for filters, the defences that weight or drop updates before averaging."""

from __future__ import annotations

import math
from collections.abc import Collection

import numpy as np
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import Filter, Matrix, Vectors, chain
from flwr_robustcomp.filters.base import norm_bound_of, trim_of
from flwr_robustcomp.testing.promise import Promise, hold, hold_all, promise, rng

_more = st.integers(0, 20)
"""Hypothesis strategy for the number of extra test vectors, beyond the minimum count that a filter needs."""
_d = st.integers(1, 40)
_seeds = st.integers(0, 100)
_exponents = st.integers(-30, 60)


def _rows(filter_: Filter, more: int, d: int, seed: int) -> Matrix:
    """Return a Gaussian test matrix with d columns and max(9, the filter's minimum number of vectors) + ``more`` rows."""
    trim = filter_.trim if isinstance(filter_.trim, int) else 1
    return rng(seed).standard_normal((max(9, filter_.least(trim)) + more, d))


def _shares(filter_: Filter, rows: Matrix) -> Matrix:
    """Return the weight that the filter gives each row. The rows' mean serves as the trusted update, if the filter uses one."""
    return chain([filter_], Vectors.of_rows(rows, root=rows.mean(axis=0)))


@promise("weights are finite, none is negative, and they add up to 1 at most", more=_more, d=_d, seed=_seeds)
def _weights(filter_: Filter, more: int, d: int, seed: int) -> None:
    rows = _rows(filter_, more, d, seed)
    weights = _shares(filter_, rows)
    hold(weights.shape == (len(rows),), f"there are {weights.shape} weights for {len(rows)} vectors")
    hold(bool(np.isfinite(weights).all() and (weights >= -1e-12).all()), f"the weights are {weights}")
    hold(filter_.lengthens or weights.sum() <= 1 + 1e-9, f"their sum is {weights.sum():.6g}")


@promise("the order of the nodes does not matter", more=_more, seed=_seeds)
def _order(filter_: Filter, more: int, seed: int) -> None:
    rows = _rows(filter_, more, 50, seed)
    shuffled = rng(seed + 1).permutation(len(rows))
    first, second = _shares(filter_, rows)[shuffled], _shares(filter_, rows[shuffled])
    worst = int(np.abs(first - second).argmax())
    in_words = f"a vector of weight {first[worst]:.3g} has weight {second[worst]:.3g} in another order"
    hold(np.allclose(first, second, atol=1e-9), f"{in_words}: perhaps its place decides where two vectors are alike")


@promise("the unit of the vectors does not matter", exponent=st.sampled_from([-150, -3, 100]), seed=_seeds)
def _units(filter_: Filter, exponent: int, seed: int) -> None:
    rows = _rows(filter_, 11, 30, seed)
    first, second = _shares(filter_, rows), _shares(filter_, 10.0**exponent * rows)
    hold(np.allclose(first, second, atol=1e-9), f"weights change by up to {np.abs(first - second).max():.3g}")


@promise("vectors that are all equal are their own aggregate", seed=_seeds)
def _agreement(filter_: Filter, seed: int) -> None:
    rows = _rows(filter_, 11, 30, seed)
    rows[:] = rows[0]
    aggregate = _shares(filter_, rows) @ rows
    hold(
        np.allclose(aggregate, rows[0], rtol=1e-6),
        f"the aggregate is {np.linalg.norm(aggregate) / np.linalg.norm(rows[0]):.6g} times as long",
    )


@promise("zero vectors have finite weights", more=_more)
def _zeros(filter_: Filter, more: int) -> None:
    weights = _shares(filter_, np.zeros_like(_rows(filter_, more, 3, 0)))
    hold(bool(np.isfinite(weights).all()), f"the weights are {weights}")


@promise("too few vectors are refused, with the number that is needed", count=st.just(1))
def _least(filter_: Filter, count: int) -> None:
    trim = filter_.trim if isinstance(filter_.trim, int) else 1
    if filter_.least(trim) <= count:
        return
    try:
        _shares(filter_, np.ones((count, 3)))
    except ConfigurationError as error:
        hold(f"needs at least {filter_.least(trim)} updates" in str(error), f"it says {str(error)!r}")
    else:
        hold(False, f"{count} is enough, and least({trim}) is {filter_.least(trim)}")


@promise(
    "with at most trim Byzantine clients the aggregate is at most norm_bound times as long as the longest honest vector",
    more=_more,
    d=_d,
    seed=_seeds,
    lengths=st.lists(st.tuples(_exponents, st.booleans()), min_size=1, max_size=9),
)
def _norm_bound(filter_: Filter, more: int, d: int, seed: int, lengths: list[tuple[int, bool]]) -> None:
    rows = _rows(filter_, more, d, seed)
    m, attackers = len(rows), lengths[: trim_of(filter_.trim, len(rows))]
    promised = norm_bound_of([filter_], m)
    if math.isinf(promised) or filter_.trusts_root:
        return
    longest = float(np.linalg.norm(rows[len(attackers) :], axis=1).max())
    push = rng(seed + 1).standard_normal(d)
    for i, (exponent, along) in enumerate(attackers):
        rows[i] = (
            10.0 ** (exponent / 3) * longest * (push if along else -rows[-1]) / np.linalg.norm(push if along else rows[-1])
        )
    length = float(np.linalg.norm(_shares(filter_, rows) @ rows))
    hold(
        length <= promised * longest * (1 + 1e-9),
        f"it is {length / longest:.4g} times as long, and norm_bound says {promised:.4g}",
    )


FILTER_PROMISES: tuple[Promise[Filter], ...] = (_weights, _order, _units, _agreement, _zeros, _least, _norm_bound)
"""All contract checks for filters; the test suite applies them to every built-in filter."""


def check_filter(one: Filter, *, besides: Collection[str] = (), examples: int = 50) -> None:
    """Test a filter, with its configured ``trim``, against the contract of `Filter` on generated vectors.

    Tries ``examples`` sets of vectors for each of the `FILTER_PROMISES`, except those named in ``besides``. Skip "units" and
    "agreement" for a filter with an absolute radius, and "order" for one whose random choices depend on a vector's position. A
    failure raises `BrokenPromise` with the violated property, the observed behaviour and the smallest failing input.

    Examples
    --------
    >>> from flwr_robustcomp.filters import NormClipping, Spectral
    >>> from flwr_robustcomp.testing import check_filter
    >>> check_filter(Spectral(trim=2), examples=5)
    >>> check_filter(NormClipping(radius=1.0), besides=["units", "agreement"], examples=5)
    """
    hold_all(FILTER_PROMISES, one, besides, examples)
