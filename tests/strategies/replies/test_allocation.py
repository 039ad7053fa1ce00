"""What the server allocates for one reply."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp.compressors import Compressor, Identity, Sign
from flwr_robustcomp.strategies import Decompressed, NormThreshold, SignMajorityVote
from tests.support.allocations import allocated
from tests.support.parts.compressors import TYPICAL
from tests.support.rounds import SAMPLING, answers

MODEL = {"w": torch.zeros(512, 1024)}
DENSE = MODEL["w"].nbytes

SCREENING = {"identity": 3.0, "low-rank": 3.0, "qsgd": 0.7, "rotated-quantizer": 4.25}
"""Copies of the dense float32 model that reading a reply may take. Half a copy, where nothing else is said: most payloads are
checked without being unpacked."""

ROUND = {"drive": 9.25, "eden": 9.25, "random-k": 9.25, "rotated-quantizer": 10.25}
"""The same for a round of `NormThreshold`, or of `SignMajorityVote`, with one reply; `_ANY_ROUND` where nothing is said."""

_ANY_ROUND = 7.25
"""Whatever came: w_t, the sum, the new model, its bytes, and the length of the step."""

DECOMPRESSED = 8.25
"""The same for `Decompressed`, whose inner strategy holds the reply as dense weights."""

CONSTANT = {"spherical-net": 18 << 20}
"""Bytes that do not grow with the model: blocks that compressors work in. 2 MiB, where nothing else is said."""


def _round(strategy: Any, compressor: Compressor, granularity: str = "model") -> list[Message]:
    x = torch.from_numpy(np.random.default_rng(0).standard_normal(MODEL["w"].numel())).float()
    replies = answers(strategy, [x], compressor, granularity=granularity, model=MODEL)
    strategy.receiver.screen(replies)  # fills the caches
    return replies


def _sent(reply: Message) -> int:
    return sum(len(a.data) for r in reply.content.values() if isinstance(r, ArrayRecord) for a in r.values())


def _most(copies: float, sent: int, name: str) -> float:
    return copies * DENSE + sent + CONSTANT.get(name, 2 << 20)


@pytest.mark.slow
@pytest.mark.parametrize("name", TYPICAL)
def test_a_reply_costs_so_many_copies_of_the_model(name: str) -> None:
    compressor, granularity = TYPICAL[name], "array" if TYPICAL[name].wants_matrices else "model"
    options: dict[str, Any] = {"granularity": granularity, **SAMPLING}
    vote = isinstance(compressor, Sign)
    strategy = SignMajorityVote(**options) if vote else NormThreshold(compressor=compressor, **options)
    replies = _round(strategy, compressor, granularity)
    assert allocated(lambda: strategy.receiver.screen(replies)) <= _most(SCREENING.get(name, 0.5), _sent(replies[0]), name)
    assert allocated(lambda: strategy.aggregate_train(1, replies)) <= _most(
        ROUND.get(name, _ANY_ROUND), _sent(replies[0]), name
    )
    assert strategy.reports[-1].skipped is None and len(strategy.reports[-1].kept) == 1
    for array in replies[0].content.array_records["arrays"].values():
        array.data = array.data[:-8] + b"\xff" * 8
    assert allocated(lambda: strategy.receiver.screen(replies)) <= _most(SCREENING.get(name, 0.5), _sent(replies[0]), name)


@pytest.mark.parametrize("name", ["identity", "l1-sign", "rotated-quantizer", "cross-polytope"])
def test_a_reply_behind_decompressed_costs_so_many_copies(name: str) -> None:
    compressor = TYPICAL[name]
    strategy = Decompressed(FedAvg(**SAMPLING), compressor=compressor)
    replies = _round(strategy, compressor)
    assert allocated(lambda: strategy.aggregate_train(1, replies)) <= _most(DECOMPRESSED, _sent(replies[0]), name)
    assert strategy.reports[-1].skipped is None


def test_the_measure_sees_both_allocators() -> None:
    for call in (lambda: np.ones(DENSE // 8), lambda: torch.ones(DENSE // 4), lambda: Identity().compress(MODEL["w"])):
        assert DENSE <= allocated(call) <= 3 * DENSE
