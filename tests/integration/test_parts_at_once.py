"""Large models go part by part, on clients and on the server; nothing that is sent, kept or returned depends on it."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from flwr.app import ArrayRecord, Message
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from flwr_robustcomp import to_arrays, wire
from flwr_robustcomp.clients import CompressionMod
from flwr_robustcomp.clients.state.residual import RESIDUAL
from flwr_robustcomp.compressors import QSGD, Compressor, Drive, L1Sign, RandomK
from flwr_robustcomp.compressors.packing.layout import Slot
from flwr_robustcomp.compressors.packing.packing import Span, parts_of
from flwr_robustcomp.strategies import Adam, CompressedStrategy, NormThreshold, RobustCompressed
from tests.support.apps import Model, app, node, replied, request
from tests.support.rounds import SAMPLING, answers, updates

COMPRESSORS: list[Compressor] = [L1Sign(), Drive(), RandomK(ratio=0.5), QSGD()]
STRATEGIES: dict[str, Any] = {
    "norm-threshold": lambda q: NormThreshold(compressor=q, granularity="array", trim=1, step_size=0.7, **SAMPLING),
    "projected": lambda q: NormThreshold(compressor=q, granularity="array", radius=1.5, **SAMPLING),
    "spectral": lambda q: RobustCompressed(compressor=q, granularity="array", trim=1, step_size=0.7, **SAMPLING),
    "adam": lambda q: RobustCompressed(compressor=q, granularity="array", trim=1, step=Adam(0.1), **SAMPLING),
}


def _model(sizes: list[int], dtype: torch.dtype, seed: int = 0) -> Model:
    draw = torch.Generator().manual_seed(seed)
    model = {f"w{i}": torch.randn(size, generator=draw).to(dtype) for i, size in enumerate(sizes)}
    return {**model, "count": torch.tensor(3), "running_mean": torch.ones(2, dtype=dtype)}


@given(st.lists(st.integers(1, 20), min_size=1, max_size=12), st.integers(1, 40), st.booleans())
def test_parts_tile_the_vector(sizes: list[int], at_once: int, whole: bool) -> None:
    ends = [0, *itertools.accumulate(sizes)]
    all_spans = [Span(None, (b - a,), "float32", a, b, L1Sign()) for a, b in itertools.pairwise(ends)]
    slots = [Slot(str(a), (b - a,), "float32", a, b) for a, b in itertools.pairwise(ends)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flwr_robustcomp.compressors.packing.packing._AT_ONCE", at_once)
        parts = parts_of(all_spans, slots, whole=whole)
    assert [s.stop + part.start for part in parts for s in part.spans] == ends[1:]
    assert [slot for part in parts for slot in part.slots] == slots
    assert all(len(part.slots) == len(part.spans) for part in parts)
    assert [part.first for part in parts] == [0, *itertools.accumulate(len(part.spans) for part in parts)][:-1]
    assert [part.start for part in parts] == [0, *(part.stop for part in parts)][:-1]
    assert all(part.stop - part.start <= at_once or len(part.spans) == 1 for part in parts) or whole
    assert len(parts) == 1 or not whole


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=25)
@given(
    st.lists(st.integers(1, 9), min_size=2, max_size=5),
    st.integers(1, 20),
    st.sampled_from(COMPRESSORS),
    st.sampled_from([torch.float32, torch.bfloat16, torch.float64]),
    st.sampled_from([{}, {"report_norm": 2}, {"report_delta": True}]),
    st.sampled_from([None, 1]),
)
def test_a_client_sends_and_keeps_the_same(
    sizes: list[int], at_once: int, q: Compressor, dtype: torch.dtype, options: dict[str, Any], left_out: int | None
) -> None:
    model, partial = _model(sizes, dtype), left_out is not None and not isinstance(q, Drive)
    layout = CompressionMod(q).packing.layout(model)

    def train(w: Model) -> Model:
        moved = {name: (tensor * 0.5 + 1).to(tensor.dtype) for name, tensor in w.items()}
        return {name: t for name, t in moved.items() if not partial or name != f"w{left_out}"}

    def run() -> list[Any]:
        mod = CompressionMod(q, error_feedback=True, granularity="array", partial=partial, **options)
        client, context, told = app(train, [mod]), node(), []
        for round_ in (1, 2, 3):
            reply = client(request(model, round_=round_), context)
            residual = RESIDUAL.load(context.state, layout.dim, torch.float64 if dtype == torch.float64 else torch.float32)
            assert residual is not None
            told.append((reply.content, residual.tolist()))
        return told

    wanted = run()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flwr_robustcomp.compressors.packing.packing._AT_ONCE", at_once)
        assert run() == wanted


def test_a_residual_outlives_a_change_of_the_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    model = _model([4, 5, 6], torch.float32)
    step = {name: torch.ones_like(tensor) for name, tensor in model.items()}

    def run(*at_once: int) -> list[Any]:
        client, context, told = (
            app(lambda w: step, [CompressionMod(L1Sign(), error_feedback=True, granularity="array")]),
            node(),
            [],
        )
        for round_, most in enumerate(at_once, start=1):
            monkeypatch.setattr("flwr_robustcomp.compressors.packing.packing._AT_ONCE", most)
            told.append(client(request(model, round_=round_), context).content)
        return told

    assert run(1, 100, 9, 1) == run(100, 100, 100, 100)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("q", [L1Sign(), Drive()], ids=repr)
def test_a_server_makes_the_same_model(name: str, q: Compressor, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    model = _model([40, 3, 50, 7], dtype)

    def run(at_once: int) -> tuple[ArrayRecord | None, Any]:
        monkeypatch.setattr("flwr_robustcomp.compressors.packing.packing._AT_ONCE", at_once)
        strategy: CompressedStrategy = STRATEGIES[name](q)
        replies: list[Message] = answers(strategy, updates(7, model), q, granularity="array", model=model)
        arrays, metrics = strategy.aggregate_train(1, replies)
        assert arrays is not None and list(arrays) == list(model)
        return arrays, dict(metrics or {})

    assert run(45) == run(10**6)


def test_what_a_client_read_of_its_reply_is_let_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flwr_robustcomp.compressors.packing.packing._AT_ONCE", 1)
    model, left = _model([4, 5, 6], torch.float32), []
    taken: dict[str, Any] = {}
    pack = wire.pack

    def counting(*arguments: Any) -> Any:
        left.append(sum(name.startswith("w") for name in taken))
        return pack(*arguments)

    def take(exchange: Any) -> dict[str, Any]:
        taken.update(exchange.arrays)
        exchange.write(ArrayRecord())
        return taken

    monkeypatch.setattr("flwr_robustcomp.clients.exchange.Exchange.take", take)
    monkeypatch.setattr(wire, "pack", counting)
    app(lambda w: w, [CompressionMod(L1Sign(), granularity="array")])(request(model), node())
    assert left == [2, 1, 0]
    assert list(replied(app(lambda w: w, [])(request(model), node()))) == list(to_arrays(model))
