"""What an inner strategy sees of the replies, and that no reply's records end a run."""

from __future__ import annotations

import copy
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, FedTrimmedAvg, Krum, MultiKrum, QFedAvg
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import Decompressed, wire
from flwr_robustcomp.compressors import L1Sign
from flwr_robustcomp.compressors.packing.packing import DELTA_METRIC
from flwr_robustcomp.strategies import Reason
from flwr_robustcomp.strategies.flower.guards import incomplete, odd_ones
from tests.support.rounds import MODEL, SAMPLING, answer, ask, updates

XS = updates(5)
Told = list[dict[str, Any]]


class Watching(FedAvg):
    """Somebody's strategy that reads what its clients send, and then averages as Flower does."""

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        self.seen = [message.content for message in replies]
        return super().aggregate_train(server_round, replies)


class Needing(FedAvg):
    """Somebody's strategy that takes a metric for granted."""

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        replies = list(replies)
        losses = [next(iter(m.content.metric_records.values()))["loss"] for m in replies]
        if min(losses) < 0:
            raise ValueError("a loss below zero")
        arrays, metrics = super().aggregate_train(server_round, replies)
        return arrays, MetricRecord({**(metrics or {}), "mine": float(len(losses))})


def _play(strategy: Any, told: Told, more: list[dict[str, Any]] | None = None, round_: int = 1) -> Any:
    replies = [
        answer(m, x, L1Sign(), metrics=t) for m, x, t in zip(ask(strategy, len(told), round_=round_), XS, told, strict=False)
    ]
    for reply, records in zip(replies, more or [], strict=False):
        for key, record in records.items():
            reply.content[key] = record
    before = [copy.deepcopy(reply.content) for reply in replies]
    result = strategy.aggregate_train(round_, replies)
    assert [reply.content for reply in replies] == before
    return result


def _alike(**metrics: Any) -> Told:
    return [{"num-examples": 2, **metrics} for _ in XS]


def test_records_and_metrics_come_as_the_training_function_sent_them() -> None:
    told = _alike(loss=1.0)
    told[1] = {"num-examples": 2, "only-mine": 7, "curve": [1.0, 2.0], DELTA_METRIC: 0.5}
    hyper = ConfigRecord({"epochs": 3, "tag": "a"})
    strategy: Any = Decompressed(Watching(**SAMPLING), compressor=L1Sign())
    arrays, _ = _play(strategy, told, [{}, {"hyper": hyper, wire.NORM_RECORD: ConfigRecord({"x": 1.0})}])
    assert arrays is not None and len(strategy.reports[-1].kept) == 5
    seen = strategy.strategy.seen
    assert dict(seen[1]["metrics"]) == {"num-examples": 2, "only-mine": 7, "curve": [1.0, 2.0]}
    assert seen[1]["hyper"] == hyper and set(seen[1]) == {"arrays", "metrics", "hyper"}
    assert dict(seen[0]["metrics"]) == told[0] and set(seen[0]) == {"arrays", "metrics"}
    assert all(set(content["arrays"]) == set(MODEL) for content in seen)
    assert all(content["arrays"]["weight"].numpy().shape == tuple(MODEL["weight"].shape) for content in seen)


def test_further_arrays_reach_a_strategy_of_ones_own_and_not_flowers_mean() -> None:
    control = ArrayRecord({"weight": next(iter(ArrayRecord(MODEL).values()))})
    plain: Any = Decompressed(FedAvg(**SAMPLING), compressor=L1Sign())
    alone, _ = _play(plain, _alike())
    for kind in (Watching, FedMedian, Krum):
        strategy: Any = Decompressed(kind(**SAMPLING), compressor=L1Sign())
        arrays, _ = _play(strategy, _alike(), [{"control": control}] * 5)
        assert arrays is not None and strategy.reports[-1].rejected == ()
        if kind is Watching:
            assert strategy.strategy.seen[0]["control"] == control
            assert arrays == alone


@pytest.mark.parametrize("kind", [FedAvg, FedAdam, FedMedian, FedTrimmedAvg, Krum, MultiKrum, Watching])
def test_flowers_strategies_take_replies_that_are_not_alike(kind: type[FedAvg]) -> None:
    told: Told = [{"num-examples": 1, f"m{i}": float(i)} for i in range(3)] + [
        {"num-examples": 1, "loss": [1.0] * i} for i in (1, 2)
    ]
    strategy: Any = Decompressed(kind(**SAMPLING), compressor=L1Sign())
    arrays, metrics = _play(strategy, told)
    assert arrays is not None and len(strategy.reports[-1].kept) == 5
    assert [name for name in metrics if not name.startswith("robustcomp.")] == []  # nothing that most clients report


