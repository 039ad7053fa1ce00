"""Deadline and surplus: when a round goes on, what liars gain by being first, and what becomes of late replies."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import ArrayRecord, Context, Message
from flwr.serverapp.strategy import FedAvg
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import Arrivals, Checkpointed, CompressionMod, Downlink, Policy, from_arrays, to_arrays
from flwr_robustcomp.compressors import Drive, Identity, L1Sign, TopK
from flwr_robustcomp.errors import ConfigurationError, QuorumError
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, NormThreshold, RobustCompressed
from flwr_robustcomp.wire.downlink.records import HELD
from tests.strategies.streaming.slow_grid import Clock, Delay, SlowGrid
from tests.support.apps import app, flat, minus
from tests.support.rounds import MODEL, SAMPLING


def _step(partition: int) -> dict[str, torch.Tensor]:
    return {name: (1 + partition) * torch.ones_like(tensor) for name, tensor in MODEL.items()}


def _app(steps: Callable[[int], dict[str, torch.Tensor]] = _step, compressor: Any = None) -> Any:
    def train(message: Message, context: Context, call_next: Any) -> Message:
        own = app(lambda w: minus(w, steps(int(str(context.node_config["partition-id"])))), [])
        return own(message, context)

    return app(lambda w: w, [CompressionMod(compressor or Identity()), train])


def _run(strategy: Any, clock: Clock, delay: Delay, nodes: int, rounds: int = 1, **more: Any) -> list[dict[str, torch.Tensor]]:
    """Return the models of a run."""
    models = [MODEL]

    def keep(round_: int, arrays: ArrayRecord) -> None:
        models.extend([from_arrays(arrays)] if round_ else [])

    polled = more.pop("polled", False)
    with quiet_flower(), SlowGrid(clock, delay, more.pop("app", None) or _app(), nodes, polled=polled) as grid:
        strategy.start(grid, to_arrays(MODEL), num_rounds=rounds, evaluate_fn=keep, **more)
    return models


def _moved(models: list[dict[str, torch.Tensor]], round_: int = 1) -> float:
    """Return by how much a round moved each coordinate: the mean of 1 + partition over the nodes that counted."""
    step = flat(models[round_ - 1]) - flat(models[round_])
    assert torch.allclose(step, step[0].expand_as(step), atol=1e-5)
    return round(float(step[0]), 4)


def _mean(arrivals: Arrivals | None, **more: Any) -> NormThreshold:
    return NormThreshold(compressor=Identity(), arrivals=arrivals, **SAMPLING, **more)


# -- when a round goes on -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("cost", "most_looks", "latest"), [(0.0, 80, 10.6), (0.02, 25, 10.6), (0.3, 15, 11.2)])
def test_looks_that_take_the_superlink_long_are_rarer(clock: Clock, monkeypatch, cost, most_looks, latest) -> None:
    looks, pull = [], SlowGrid._pull
    monkeypatch.setattr(SlowGrid, "_pull", lambda *given: looks.append(clock.sleep(cost)) or pull(*given))
    _run(_mean(Arrivals()), clock, lambda *_: 10.0, 4, polled=True)
    assert len(looks) <= most_looks and 10.0 <= clock.now < latest


@pytest.mark.parametrize("polled", [False, True])
def test_a_node_that_never_answers_costs_the_deadline(clock: Clock, polled: bool) -> None:
    strategy = _mean(Arrivals(deadline=60.0))
    models = _run(strategy, clock, lambda _, i: math.inf if i == 3 else 5.0, 4, polled=polled)
    (report,) = strategy.reports
    assert report.late == (1003,) and report.kept == (1000, 1001, 1002)
    assert report.waited == clock.now == pytest.approx(60.0)
    assert _moved(models) == 2.0


@pytest.mark.parametrize("polled", [False, True])
def test_a_first_round_waits_until_the_nodes_have_started(clock: Clock, polled: bool) -> None:
    strategy = _mean(Arrivals(deadline=10.0))
    _run(strategy, clock, lambda push, i: math.inf if i == 3 else 30.0 + i if push == 1 else 20.0, 4, rounds=2, polled=polled)
    first, second = strategy.reports
    assert first.kept == (1000, 1001, 1002) and 40.0 <= (first.waited or 0) < 42.0  # polls take up to 5 % longer
    assert second.skipped is not None and second.waited == pytest.approx(10.0)


@pytest.mark.parametrize("polled", [False, True])
def test_without_any_limit_the_timeout_holds(clock: Clock, polled: bool) -> None:
    strategy = _mean(Arrivals(straggler_factor=None))
    _run(strategy, clock, lambda _, i: math.inf if i == 3 else 5.0, 4, polled=polled, timeout=300.0)
    assert strategy.reports[0].late == (1003,) and clock.now == pytest.approx(300.0)
    assert strategy.reports[0].waited is None


@pytest.mark.parametrize("polled", [False, True])
def test_a_round_goes_on_with_the_first_that_suffice(clock: Clock, polled: bool) -> None:
    strategy = _mean(Arrivals(surplus=2))
    _run(strategy, clock, lambda _, i: float(10 * i), 6, polled=polled)
    (report,) = strategy.reports
    assert report.kept == (1000, 1001, 1002, 1003) and report.late == (1004, 1005)
    assert 30.0 <= clock.now < 33.0  # polls take up to 5 % longer


def test_what_has_come_is_used_although_fewer_suffice(clock: Clock) -> None:
    strategy = _mean(Arrivals(surplus=2))
    _run(strategy, clock, lambda _, i: 5.0, 6)
    assert len(strategy.reports[0].kept) == 6 and not strategy.reports[0].late


def test_replies_that_are_rejected_do_not_suffice(clock: Clock) -> None:
    def spoil(message: Message, context: Context, call_next: Any) -> Message:
        if int(str(context.node_config["partition-id"])) < 2:
            raise ValueError("out of memory")
        return call_next(message, context)  # type: ignore[no-any-return]

    strategy = _mean(Arrivals(surplus=2))
    spoilt = app(lambda w: w, [spoil, CompressionMod(Identity())])
    _run(strategy, clock, lambda _, i: float(i), 6, app=spoilt)
    assert len(strategy.reports[0].kept) == 4 and clock.now == 5.0


def test_too_few_at_the_deadline_leave_the_model_as_it_is(clock: Clock) -> None:
    strategy = _mean(Arrivals(deadline=60.0), policy=Policy(quorum=0.8))
    with pytest.raises(QuorumError) as caught:
        _run(strategy, clock, lambda _, i: 1.0 if i < 3 else math.inf, 6)
    assert torch.equal(flat(from_arrays(caught.value.result.arrays)), flat(MODEL))
    assert strategy.reports[0].skipped == "the quorum is 5 of 6 nodes, and 3 replies were accepted"


def test_evaluation_waits_no_longer_than_training(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    strategy = NormThreshold(compressor=Identity(), arrivals=Arrivals(deadline=60.0))
    with (
        caplog.at_level("INFO", logger="flwr"),
        SlowGrid(clock, lambda p, i: 1.0 if p == 1 or i else 1e9, _app(), 4) as grid,
    ):
        result = strategy.start(grid, to_arrays(MODEL), num_rounds=1)
    assert result.evaluate_metrics_clientapp[1]["robustcomp.evaluated"] == 3
    assert "aggregate_evaluate: late, the round went on without them: partition-0 [1000]" in caplog.text
    assert "How long rounds wait: Arrivals(straggler_factor=10.0, deadline=60.0," in caplog.text
    assert clock.now == 61.0


@pytest.mark.parametrize("own_start", [False, True])
def test_flowers_strategies_wait_as_long(clock: Clock, own_start: bool) -> None:
    class Own(FedAvg):
        def start(self, *args: Any, **more: Any) -> Any:
            return super().start(*args, **more)

    strategy = Decompressed((Own if own_start else FedAvg)(**SAMPLING), compressor=Identity(), arrivals=Arrivals(deadline=60.0))
    models = _run(strategy, clock, lambda _, i: 1e9 if i == 3 else 5.0, 4)
    assert strategy.reports[0].late == (1003,) and _moved(models) == 2.0 and clock.now == 60.0


def test_a_node_that_cannot_read_the_model_gets_it_again_while_others_train(clock: Clock) -> None:
    model = {"w": torch.randn(30_000, generator=torch.Generator().manual_seed(0))}
    halved = app(lambda w: {"w": w["w"] / 2}, [CompressionMod(L1Sign())])
    strategy = NormThreshold(compressor=L1Sign(), downlink=Downlink(), **SAMPLING)
    with quiet_flower(), SlowGrid(clock, lambda _, i: 10.0 if i else 1.0, halved, 4) as grid:

        def rob(round_: int, arrays: ArrayRecord) -> None:
            if round_ == 2:
                del grid.node_states()[1000][HELD]

        strategy.start(grid, to_arrays(model), num_rounds=3, evaluate_fn=rob)
    last = strategy.reports[-1]
    assert list(last.resent) == [1000] and last.kept == (1000, 1001, 1002, 1003) and not last.rejected
    assert clock.now == pytest.approx(30.0)


# -- liars are first ------------------------------------------------------------------------------------------------------


def _liars_first(strategy: CompressedStrategy, clock: Clock, nodes: int, liars: int) -> list[dict[str, torch.Tensor]]:
    """Run a round in which liars send the largest update, at once, and the honest follow one by one."""

    def steps(partition: int) -> dict[str, torch.Tensor]:
        return {name: (1000.0 if partition < liars else 1.0) * torch.ones_like(tensor) for name, tensor in MODEL.items()}

    return _run(strategy, clock, lambda _, i: 0.0 if i < liars else float(i), nodes, app=_app(steps))


@pytest.mark.slow
@given(nodes=st.integers(3, 24), surplus=st.integers(0, 8), share=st.sampled_from([0.1, 0.2, 0.3, 0.45]))
@settings(max_examples=60, deadline=None)
def test_being_first_does_not_raise_a_liars_weight(nodes: int, surplus: int, share: float) -> None:
    """The trim is for a share of the nodes that are asked; all of them that lie are among the first."""
    with pytest.MonkeyPatch.context() as patch:
        clock = Clock(patch)
        strategy = _mean(Arrivals(surplus=surplus), trim=share)
        liars = math.floor(share * nodes)
        try:
            models = _liars_first(strategy, clock, nodes, liars)
        except ConfigurationError:
            trim = math.ceil(share * nodes - 1e-9)
            assert 2 * trim >= nodes - surplus  # refused where the first could not hold an honest majority, and only there
            return
        assert _moved(models) == 1.0


@pytest.mark.parametrize(("came", "skipped"), [(6, True), (9, False)])
def test_at_the_deadline_a_share_is_still_one_of_all_nodes(clock: Clock, came: int, skipped: bool) -> None:
    strategy = RobustCompressed(
        compressor=Identity(), arrivals=Arrivals(deadline=60.0), policy=Policy(patience=None), **SAMPLING
    )
    models = _run(strategy, clock, lambda _, i: 1.0 if i < came else math.inf, 15)
    assert (
        (strategy.reports[0].skipped is not None) == skipped == (len(models) < 2 or torch.equal(flat(models[1]), flat(MODEL)))
    )


def test_a_surplus_that_liars_could_use_is_refused_in_the_first_round(clock: Clock) -> None:
    strategy = _mean(Arrivals(surplus=4), trim=4)
    with pytest.raises(ConfigurationError, match=r"^trim = 4 with arrivals.surplus = 4 needs at least 13 nodes .* at most 3"):
        _run(strategy, clock, lambda _, i: 1.0, 12)


def test_a_quorum_beyond_the_first_is_refused_in_the_first_round(clock: Clock) -> None:
    strategy = _mean(Arrivals(surplus=2), policy=Policy(quorum=1.0))
    with pytest.raises(ConfigurationError, match=r"at most the 4 of 6 nodes that a round waits for"):
        _run(strategy, clock, lambda _, i: 1.0, 6)


# -- late replies ---------------------------------------------------------------------------------------------------------


def _third_is_late(push: int, partition: int) -> float:
    return 90.0 if partition == 3 else 1.0


def test_a_late_reply_is_dropped_and_named(clock: Clock) -> None:
    strategy = _mean(Arrivals(deadline=60.0))
    models = _run(strategy, clock, _third_is_late, 4, rounds=3)
    assert [_moved(models, round_) for round_ in (1, 2, 3)] == [2.0] * 3
    assert [report.late for report in strategy.reports] == [(1003,)] * 3
    assert not any(report.rejected for report in strategy.reports), "no later round takes it for one of its own"
    # It is there 90 s after its request, 30 s after the round of that had gone on, and is seen at the next look.
    assert [list(report.overdue) for report in strategy.reports] == [[], [1003], [1003]]
    assert strategy.reports[1].overdue[1003] >= 30.0


def test_a_late_reply_stands_in_for_its_node_in_the_next_round(clock: Clock) -> None:
    strategy = _mean(Arrivals(deadline=60.0, late="next"))
    models = _run(strategy, clock, _third_is_late, 4, rounds=2)
    assert [_moved(models, round_) for round_ in (1, 2)] == [2.0, 2.5]
    assert strategy.reports[1].stand_ins == strategy.reports[1].late == (1003,)
    assert strategy.reports[1].kept == (1000, 1001, 1002, 1003)


def test_a_node_that_replies_has_no_stand_in(clock: Clock) -> None:
    strategy = _mean(Arrivals(deadline=60.0, late="next"))
    models = _run(strategy, clock, lambda push, i: 61.0 if (push, i) == (1, 3) else 5.0, 4, rounds=2)
    assert [_moved(models, round_) for round_ in (1, 2)] == [2.0, 2.5]
    assert not strategy.reports[1].stand_ins and list(strategy.reports[1].overdue) == [1003]


def test_liars_who_are_late_do_not_meet_in_a_round_without_them(clock: Clock) -> None:
    """A stand-in is for a node that the round has asked."""
    strategy = _mean(Arrivals(deadline=60.0, late="next"), fraction_train=0.5, min_train_nodes=1)
    strategy.history.sampling.seed = 1
    _run(strategy, clock, lambda _, i: 61.0 if i < 3 else 1.0, 8, rounds=12)
    for report in strategy.reports:
        assert set(report.stand_ins) <= set(report.late)
        assert len(report.kept) <= 4


def test_a_run_that_was_stopped_goes_on_to_the_same_model(clock: Clock, tmp_path: Path) -> None:
    def play(folder: str, rounds: int) -> torch.Tensor:
        strategy = Checkpointed(NormThreshold(compressor=TopK(k=3), arrivals=arrivals, **SAMPLING), tmp_path / folder)
        with SlowGrid(clock, lambda _, i: float(20 * i), _app(compressor=TopK(k=3)), 5) as grid:
            return flat(from_arrays(strategy.start(grid, to_arrays(MODEL), num_rounds=rounds).arrays))

    arrivals = Arrivals(deadline=70.0, surplus=2)
    whole = play("whole", 4)
    play("stopped", 2)
    assert torch.equal(play("stopped", 4), whole)


def test_what_cannot_be_read_in_the_next_round_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"late must be 'drop' with the compressor drive"):
        NormThreshold(compressor=Drive(), arrivals=Arrivals(late="next"))
    NormThreshold(compressor=L1Sign(), arrivals=Arrivals(late="next"))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("deadline", 0),
        ("deadline", -1.0),
        ("deadline", math.nan),
        ("straggler_factor", 0.5),
        ("straggler_factor", math.inf),
        ("surplus", -1),
        ("surplus", 0.5),
        ("surplus", True),
        ("late", ""),
    ],
)
def test_arrivals_are_checked(field: str, value: Any) -> None:
    with pytest.raises(ConfigurationError, match=f"arrivals.{field} must be"):
        Arrivals(**{field: value})
