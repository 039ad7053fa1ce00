"""The contract of `Compressor`, held by every configuration of every registered compressor."""

from __future__ import annotations

import pytest

from flwr_robustcomp.compressors import QSGD, Compressor, L1Sign, RandomK, RotatedQuantizer, Sign, TopK
from flwr_robustcomp.testing.compressor import COMPRESSOR_PROMISES
from tests.compressors.samples import ALL
from tests.support.effort import effort
from tests.support.parts.compressors import SAMPLES

PROMISES = {one.name: one for one in COMPRESSOR_PROMISES}
KEPT = [(name, q) for name in sorted(PROMISES.keys() - {"unbiased"}) for q in ALL if PROMISES[name].concerns(q)]


@pytest.mark.slow
@pytest.mark.parametrize(("promise", "compressor"), [(name, q) for name, q in KEPT if q is SAMPLES[q.name][0]], ids=str)
def test_every_compressor_keeps_every_promise(promise: str, compressor: Compressor) -> None:
    PROMISES[promise].search(compressor, effort(10, 40))


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [q for q in ALL if q is not SAMPLES[q.name][0]], ids=str)
def test_its_further_configurations_do_too(compressor: Compressor) -> None:
    for promise, concerned in KEPT:
        if concerned is compressor:
            PROMISES[promise].search(compressor, effort(2, 40))


UNBIASED = [
    *((compressor, 1000) for compressor in ALL if compressor.unbiased and getattr(compressor, "coding", "fixed") == "fixed"),
    *((QSGD(levels=levels, contraction=False, coding="fixed"), 2000) for levels in (1, 3, 16)),
    *((RotatedQuantizer(levels=levels, contraction=False), 2000) for levels in (2, 5, 16)),
    (RandomK(k=5, unbiased=True), 2000),
]
"""With a number of draws. Another coding has the same vectors, and takes longer."""


@pytest.mark.slow
@pytest.mark.parametrize(("compressor", "draws"), UNBIASED, ids=repr)
def test_the_mean_of_an_unbiased_compressor_is_the_vector(compressor: Compressor, draws: int) -> None:
    assert compressor.unbiased
    PROMISES["unbiased"].check(compressor, effort(500, draws))


def test_some_compressors_project_and_some_do_not() -> None:
    assert L1Sign().projects and TopK(k=1).projects and TopK(k=1, values=L1Sign()).projects and RandomK(k=1).projects
    assert not (Sign().projects or TopK(k=1, values=QSGD()).projects or RandomK(k=1, unbiased=True).projects)
