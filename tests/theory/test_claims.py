"""Every bound of the theory against adversaries, in small; `make theory` plays thousands of cases."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.accuracy.remark_2 import METHODS, NODES, floor_of
from flwr_robustcomp import theory
from scripts.theory import CLAIMS, SLACK, UNBOUNDED, search
from tests.support.claims.adversarial import projected, share_of

Claim = Callable[[np.random.Generator], float]


@pytest.mark.slow
@pytest.mark.parametrize("claim", CLAIMS, ids=lambda claim: claim.__name__)
@settings(max_examples=15)
@given(seed=st.integers(0, 2**32 - 1))
def test_no_adversary_gets_more_than_is_promised(claim: Claim, seed: int) -> None:
    assert claim(np.random.default_rng(seed)) <= 1 + SLACK


def test_a_bound_that_is_too_small_is_found() -> None:
    def wrong(rng: np.random.Generator) -> float:
        return share_of(rng.random(), 0.9)

    found = search(wrong, range(50), seed=0)
    assert not found.stands and found.largest > 1
    assert wrong(np.random.default_rng([0, found.worst])) == found.largest


def test_every_public_function_claims_a_bound_or_says_why_it_has_none() -> None:
    searched = {name for names in CLAIMS.values() for name in names}
    derived = {name for names in UNBOUNDED for name in names.split(", ")}
    assert set(theory.__all__) - {"Adversary", "Form", "Theorem"} <= searched | derived
    assert not searched & derived


def test_projections_of_a_search_are_projections() -> None:
    rng = np.random.default_rng(0)
    z, shares = rng.standard_normal((20, 4)), rng.random(20)
    q = projected(z, shares, rng)
    energies = np.sum(q**2, axis=1)
    assert np.sum(z * q, axis=1) == pytest.approx(energies)
    assert energies == pytest.approx(shares * np.sum(z**2, axis=1))


@pytest.mark.parametrize("name", METHODS)
def test_many_rows_at_once_are_what_the_compressor_sends(name: str) -> None:
    method, x = METHODS[name], np.random.default_rng(0).standard_normal((200, 8))
    rows = method.quantise(x, np.random.default_rng(1))
    if method.compressor.randomized:  # other draws: the same kind of vector, and the same mean
        kept = rows != 0
        assert (kept.sum(axis=1) == 1).all() and rows[kept] == pytest.approx(8 * x[kept])
        return
    sent = [method.compressor.decompress(method.compressor.compress(torch.from_numpy(row))) for row in x]
    assert rows == pytest.approx(torch.stack(sent).numpy())


@pytest.mark.slow
def test_remark_2_is_false_for_a_biased_compressor_and_true_with_error_feedback() -> None:
    few, many = NODES[0], 20 * NODES[0]
    ratios = {name: floor_of(METHODS[name], few, 0) / floor_of(METHODS[name], many, 0) for name in METHODS}
    assert ratios["scaled sign"] < 2 and ratios["top-k, 1 of 8"] < 2
    for name in ("none", "random-k, 1 of 8, unbiased", "scaled sign, error feedback", "top-k, 1 of 8, error feedback"):
        assert ratios[name] > 5
