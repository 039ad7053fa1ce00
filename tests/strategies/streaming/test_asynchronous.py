"""Asynchronous rounds: their pace, what stands in for a slow node, and what a Byzantine client gains by its timing."""

from __future__ import annotations

import itertools
import pickle
from collections import Counter
from datetime import UTC, datetime
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import (
    FedAdam,
    FedAvg,
    FedMedian,
)
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import Arrivals, Checkpointed, CompressionMod, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.compressors import COMPRESSORS, Arraywise, Identity
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.round_record import deployed_record
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.strategies import Decompressed, RobustCompressed
from flwr_robustcomp.strategies.replies import validation
from tests.support.apps import app, flat
from tests.support.effort import effort

CONFIG = {"robustcomp.arrivals.asynchronous": True}
ASYNCHRONOUS = Arrivals(asynchronous=True)
MODEL = {"weight": torch.randn(136, 128, generator=torch.Generator().manual_seed(0)), "bias": torch.ones(8)}
MODEL_VECTOR = flat(MODEL)


def towards_zero(w, partition):
    """Halve the model, with some noise of the node's own."""
    noise = torch.Generator().manual_seed(partition)
    return {name: array * (0.5 + 0.1 * torch.randn(array.shape, generator=noise)) for name, array in w.items()}


class Run:
    """A run on a virtual clock. ``seconds`` has a number for each node, or a list that its messages cycle through."""

    def __init__(self, strategy, seconds, rounds, train=towards_zero, mods=(configured_mod,), examples=None):
        def node(message, context, call_next):
            partition = context.node_config["partition-id"]
            self.sent[message.metadata.message_type, partition] += 1
            metrics = {"num-examples": examples[partition] if examples else 3}
            return app(lambda w: train(w, partition), [], metrics)(message, context)

        def note(round_, arrays):
            self.models.append(flat(from_arrays(arrays)))
            self.ends.append(grid.virtual_clock())

        self.models, self.ends, self.sent = [], [], Counter()
        times = [itertools.cycle(time if isinstance(time, list) else [time]) for time in seconds]
        with InProcessGrid(app(lambda w: w, [*mods, node]), len(seconds), run_config=CONFIG) as inner:
            grid = ClockedGrid(inner, lambda partition, size: next(times[partition]))
            self.result = strategy.start(grid, to_arrays(MODEL), rounds, evaluate_fn=note)
        self.reports = getattr(strategy, "reports", [])


def default(stock=FedAvg, **config):
    return configured_strategy(stock(fraction_evaluate=0.0), CONFIG | {f"robustcomp.{key}": x for key, x in config.items()})


def mean(compressor=None, arrivals=ASYNCHRONOUS, **options):
    return Decompressed(FedAvg(fraction_evaluate=0.0, **options), compressor=compressor or Identity(), arrivals=arrivals)


def counted(report):
    return [*report.kept, *report.spent]


DENSE = (CompressionMod(Identity()),)


# -- the pace ---------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_rounds_go_at_the_pace_of_the_fast_nodes_and_the_slow_one_counts_in_each():
    run = Run(default(), [6, 1, 1, 1, 1], 16)
    assert np.diff(run.ends).tolist() == [6, 1.5, *[1] * 14]  # the first waits for all, the second for a node that kept up
    assert all(len(counted(report)) == 5 and not report.rejected and not report.resent for report in run.reports)
    assert [report.staleness.get(1000, 0) for report in run.reports] == [0, 1, 2, 3, 4, 5, 5, 6, 7, 8, 9, 10, 6, 7, 8, 9]
    assert run.sent["train", 0] == 4


def test_records_count_a_stand_in_as_kept_and_not_as_late():
    record = deployed_record(Run(default(), [6, 1, 1, 1, 1], 2).reports[-1])
    assert (record["kept"], record["late"], record["staleness"]) == (5, [], {"1000": 1})


def test_nodes_of_about_one_speed_give_the_synchronous_run():
    seconds = [1.0, 1.1, 1.2, 1.3, 1.7]
    synchronous = Run(configured_strategy(FedAvg(fraction_evaluate=0.0), {}), seconds, 3)
    assert torch.equal(Run(default(), seconds, 3).models[-1], synchronous.models[-1])


@pytest.mark.slow
def test_a_slow_node_gets_only_the_changes_that_it_missed():
    reports = Run(default(), [2, 1, 1, 1, 1], 10, lambda w, i: {name: 0.99 * array for name, array in w.items()}).reports
    change = reports[1].bytes_sent / 5
    assert all(report.forms.keys() == {"replica"} and report.bytes_sent < 6.5 * change for report in reports[1:])