def test_the_weight_is_found_in_whatever_record_it_stands() -> None:
    strategy: Any = Decompressed(FedAvg(**SAMPLING), compressor=L1Sign())
    replies = [answer(m, x, L1Sign()) for m, x in zip(ask(strategy, 5), XS, strict=True)]
    replies[2].content["others"] = replies[2].content.pop("metrics")  # another name than everybody's
    assert strategy.aggregate_train(1, replies)[0] is not None
    assert len(strategy.reports[-1].kept) == 5


def test_a_metrics_function_sees_all_replies_until_it_fails_on_an_odd_one() -> None:
    calls: list[list[dict[str, Any]]] = []

    def best(contents: list[RecordDict], key: str) -> MetricRecord:
        calls.append([dict(content["metrics"]) for content in contents])
        return MetricRecord({"best": min(one["loss"] for one in calls[-1])})

    told = _alike(loss=2.0)
    told[0]["extra"] = 1
    strategy: Any = Decompressed(FedAvg(train_metrics_aggr_fn=best, **SAMPLING), compressor=L1Sign())
    arrays, metrics = _play(strategy, told)
    assert arrays is not None and metrics["best"] == 2.0 and "loss" not in metrics
    assert calls == [told]
    del told[3]["loss"]
    arrays, metrics = _play(strategy, told)
    assert arrays is not None and metrics["loss"] == 2.0 and "best" not in metrics  # the medians
    assert _play(strategy, told)[1]["best"] == 2.0
    assert [len(call) for call in calls] == [5, 5, 3]
    assert strategy.strategy.train_metrics_aggr_fn is best


def test_metrics_that_the_inner_strategy_adds_are_kept() -> None:
    strategy: Any = Decompressed(Needing(**SAMPLING), compressor=L1Sign())
    _, metrics = _play(strategy, _alike(loss=2.0))
    assert (metrics["mine"], metrics["loss"], metrics["robustcomp.kept"]) == (5.0, 2.0, 5)


@pytest.mark.parametrize("fault", [{}, {"loss": -1.0}])
def test_without_a_trim_a_node_that_makes_the_strategy_raise_costs_one_round(fault: dict[str, float]) -> None:
    told = _alike(loss=2.0)
    told[2] = {"num-examples": 2, **fault}
    strategy: Any = Decompressed(Needing(**SAMPLING), compressor=L1Sign())
    assert _play(strategy, told)[0] is None
    assert (strategy.reports[-1].quorum, strategy.reports[-1].kept) == (False, ())
    arrays, metrics = _play(strategy, told, round_=2)
    assert arrays is not None and metrics["mine"] == 4.0
    (rejection,) = strategy.reports[-1].rejected
    assert rejection.reason is Reason.RECORDS and "'loss'" in rejection.detail
    assert rejection.node_id not in strategy.reports[-1].kept


def test_what_an_inner_strategy_raises_on_replies_that_are_alike_ends_the_run() -> None:
    strategy: Any = Decompressed(Needing(**SAMPLING), compressor=L1Sign())
    with pytest.raises(KeyError, match="loss"):
        _play(strategy, _alike())


def test_state_that_a_failed_call_changed_is_taken_back() -> None:
    class Half(FedAdam):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            result = super().aggregate_train(server_round, replies)
            [message.content["metrics"]["loss"] for message in replies]
            return result

    told = _alike(loss=2.0)
    del told[2]["loss"]
    strategy: Any = Decompressed(Half(**SAMPLING), compressor=L1Sign())
    assert _play(strategy, told)[0] is None
    arrays, _ = _play(strategy, told)
    other: Any = Decompressed(FedAdam(**SAMPLING), compressor=L1Sign())
    replies = [answer(m, x, L1Sign(), metrics={"num-examples": 2}) for m, x in zip(ask(other, 5), XS, strict=True)]
    expected, _ = other.aggregate_train(1, replies[:2] + replies[3:])
    assert arrays == expected


@pytest.mark.parametrize("loss", [None, -1.0, [1.0]])
def test_q_fed_avg_leaves_out_who_tells_no_loss(loss: Any) -> None:
    told = _alike(train_loss=2.0)
    told[1].pop("train_loss")
    told[1] |= {} if loss is None else {"train_loss": loss}
    strategy: Any = Decompressed(QFedAvg(0.1, **SAMPLING), compressor=L1Sign())
    arrays, _ = _play(strategy, told)
    assert arrays is not None
    (rejection,) = strategy.reports[-1].rejected
    assert (rejection.reason, rejection.detail) == (
        Reason.METRICS,
        "metric 'train_loss' must be a number from 0, which QFedAvg weights by",
    )


# -- evaluation -----------------------------------------------------------------------------------------------------------


