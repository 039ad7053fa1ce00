"""Every kind of hostile reply against every strategy of ours: it neither raises, nor matters, nor takes memory."""

from __future__ import annotations

import functools
import tracemalloc
from dataclasses import replace
from typing import Any

import pytest
from flwr.serverapp.strategy import FedAvg, FedMedian

from flwr_robustcomp import configured_strategy
from flwr_robustcomp.compressors import L1Sign
from flwr_robustcomp.strategies import Decompressed, Reason, median_metrics
from scripts.hostile import BUILT_IN, OURS, honest_replies, outcome
from tests.support.effort import in_turn
from tests.support.hostile_paths import PATHS
from tests.support.hostile_replies import NORMS, VECTORS, kinds
from tests.support.hostile_rounds import Trial, trial_of
from tests.support.parts.strategies import installed

KINDS = kinds()
STRATEGIES: dict[str, Any] = {**OURS, "Decompressed(FedAvg)": lambda: Decompressed(BUILT_IN["FedAvg"](), compressor=L1Sign())}
STRATEGIES |= {sample.label: functools.partial(sample.make, 1, fraction_evaluate=0.0) for sample in installed() if sample.extra}
STRATEGIES |= {
    f"configured_strategy({base.__name__} subclass)": lambda base=base: configured_strategy(
        type("Mine", (base,), {})(fraction_evaluate=0.0, evaluate_metrics_aggr_fn=median_metrics),
        {"robustcomp.compressor": "l1-sign"},
    )
    for base in (FedAvg, FedMedian)
}
UNBOUNDED = ("Decompressed(FedAvg)", "FLDetector", "RobustLearningRate")
"""These take a plain mean."""
OVERHEAD = 2**20
"""What a round may take beyond a few copies of the model: log lines, reports, records of the tiny model used here."""


@pytest.mark.slow
@pytest.mark.parametrize(("name", "kind"), in_turn(STRATEGIES, [kind for kind in KINDS if kind not in VECTORS]))
def test_no_kind_matters(kind: str, name: str) -> None:
    assert outcome(STRATEGIES[name], kind) == "survived"
    assert outcome(STRATEGIES["RobustCompressed"], kind) == "survived"  # the default meets every kind


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in STRATEGIES if name not in UNBOUNDED])
@pytest.mark.parametrize("kind", VECTORS)
def test_no_vector_moves_the_model_far(kind: str, name: str) -> None:
    assert outcome(STRATEGIES[name], kind) == "survived"


READ = {
    "FedAvg": ("exact array: huge", "buffer: negative", "tie: of arrays that only begin equal", "size: large"),
    "FedAvg, half a bit": ("update: times -1000", "update: partly in frozen", "exact array: huge"),
    "FedAvg, qsgd": ("update: partly in frozen",),
    "FedMedian, updates": ("update: times 1e+30",),
    "QFedAvg": ("loss: 0", "loss: huge", "records: metrics under the model's key"),
    "empty FedAdam subclass": ("update: partly in counts",),
    "aggregate_arrayrecords": ("further record: huge", "size: large, with a harmful update"),
    "weights from metrics": ("loss: negative", "loss: missing", "config number: NaN", "config number: text"),
    "FedNova": ("local steps: 0", "local steps: tiny"),
    "SCAFFOLD": tuple(f"further record: {how}" for how in ("huge", "NaN", "with one more axis", "in another order")),
    "client-side fixed clipping": ("update: times 4", "buffer: huge", "exact array: slightly off"),
    "client-side adaptive clipping": ("norm bit: missing", "records: metrics under the model's key"),
    "old subclass": ("loss: negative", "loss: text"),
    "old server-side fixed clipping": ("update: times 1e+30",),
}
"""Attacks on what a path is known to read. `make hostile` tries every attack on every path."""


@pytest.mark.slow
@pytest.mark.parametrize(("path", "kind"), [(path, kind) for path in READ for kind in READ[path]])
def test_no_channel_gets_round_the_defence(path: str, kind: str) -> None:
    assert trial_of(path).attack(kind) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "kind", "fault"),
    [
        ("FedAvg", "update: times -1000", "far: the weights"),
        ("FedAvg", "update: partly in frozen", "changed: the frozen array"),
        ("aggregate_arrayrecords", "further record: huge", "far: the weights"),
        ("FedNova", "local steps: tiny", "far: the weights"),
        ("client-side fixed clipping", "update: times 4", "far: the model"),
    ],
)
def test_without_a_trim_the_channels_are_open(path: str, kind: str, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PATHS, path, replace(PATHS[path], settings={"strategy.name": "norm-threshold", "strategy.trim": 0}))
    assert str(Trial(path).attack(kind)).startswith(fault)


@pytest.mark.parametrize("kind", NORMS)
def test_norms_that_no_update_has_are_rejected(kind: str) -> None:
    strategy = OURS["NormThreshold, reported"]()
    replies = honest_replies(strategy)
    strategy.aggregate_train(1, [*replies[:8], *KINDS[kind](replies[8])])
    assert [rejection.reason for rejection in strategy.reports[-1].rejected] == [Reason.NORM]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [kind for kind in KINDS if "megabyte" not in kind])
def test_memory_is_bounded(kind: str) -> None:
    strategy = OURS["NormThreshold"]()
    honest = honest_replies(strategy)
    spoiled = KINDS[kind](honest[8])
    tracemalloc.start()
    try:
        strategy.aggregate_train(1, [*honest[:8], *spoiled])
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < OVERHEAD + 16 * 4 * 23, "16 float32 copies of the model and a constant"


def test_a_strategy_without_screening_is_ended_by_some() -> None:
    assert outcome(BUILT_IN["FedAvg"], "empty array record").startswith("raised")


@pytest.mark.parametrize("kind", ["a scale of 1e30", "the largest scale"])
def test_one_vector_moves_a_plain_mean_far(kind: str) -> None:
    assert outcome(BUILT_IN["FedAvg"], kind) == "far"
    assert outcome(STRATEGIES["Decompressed(FedAvg)"], kind) == "far"