@pytest.mark.slow
def test_evaluation_does_not_wait_for_a_slow_node_or_keep_it_from_training():
    run = Run(configured_strategy(FedAvg(), CONFIG), [6, 1, 1, 1, 1], 9)
    assert np.diff(run.ends)[2:].tolist() == [2] * 7
    assert run.sent["evaluate", 0] == 1 and run.sent["train", 0] == 3
    assert run.result.evaluate_metrics_clientapp[9]["robustcomp.evaluated"] == 4


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "holds_up"), [(16, False), (18, True)])
def test_a_node_may_be_sixteen_times_as_slow(factor, holds_up):
    run = Run(mean(), [factor, 1, 1], 70, mods=DENSE)
    assert (max(np.diff(run.ends)[1:]) > 1.5) == holds_up


@pytest.mark.slow
def test_a_round_waits_for_a_node_whose_update_is_too_old():
    run = Run(mean(arrivals=Arrivals(asynchronous=True, straggler_factor=None)), [100, 1, 1], 40, mods=DENSE)
    assert all(len(counted(report)) == 3 for report in run.reports)
    assert max(age for report in run.reports for age in report.staleness.values()) == 32


@pytest.mark.slow
def test_a_node_that_hangs_stands_in_up_to_the_limit_and_costs_two_waits():
    run = Run(mean(), [[1, 1e9], 1, 1], 40, mods=DENSE)
    assert [1000 in counted(report) for report in run.reports] == [True] * 33 + [False] * 7
    assert sum(np.diff(run.ends) > 2) == 2


@pytest.mark.parametrize("arrivals", [ASYNCHRONOUS, None], ids=["asynchronous", "synchronous"])
@pytest.mark.parametrize("restarts", [True, False])
def test_a_node_that_lost_its_message_in_a_restart_is_asked_again_at_once(monkeypatch, arrivals, restarts):
    def get_nodes(grid):
        return [
            SimpleNamespace(node_id=1000, last_activated_at=datetime(2999 if restarts else 2000, 1, 1, tzinfo=UTC).isoformat())
        ]

    monkeypatch.setattr(InProcessGrid, "get_nodes", get_nodes, raising=False)
    last = Run(mean(arrivals=arrivals), [[1, 1e9, 1, 1], 1, 1], 4, mods=DENSE).reports[-1]
    assert last.late == (() if restarts else (1000,))


@pytest.mark.parametrize(("seconds", "level"), [(90, "INFO"), (400, "WARNING")])
def test_a_synchronous_run_names_the_setting_when_it_waits_long_or_leaves_a_node_out(caplog, seconds, level):
    with caplog.at_level(level, logger="flwr"):
        Run(mean(arrivals=None), [seconds, 20, 20], 14, mods=DENSE)
    assert caplog.text.count("robustcomp.arrivals.asynchronous = true") == 1


# -- what stands in ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_slow_node_with_most_of_the_data_does_not_make_the_run_diverge():
    run = Run(mean(), [8, 1, 1, 1], 40, lambda w, i: {name: 0.2 * x for name, x in w.items()}, DENSE, [97, 1, 1, 1])
    assert run.models[-1].norm() < 0.05 * run.models[0].norm()


def test_a_late_update_does_not_take_the_model_past_the_point_where_its_node_ended():
    run = Run(mean(), [6, 1, 1, 1], 14, lambda w, i: {name: 0.3 * x for name, x in w.items()}, DENSE)
    assert all(after @ MODEL_VECTOR > 0 for after in run.models)


@pytest.mark.slow
def test_a_stand_in_keeps_its_weight_where_the_others_pull_against_it():
    def train(w, partition):
        return {name: array + 0.5 * ((4.0 if partition == 0 else 0.0) - array) for name, array in w.items()}

    assert Run(mean(), [6, 1, 1, 1], 40, train, DENSE).models[-1].mean() == pytest.approx(1.0, abs=0.02)


def test_a_stand_in_that_is_shortened_to_zero_is_not_kept():
    run = Run(mean(), [9, 1, 1], 4, lambda w, i: {name: (0.5 if i else 0.9) * x for name, x in w.items()}, DENSE)
    last = run.reports[-1]
    assert (last.kept, last.spent, last.trimmed, last.missed) == ((1001, 1002), [1000], {}, [])
    assert torch.allclose(run.models[-1], 2 / 3 * run.models[-2], atol=1e-6)


def test_each_update_of_a_slow_node_counts_once_even_if_the_model_has_outrun_it():
    reports = Run(mean(), [6, 1, 1], 14, lambda w, i: {name: 0.98 * x for name, x in w.items()}, DENSE).reports[3:]
    assert [r.round_ for r in reports if 1000 in r.kept] == [r.round_ for r in reports if r.overdue] == [7, 13]


