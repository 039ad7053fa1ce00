"""The contract of `Filter`, held by every member of the registry."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import (
    Bucketing,
    Filter,
    FLTrust,
    GeometricMedian,
    MultiKrum,
    NearestNeighborMixing,
    Norm,
    NormClipping,
    Vectors,
    chain,
)
from flwr_robustcomp.testing.filter import FILTER_PROMISES
from flwr_robustcomp.testing.promise import BrokenPromise, Promise
from tests.filters.samples import ALL, of, vectors
from tests.support.effort import effort, in_turn

every = pytest.mark.parametrize("rule", ALL, ids=repr)


def _left_out(rule: Filter) -> set[str]:
    """Return the promises that a filter cannot make."""
    if isinstance(rule, Bucketing):
        return {"order"}  # it draws lots by place
    if isinstance(rule, FLTrust):
        return {"zeros"}  # it trusts no direction then, and says so
    if getattr(rule, "radius", None) is not None:
        return {"units", "agreement"}  # a radius has the vectors' unit
    return set()


CASES = [(promise, rule) for promise in FILTER_PROMISES for rule in ALL]
EXEMPT = [(promise, rule) for promise, rule in CASES if promise.name in _left_out(rule)]


def _id(value) -> str:
    return value.name if isinstance(value, Promise) else repr(value)


@pytest.mark.slow
@pytest.mark.parametrize(("promise", "rule"), [case for case in CASES if case not in EXEMPT], ids=_id)
def test_every_filter_keeps_every_promise(promise: Promise[Filter], rule: Filter) -> None:
    promise.search(rule, effort(8, 40))


@pytest.mark.parametrize(("promise", "rule"), EXEMPT, ids=_id)
def test_a_filter_is_exempt_only_from_a_promise_that_it_breaks(promise: Promise[Filter], rule: Filter) -> None:
    with pytest.raises(BrokenPromise):
        promise.search(rule, 20)


@pytest.mark.parametrize(("rule", "trim"), in_turn(ALL, [-1, 0.5, 1.5, True, "many"]), ids=str)
def test_bad_trims_are_refused(rule: Filter, trim: Any) -> None:
    with pytest.raises(ConfigurationError, match="trim must be a count"):
        type(rule)(trim=trim)


def test_filters_chain_by_what_they_leave() -> None:
    x = vectors(20, 40)
    x[3] *= 30
    x[7:9] += 5
    kept = np.setdiff1d(np.arange(20), [3])
    assert np.allclose(chain([Norm(1), GeometricMedian()], of(x))[kept], chain([GeometricMedian()], of(x[kept])))
    assert chain([Norm(1), GeometricMedian()], of(x))[3] == 0
    mixed = np.stack([row @ x for row in NearestNeighborMixing().combine(of(x), 3)])
    assert np.allclose(
        chain([NearestNeighborMixing(3), MultiKrum(3)], of(x)) @ x, chain([MultiKrum(3)], of(mixed)) @ mixed, atol=1e-9
    )


def test_a_chain_that_leaves_too_few_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="'multi-krum' with trim 4 needs at least 11 updates, got 8"):
        chain([Norm(4), MultiKrum(4)], of(vectors(12, 5)))


def test_no_filter_is_the_mean() -> None:
    assert chain([], of(vectors(5, 3))).tolist() == [0.2] * 5


def test_a_filter_of_norms_asks_for_no_inner_products() -> None:
    def never() -> np.ndarray:
        raise AssertionError("asked for the Gram matrix")

    weights = chain([Norm(1), NormClipping(1)], Vectors(np.array([3.0, 1.0, 2.0, 9.0, 1.5]), never))
    assert weights[3] == 0
