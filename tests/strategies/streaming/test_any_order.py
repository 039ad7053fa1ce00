"""What a round makes of its replies does not depend on when they come, nor on whether anybody waited for all of them."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
from flwr.app import ArrayRecord, Error, Message
from flwr.serverapp.strategy import FedMedian
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import Arrivals
from flwr_robustcomp.compressors import Compressor, Drive, L1Sign, Sign, TopK
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, NormThreshold, RobustCompressed, SignMajorityVote
from flwr_robustcomp.strategies.streaming.stream import Stream
from tests.support.effort import effort
from tests.support.rounds import SAMPLING, answers, updates

NODES = 9
XS = updates(NODES)

MAKE: dict[str, tuple[Compressor, Callable[[], CompressedStrategy | Decompressed]]] = {
    "norm-threshold": (L1Sign(), lambda: NormThreshold(compressor=L1Sign(), trim=0.2, **SAMPLING)),
    "top-k": (TopK(k=5), lambda: NormThreshold(compressor=TopK(k=5), trim=1, norm_order=1, **SAMPLING)),
    "majority-vote": (Sign(), lambda: SignMajorityVote(compressor=Sign(), step_size=0.1, **SAMPLING)),
    "default recipe": (Drive(), lambda: RobustCompressed(compressor=Drive(), seed=1, **SAMPLING)),
    "Flower's": (L1Sign(), lambda: Decompressed(FedMedian(**SAMPLING), compressor=L1Sign())),
}

FATES = ("replies", "replies", "replies", "replies twice", "errs", "errs twice", "errs and replies", "is lost", "is a stranger")


class Bursts(Stream):
    """Replies that come in the bursts that a test draws."""

    def __init__(self, bursts: Sequence[list[Message]]) -> None:
        self._bursts = bursts

    def bursts(self) -> Iterator[list[Message]]:
        yield from self._bursts

    def push(self, messages: Sequence[Message]) -> None:
        raise AssertionError("nobody asks for more")

    def stop(self) -> None:
        raise AssertionError("no reply may be missing")


def _sent(reply: Message, fate: str) -> list[Message]:
    error = Message(Error(0, f"node {reply.metadata.src_node_id} has failed"), reply_to=copy.copy(reply))
    error.metadata.__dict__.update(reply.metadata.__dict__)
    stranger = copy.deepcopy(reply)
    stranger.metadata.__dict__["_src_node_id"] += 5000
    return {
        "replies": [reply],
        "replies twice": [reply, reply],
        "errs": [error],
        "errs twice": [error, error],
        "errs and replies": [error, reply],
        "is lost": [],
        "is a stranger": [stranger],
    }[fate]


def _bytes(arrays: ArrayRecord | None) -> Any:
    return None if arrays is None else {name: array.data for name, array in arrays.items()}


@pytest.mark.slow
@pytest.mark.parametrize("name", MAKE)
@given(data=st.data(), fates=st.lists(st.sampled_from(FATES), min_size=NODES, max_size=NODES))
@settings(max_examples=effort(10, 40), deadline=None)
def test_neither_the_order_of_arrival_nor_a_limit_of_memory_changes_anything(
    name: str, data: st.DataObject, fates: list[str]
) -> None:
    compressor, make = MAKE[name]
    whole, streamed = make(), make()
    streamed.arrivals = Arrivals(memory_limit=data.draw(st.sampled_from([None, 0.0, 1e-7])))  # none, or a few of the replies
    replies = answers(whole, XS, compressor)
    answers(streamed, XS, compressor)
    came = [message for reply, fate in zip(replies, fates, strict=True) for message in _sent(reply, fate)]
    shuffled = data.draw(st.permutations(came))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(came)), max_size=4)))
    bursts = [shuffled[a:b] for a, b in zip([0, *cuts], [*cuts, len(came)], strict=True)]

    model, metrics = whole.aggregate_train(1, came)
    other, others = streamed.aggregate_train(1, Bursts(bursts))

    assert _bytes(other) == _bytes(model)
    assert others == metrics
    assert streamed.reports == whole.reports
    assert whole.reports[-1].late == tuple(1000 + i for i, fate in enumerate(fates) if fate in ("is lost", "is a stranger"))