@pytest.mark.parametrize("granularity", ["model", "array"])
def test_a_stand_in_is_read_under_the_rotation_of_its_own_round(granularity):
    def train(w, partition):
        return {name: array - 5 * MODEL[name] * (partition == 0) for name, array in w.items()}

    packing = Packing(Arraywise(bits=4), granularity)
    run = Run(mean(packing), [9, 1, 1, 1, 1], 2, train, [CompressionMod(packing)])
    step, wanted = run.models[1] - run.models[2], 0.8 * MODEL_VECTOR  # the first round went a fifth of the way
    assert run.reports[1].stand_ins == (1000,) and (step - wanted).norm() < 0.2 * wanted.norm()


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(COMPRESSORS))
def test_every_compressor_works_or_is_refused(name):
    try:
        packing = Packing(COMPRESSORS[name](), "array")
    except (TypeError, ConfigurationError):
        packing = Packing(COMPRESSORS[name](**{"rank": 2} if name == "low-rank" else {"ratio": 0.5}), "array")
    if packing.changing and name != "arraywise":
        with pytest.raises(ConfigurationError, match=f"^arrivals.asynchronous must be False with the compressor {name}"):
            mean(packing)
        return
    run = Run(mean(packing), [2, 1, 1], 4, mods=[CompressionMod(packing)])
    assert all(report.kept == (1000, 1001, 1002) and not report.skipped for report in run.reports)


class Reading(FedAvg):
    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        assert len([reply.content["arrays"].to_numpy_ndarrays() for reply in replies]) == 5
        return super().aggregate_train(server_round, replies)


def slowly(w, partition):
    """Take a tenth of the step. After whole steps, the default defence drops an old update as unlike the new ones."""
    return {name: 0.9 * w[name] + 0.1 * array for name, array in towards_zero(w, partition).items()}


@pytest.mark.slow
@pytest.mark.parametrize(("stock", "train"), [(FedAdam, towards_zero), (FedMedian, towards_zero), (Reading, slowly)])
def test_the_apps_strategy_gets_a_reply_of_every_node(stock, train):
    run = Run(default(stock), [3, 1, 1, 1, 1], 6, train)
    assert all(len(counted(report)) == 5 and not report.skipped for report in run.reports)
    assert run.reports[-1].stand_ins == (1000,) and run.models[-1].norm() < run.models[0].norm()


def test_rounds_wait_for_all_if_the_nodes_get_different_models():
    class Personal(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            first, *others = super().configure_train(server_round, arrays, config, grid)
            content = RecordDict({**first.content, "arrays": to_arrays({name: 2 * x for name, x in MODEL.items()})})
            return [Message(content, first.metadata.dst_node_id, "train"), *others]

    assert Run(default(Personal), [3, 1, 1, 1, 1], 3).ends == [0, 3, 6, 9]


@pytest.mark.slow
def test_under_a_memory_limit_kept_updates_wait_in_files(monkeypatch):
    files, mapped = [], validation.mapped
    monkeypatch.setattr(validation, "mapped", lambda parts: files.append(parts) or mapped(parts))
    limited = Run(default(**{"arrivals.memory_limit": 1.0}), [3, 1, 1, 1, 1], 5)
    assert len(files) >= 25 and torch.equal(limited.models[-1], Run(default(), [3, 1, 1, 1, 1], 5).models[-1])


@pytest.mark.slow
def test_a_resumed_run_waits_for_all_nodes_once(tmp_path):
    Run(Checkpointed(strategy := default(), tmp_path), [6, 1, 1, 1, 1], 4)
    assert pickle.loads(pickle.dumps(strategy)).reports == strategy.reports
    Run(Checkpointed(strategy := default(), tmp_path), [6, 1, 1, 1, 1], 7)
    assert [(report.round_, report.staleness) for report in strategy.reports] == [(5, {}), (6, {1000: 1}), (7, {1000: 2})]
    assert all(len(counted(report)) == 5 for report in strategy.reports)


def test_late_replies_of_the_default_compressor_count_in_the_next_round():
    config = {"robustcomp.arrivals.deadline": 2.0, "robustcomp.arrivals.late": "next"}
    reports = Run(configured_strategy(FedAvg(fraction_evaluate=0.0), config), [2.5, 1, 1, 1, 1], 2).reports
    assert [(len(report.kept), report.staleness) for report in reports] == [(4, {}), (5, {1000: 1})]


# -- timing buys no influence -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@given(
    honest=st.lists(st.lists(st.sampled_from([1.0, 1.0, 1.4, 2.0, 6.0]), min_size=1, max_size=3), min_size=5, max_size=5),
    byzantine=st.lists(st.lists(st.sampled_from([0.0, 0.9, 1.6, 7.0, 40.0]), min_size=1, max_size=4), min_size=2, max_size=2),
    scale=st.sampled_from([-1e6, -3.0, 0.0, 1.4]),
)
@settings(max_examples=effort(8, 300), deadline=None, derandomize=True)
def test_no_timing_gets_past_the_guarantee(honest, byzantine, scale):
    longest = 0.0

    def train(w, partition):
        nonlocal longest
        trained = towards_zero(w, partition)
        if partition >= 5:
            return {name: array - scale * (array - trained[name]) for name, array in w.items()}
        longest = max(longest, float((flat(w) - flat(trained)).norm()))
        return trained

    strategy = RobustCompressed(compressor=Identity(), trim=2, arrivals=ASYNCHRONOUS, fraction_evaluate=0.0)
    run = Run(strategy, [*honest, *byzantine], 10, train, DENSE)
    for report in run.reports:
        assert sorted([*counted(report), *report.trimmed]) == list(range(1000, 1007))  # each node once, however fast
        assert 2 * len(report.staleness) <= 7 and len(report.trimmed) <= 2 and not report.weakened
        assert report.step <= 1.5 * longest * (1 + 1e-5)
    assert max(np.diff(run.ends)[1:]) <= 1.5 * 2 * max(map(max, honest))  # a busy node finishes, and trains once more


