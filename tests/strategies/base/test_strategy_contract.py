"""The contract of `CompressedStrategy`, held by every registered strategy."""

from __future__ import annotations

import pytest

from flwr_robustcomp.strategies import CompressedStrategy
from flwr_robustcomp.testing import STRATEGY_PROMISES, Promise
from tests.support.parts.strategies import Sample, installed


@pytest.mark.slow
@pytest.mark.parametrize("promise", STRATEGY_PROMISES, ids=lambda one: one.name)
@pytest.mark.parametrize("sample", installed(), ids=lambda one: one.label)
def test_every_strategy_keeps_every_promise(sample: Sample, promise: Promise[CompressedStrategy]) -> None:
    promise.search(sample.make(1), 2)