def _evaluate(strategy: Any, told: Told) -> Any:
    replies = [
        Message(RecordDict({"m": MetricRecord(t)}), reply_to=r) for r, t in zip(ask(strategy, len(told)), told, strict=True)
    ]
    return strategy.aggregate_evaluate(1, replies)


class Judging(FedAvg):
    def aggregate_evaluate(self, server_round: int, replies: Any) -> MetricRecord:
        self.seen = [dict(message.content["m"]) for message in replies]
        if min(one["loss"] for one in self.seen) < 0:
            raise ValueError("a loss below zero")
        return MetricRecord({"worst": max(one["loss"] for one in self.seen)})


def test_an_evaluation_of_ones_own_sees_what_clients_sent() -> None:
    told = _alike(loss=2.0)
    told[0]["extra"] = [1]
    strategy: Any = Decompressed(Judging(**SAMPLING), compressor=L1Sign())
    metrics = _evaluate(strategy, told)
    assert (metrics["worst"], metrics["robustcomp.evaluated"]) == (2.0, 5)
    assert strategy.strategy.seen == told


def test_one_client_does_not_end_the_run_by_its_evaluation() -> None:
    told = _alike(loss=2.0)
    del told[0]["loss"]
    strategy: Any = Decompressed(Judging(**SAMPLING), compressor=L1Sign())
    assert _evaluate(strategy, told)["loss"] == 2.0  # the median
    assert _evaluate(strategy, told)["worst"] == 2.0
    told = _alike(loss=2.0)
    told[0]["loss"] = -1.0
    assert _evaluate(strategy, told)["worst"] == 2.0
    with pytest.raises(KeyError, match="loss"):  # no client sends it, so the error is the app's
        _evaluate(strategy, _alike())


# -- forms ----------------------------------------------------------------------------------------------------------------

KEYS = st.sampled_from(["a", "b", "c"])
VALUES = st.one_of(st.integers(0, 3), st.floats(0, 1), st.lists(st.integers(0, 3), max_size=2))
METRICS = st.dictionaries(KEYS, VALUES, max_size=3)


@given(usual=METRICS, odd=st.lists(METRICS, max_size=4))
def test_a_majority_that_is_alike_is_never_odd(usual: dict[str, Any], odd: list[dict[str, Any]]) -> None:
    told = [usual] * (len(odd) + 1) + odd
    found = odd_ones([RecordDict({"m": MetricRecord(one)}) for one in told])
    assert all(i > len(odd) for i in found)
    shape = {k: len(v) if isinstance(v, list) else None for k, v in usual.items()}
    for i, one in enumerate(odd, start=len(odd) + 1):
        same = {k: len(v) if isinstance(v, list) else None for k, v in one.items()} == shape
        assert (i in found) is not same


def test_a_record_whose_entries_vary_by_design_makes_no_reply_incomplete() -> None:
    classes = ["abc", "abc", "abc", "ab", "bc", "ac", "abc"]
    contents = [
        RecordDict({"m": MetricRecord({"loss": 1}), "classes": MetricRecord(dict.fromkeys(held, 1))}) for held in classes
    ]
    assert incomplete(contents, 2) == {}
    del contents[0]["m"]["loss"]
    assert list(incomplete(contents, 2)) == [0]


def test_a_reply_may_lack_an_array_but_not_have_it_in_another_shape() -> None:
    def content(**sizes: int) -> RecordDict:
        return RecordDict({"prototypes": ArrayRecord({name: Array(np.zeros(size)) for name, size in sizes.items()})})

    assert list(incomplete([*[content(a=4, b=4)] * 5, content(a=4), content(a=4, b=5)], 2)) == [6]


def test_other_kinds_of_records_are_odd_too() -> None:
    contents = [RecordDict({"c": ConfigRecord({"x": 1})})] * 2 + [RecordDict({"c": ConfigRecord({"x": "1"})}), RecordDict()]
    assert odd_ones(contents[:3]) == {2: "lacks 'x' of 'c', a number"}
    assert odd_ones([*contents[:2], contents[3]]) == {2: "lacks 'x' of 'c', a number"}
    assert odd_ones([RecordDict(), RecordDict(), contents[0]]) == {2: "has 'x' of 'c', a number"}


def test_a_further_array_of_another_shape_or_dtype_is_odd() -> None:
    def content(*shape: int, dtype: str = "float32") -> RecordDict:
        return RecordDict({"control": ArrayRecord({"w": Array(np.zeros(shape, dtype))})})

    usual = [content(4) for _ in range(3)]
    assert odd_ones([*usual, content(4)]) == {}
    (why,) = odd_ones([*usual, content(5)]).values()
    assert "an array of float32, shape (4)" in why
    assert set(odd_ones([*usual, content(4, dtype="float64")])) == {3}