def test_a_late_reply_stands_in_only_where_its_node_is_asked():
    strategy = mean(fraction_train=0.5)
    strategy.history.sampling.seed = 0
    reports = Run(strategy, [5, 5, 1, 1, 1, 1, 1, 1], 20, mods=DENSE).reports
    assert all(len(counted(report)) == 4 for report in reports) and any(report.stand_ins for report in reports)


def test_a_node_cannot_pass_off_a_late_update_as_that_of_a_later_round(caplog):
    def misdate(message, context, call_next):
        for record in message.content.config_records.values() if context.node_config["partition-id"] == 0 else ():
            if record.get("server-round") == 2:
                record["server-round"] = 4
        return call_next(message, context)

    reports = Run(default(), [3, 1, 1, 1, 1], 4, mods=[misdate, configured_mod]).reports
    assert "the late reply of node partition-0 [1000] is not used (wire)" in caplog.text
    assert [report.staleness for report in reports] == [{}, {1000: 1}, {1000: 2}, {}]


def test_quick_errors_set_no_pace():
    def fail(message, context, call_next):
        if context.node_config["partition-id"] < 3 and message.content["config"]["server-round"] > 1:
            raise ValueError("out of memory")
        return call_next(message, context)

    report = Run(mean(), [0, 0, 0, 1, 1], 2, mods=[fail, *DENSE]).reports[-1]
    assert report.kept == (1003, 1004) and not report.staleness


# -- refusals ---------------------------------------------------------------------------------------------------------------


def test_what_waits_for_all_nodes_is_refused():
    class Whole(InProcessGrid):
        whole_rounds = True

    with Whole(app(lambda w: w, DENSE), 3) as grid, pytest.raises(ConfigurationError, match="must be false with Whole"):
        mean().start(grid, to_arrays(MODEL))
    with InProcessGrid(app(lambda w: w, DENSE), 3) as grid:
        with pytest.raises(ConfigurationError, match=r"must be false unless the rounds run on strategy.begin\(grid\)"):
            mean().configure_train(1, to_arrays(MODEL), ConfigRecord(), grid)
        with pytest.raises(ConfigurationError, match="must be false under a wrapper for differential"):
            mean().start(grid, to_arrays(MODEL), train_config=ConfigRecord({"clipping_norm": 1.0}))


# -- traffic ----------------------------------------------------------------------------------------------------------------


def test_a_late_reply_counts_as_traffic_in_the_round_that_it_comes_in():
    reports = Run(mean(), [3, 1, 1], 4, mods=DENSE).reports
    assert [3 * report.bytes_received / reports[0].bytes_received for report in reports] == [3, 2, 2, 3]


def test_records_count_a_change_that_reached_the_nodes_for_evaluation():
    strategies = (configured_strategy(FedAvg(fraction_evaluate=share), {}) for share in (0.0, 1.0))
    without, evaluated = ([deployed_record(r)["bytes_sent"] for r in Run(s, [1, 1, 1], 3).reports] for s in strategies)
    assert evaluated == without and min(without) > 0
