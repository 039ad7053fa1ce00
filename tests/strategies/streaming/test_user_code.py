"""Subclasses, own loops and wrappers see Flower's list of replies, and keep the deadline or are told that it is off."""

from __future__ import annotations

import pytest
import torch
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping

from flwr_robustcomp import Arrivals, Checkpointed, Downlink, L1Sign, NormThreshold, to_arrays
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Board
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire.downlink.records import HELD
from flwr_robustcomp.wire.flower.grids import PassingGrid
from tests.strategies.streaming.slow_grid import SlowGrid
from tests.support.reading_strategy import APP, MODEL, Reading

DEADLINE = {"compressor": L1Sign(), "fraction_evaluate": 0.0, "arrivals": Arrivals(deadline=20.0)}


class OwnLoop(NormThreshold):
    def start(self, grid, arrays, num_rounds):
        replies = grid.send_and_receive(self.configure_train(1, arrays, ConfigRecord(), grid), timeout=3600)
        assert len(replies) == 3
        self.aggregate_train(1, replies)


class LoggingGrid(PassingGrid):
    def send_and_receive(self, messages, *, timeout=None):
        replies = self._grid.send_and_receive(messages, timeout=timeout)
        assert isinstance(replies, list)
        return replies


def _private(strategy):
    return DifferentialPrivacyClientSideFixedClipping(strategy, 0.01, 0.5, 3)


def _one_hangs(clock):
    return SlowGrid(clock, lambda _, i: 1e9 if i == 3 else 1.0 + i, APP, 4, polled=True)


def test_reading_the_replies_changes_nothing_even_if_the_model_is_sent_again():
    def run(kind):
        def lose_replica(server_round, arrays):
            if server_round == 2:
                del grid.node_states()[1000][HELD]

        strategy = kind(compressor=L1Sign(), downlink=Downlink())
        with InProcessGrid(APP, 4) as grid:
            result = strategy.start(grid, to_arrays({"w": torch.linspace(-1, 1, 20_000)}), 3, evaluate_fn=lose_replica)
        assert list(strategy.reports[-1].resent) == [1000]
        return result

    assert run(Reading) == run(NormThreshold)


def test_a_subclass_keeps_the_surplus_and_the_times_of_arrival(clock):
    strategy = Reading(**DEADLINE | {"arrivals": Arrivals(surplus=1)})
    strategy.start(_one_hangs(clock), MODEL, 1)
    assert clock.now < 4 and strategy.reports[0].arrived == pytest.approx({1000: 1, 1001: 2, 1002: 3}, rel=0.06)


def test_a_strategys_own_messages_get_a_list():
    class Asking(NormThreshold):
        def configure_train(self, server_round, arrays, config, grid):
            assert len(grid.send_and_receive([Message(RecordDict(), 1000, "evaluate")])) == 1
            return super().configure_train(server_round, arrays, config, grid)

    assert Asking(compressor=L1Sign()).start(InProcessGrid(APP, 4), MODEL, 2).arrays != MODEL


def test_reading_packed_arrays_names_the_remedy():
    class Unpacking(NormThreshold):
        def aggregate_train(self, server_round, replies):
            replies[0].content["arrays"].to_numpy_ndarrays()

    with pytest.raises(ConfigurationError, match=r"Decompressed\(Unpacking\(\)"):
        Unpacking(compressor=L1Sign()).start(InProcessGrid(APP, 4), MODEL, 1)


@pytest.mark.parametrize("how", ["own start", "wrapped strategy", "wrapped grid", "checkpointed wrapper"])
def test_the_deadline_holds(how, clock, tmp_path, caplog):
    runner = strategy = (OwnLoop if how == "own start" else NormThreshold)(**DEADLINE)
    grid = _one_hangs(clock)
    if how == "wrapped strategy":
        runner, grid = _private(strategy), strategy.begin(grid)
    elif how == "wrapped grid":
        grid = LoggingGrid(strategy.begin(grid))
    elif how == "checkpointed wrapper":
        runner = Checkpointed(_private(strategy), tmp_path)
    runner.start(grid, MODEL, 1)
    assert clock.now == pytest.approx(20.0) and strategy.reports[0].kept == (1000, 1001, 1002)
    assert "send_and_receive" not in caplog.text


def test_wrappers_say_what_is_off(clock, caplog):
    with pytest.raises(ConfigurationError, match=r"arrivals\.deadline.*strategy\.begin\(grid\)"):
        _private(NormThreshold(**DEADLINE)).start(InProcessGrid(APP, 4), MODEL, 1)
    _private(NormThreshold(compressor=L1Sign())).start(InProcessGrid(APP, 4), MODEL, 2)
    assert caplog.text.count("strategy.begin(grid)") == 1
    NormThreshold(**DEADLINE).begin(LoggingGrid(_one_hangs(clock)))
    assert "LoggingGrid has its own send_and_receive" in caplog.text


def test_observers_keep_the_two_evaluations_apart_across_a_checkpoint(tmp_path):
    series = {}

    class Sink(Board):
        def write(self, server_round, numbers):
            for name, value in numbers.items():
                series.setdefault(name, []).append((server_round, value))

    for rounds in (1, 2):
        strategy = Checkpointed(NormThreshold(compressor=L1Sign(), on_round=Sink()), tmp_path)
        strategy.start(InProcessGrid(APP, 4), MODEL, rounds, evaluate_fn=lambda *_: MetricRecord({"loss": 9.0}))
    assert series["loss"] == [(0, 9.0), (1, 9.0), (2, 9.0)] and series["nodes/loss"] == [(1, 0.5), (2, 0.5)]
    assert all(len(dict(points)) == len(points) for points in series.values())
