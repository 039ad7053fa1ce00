"""From Flower 1.43 on, `Strategy.start` pushes and pulls in a loop of its own. A run goes as it does without that loop."""

import functools
import math

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.common.constant import ErrorCode
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg, strategy_utils

from flwr_robustcomp import Arrivals, Checkpointed, L1Sign, NormThreshold, Policy, configured_strategy
from flwr_robustcomp.simulations import ClockedGrid, InProcessGrid
from flwr_robustcomp.strategies.replies import validation
from flwr_robustcomp.wire.flower.grids import PassingGrid
from tests.strategies.streaming.slow_grid import SlowGrid
from tests.strategies.streaming.timed_federation import ASYNCHRONOUS, NEVER, Site, TimedFederation, send_and_receive
from tests.support.apps import app
from tests.support.reading_strategy import APP, MODEL, Reading

pytestmark = pytest.mark.usefixtures("sleepless_loop")

TRAINING = {"compressor": L1Sign(), "fraction_evaluate": 0.0}


def flowers_loop(grid, messages, timeout=3600):
    return strategy_utils.send_and_receive(grid, messages, timeout)


def one_is_slow():
    return ClockedGrid(InProcessGrid(APP, 4), lambda i, _: 2000.0 if i == 3 else 5.0)


@pytest.mark.parametrize("seed", range(6))
def test_the_loop_gives_the_rounds_that_send_and_receive_gives(seed):
    options = [{}, ASYNCHRONOUS, {"arrivals.surplus": 1}, {"arrivals.deadline": 4.0, "arrivals.late": "next"}][seed % 4]

    def outcome(loop):
        rng = np.random.default_rng(seed)
        sites = [Site(train=rng.choice([5.0, 70.0, NEVER])), *(Site(train=rng.uniform(1, 2)) for _ in range(4))]
        run = TimedFederation(functools.partial(configured_strategy, FedAvg()), options, sites, loop)
        run.strategy.history.sampling.seed = 0
        run.round()
        run.lose_state(1)
        return [(p.step, p.seconds, p.evaluated, p.counted, p.report.late, p.report.rejected) for p in run.rounds(2)]

    assert outcome(flowers_loop) == outcome(send_and_receive)


@pytest.mark.parametrize("memory_limit", [None, 0])
def test_a_privacy_wrapper_trains_without_a_late_node(memory_limit):
    strategy = NormThreshold(**TRAINING, arrivals=Arrivals(memory_limit=memory_limit))
    DifferentialPrivacyClientSideFixedClipping(strategy, 0.01, 0.5, 3).start(strategy.begin(one_is_slow()), MODEL, 2)
    assert [report.kept for report in strategy.reports] == [(1000, 1001, 1002)] * 2


@pytest.mark.parametrize("late", range(4))
@pytest.mark.parametrize("quorum", [1, 9])
def test_a_quorum_bounds_a_nodes_weight_under_a_privacy_wrapper(late, quorum):
    strategy = NormThreshold(**TRAINING, trim=2, policy=Policy(quorum=quorum))
    grid = ClockedGrid(InProcessGrid(APP, 10), lambda i, _: 2000.0 if i < late else 5.0)
    result = DifferentialPrivacyClientSideFixedClipping(strategy, 0.01, 0.5, 7).start(strategy.begin(grid), MODEL, 1)
    assert len(strategy.reports[0].kept) == [8, 7, 0, 0][late]
    assert (bool(result.arrays) and result.arrays != MODEL) == (late < 2)


@pytest.mark.parametrize("wrap", [lambda grid: grid, PassingGrid], ids=["bare", "wrapped"])
def test_a_subclass_gets_only_what_the_nodes_sent(wrap):
    strategy = Reading(compressor=L1Sign(), arrivals=Arrivals(deadline=20.0))
    strategy.start(wrap(strategy.begin(one_is_slow())), MODEL, 2)
    assert [report.kept for report in strategy.reports] == [(1000, 1001, 1002)] * 2


@pytest.mark.parametrize(("slowest", "timeout"), [(0.3, 3600), (math.inf, 7.5), (math.inf, 3600)])
def test_a_deployed_round_takes_as_long_as_with_send_and_receive(slowest, timeout, clock):
    def seconds(loop):
        begun, strategy = clock.now, NormThreshold(**TRAINING)
        grid = strategy.begin(SlowGrid(clock, lambda _, i: slowest if i == 3 else 0.1, APP, 4, polled=True))
        strategy.aggregate_train(1, loop(grid, strategy.configure_train(1, MODEL, ConfigRecord(), grid)))
        return clock.now - begun

    before = seconds(lambda grid, messages: grid.send_and_receive(messages, timeout=timeout))
    assert seconds(functools.partial(flowers_loop, timeout=timeout)) == pytest.approx(before)


def test_an_offline_node_is_not_waited_for_and_its_last_reply_counts(clock):
    def delay(_, partition):
        grid.get_node_ids = lambda: [1000, 1001]
        return math.inf if partition == 3 else 0.0

    grid, strategy = SlowGrid(clock, delay, APP, 4, polled=True), NormThreshold(**TRAINING)
    strategy.start(grid, MODEL, 1)
    (report,) = strategy.reports
    assert clock.now == 0 and report.kept == (1000, 1001, 1002)
    assert [(fault.node_id, fault.code) for fault in report.rejected] == [(1003, ErrorCode.NODE_UNAVAILABLE)]


@pytest.mark.parametrize("how", ["strategy", "configured", "checkpointed"])
def test_under_start_each_reply_leaves_memory_before_the_next_comes(how, monkeypatch, tmp_path):
    grid, spilled_at, mapped = ClockedGrid(InProcessGrid(APP, 4), lambda i, _: 1.0 + i), [], validation.mapped
    monkeypatch.setattr(validation, "mapped", lambda parts: spilled_at.append(grid.virtual_clock()) or mapped(parts))
    strategy = NormThreshold(**TRAINING, arrivals=Arrivals(memory_limit=0))
    if how == "configured":
        settings = {"robustcomp.arrivals.memory_limit": 0, "robustcomp.compressor.name": "l1-sign"}
        strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), settings)
    elif how == "checkpointed":
        strategy = Checkpointed(strategy, tmp_path)
    strategy.start(grid, MODEL, 1)
    assert spilled_at == [1.0, 2.0, 3.0, 4.0]


def test_flowers_own_strategy_does_not_sleep_on_the_virtual_clock():
    grid = ClockedGrid(InProcessGrid(app(lambda w: {"w": w["w"] / 2}, []), 4), lambda i, _: 1.0 + i)
    assert FedAvg().start(grid, MODEL, 2).arrays != MODEL
