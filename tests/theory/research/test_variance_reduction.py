"""Byz-DASHA-PAGE: what its bound says beside that of Byz-EF21, and at its ends. Its search is in test_claims."""

from __future__ import annotations

import math
from typing import Any

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import ByzDashaPage, ByzDM21

COMMON: dict[str, Any] = {"gap": 2.0, "smoothness": 1.0, "mean_smoothness": 1.5, "rounds": 1000, "robustness": 0.1}


def test_without_noise_and_compression_it_is_gradient_descent() -> None:
    dasha = ByzDashaPage(**COMMON, omega=0.0, dissimilarity=2.0)
    plain = ByzDM21(**COMMON, delta=1.0, dissimilarity=2.0)
    assert dasha.largest_step == plain.largest_step == 1.0
    assert dasha.bound(0.5) == pytest.approx(plain.bound(0.5))


@pytest.mark.parametrize("omega", [1.0, 9.0, 100.0])
def test_unbiased_compressors_allow_longer_steps_where_there_are_many_nodes(omega: float) -> None:
    contracting = ByzDM21(**COMMON, delta=1 / (1 + omega), beta=0.0)
    one, many = (ByzDashaPage(**COMMON, omega=omega, honest=honest) for honest in (1, 100))
    assert one.largest_step == pytest.approx(contracting.largest_step, rel=0.05)
    assert many.largest_step > 2 * contracting.largest_step


def test_noise_of_minibatches_leaves_no_floor() -> None:
    page = ByzDashaPage(
        **{**COMMON, "rounds": 10**12},
        omega=9.0,
        honest=20,
        probability=0.05,
        batch_smoothness=3.0,
        dissimilarity=2.0,
        start=5.0,
    )
    assert page.bound(page.largest_step / 100) == pytest.approx(page.floor, rel=0.01)
    assert page.floor == pytest.approx(0.04)
    assert page.bound(math.nextafter(page.largest_step, 0)) > page.bound(page.largest_step / 2)


@pytest.mark.parametrize(("name", "value"), [("omega", -1.0), ("omega", math.inf), ("probability", 0.0), ("honest", 0)])
def test_what_is_out_of_range_is_refused(name: str, value: float) -> None:
    with pytest.raises(ConfigurationError, match=name):
        ByzDashaPage(**{**COMMON, "omega": 1.0, name: value})
