"""The contract of `CompressedStrategy`, held by every registered strategy."""

from __future__ import annotations

import math

import pytest
import torch

from flwr_robustcomp.strategies import CompressedStrategy
from flwr_robustcomp.testing.promise import Promise
from flwr_robustcomp.testing.strategy import STRATEGY_PROMISES
from tests.support.parts.strategies import Sample, installed
from tests.support.rounds import SAMPLING, answers, moved


@pytest.mark.slow
@pytest.mark.parametrize("promise", STRATEGY_PROMISES, ids=lambda one: one.name)
@pytest.mark.parametrize("sample", installed(), ids=lambda one: one.label)
def test_every_strategy_keeps_every_promise(sample: Sample, promise: Promise[CompressedStrategy]) -> None:
    promise.search(sample.make(1), 2)


@pytest.mark.parametrize("sample", installed(), ids=lambda one: one.label)
def test_every_strategy_trains_the_finite_entries_beside_an_infinite_one(sample: Sample) -> None:
    generator = torch.Generator().manual_seed(0)
    weights = torch.randn(40, generator=generator)
    weights[0] = -math.inf
    updates = 1 + 0.1 * torch.randn(7, 40, generator=generator)
    strategy = sample.make(1, **SAMPLING)
    replies = answers(strategy, list(updates), sample.compressor, model={"w": weights}, norms={"norm-2": 7.0})
    assert (moved(strategy, replies, {"w": weights})[1:] > 0).all()
