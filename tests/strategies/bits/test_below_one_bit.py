"""Whole runs at a fixed rate below one bit, together with the other features."""

import numpy as np
import pytest
import torch
from flwr.client import NumPyClient
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg, FedAvgM, FedMedian

from flwr_robustcomp import Checkpointed, ConfigurationError, Settings, configured_mod, configured_strategy, wire
from flwr_robustcomp.simulations.attacks import Collusion
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from tests.support import old_apps
from tests.support.control_variates import summed
from tests.support.effort import effort
from tests.support.federation import Federation, noise, record, values
from tests.support.low_rank_training import (
    BASIS,
    OPTIMUM,
    QUARTER,
    SHAPE,
    START,
    bits,
    error,
    have_equal_replicas,
    non_iid,
    regression,
)

DENSE = 4 * 128 * 1024


@pytest.mark.parametrize(("setting", "dtype"), [(0.25, "f4"), (0.5, "f2"), (0.25, "f8"), (1, "f4"), (4, "f4")])
def test_one_setting_holds_for_both_directions(setting, dtype):
    federation = Federation(regression(), **({"bits": setting} if setting >= 1 else {"compressor": {"bits": setting}}))
    assert error(federation.run({"w": START["w"].astype(dtype)}, 10)) < 0.15
    assert not federation.faults
    for round_ in range(3, 11):
        assert bits(federation, round_) == pytest.approx((setting * 4 / int(dtype[1]),) * 2, rel=0.03)
        assert have_equal_replicas(federation, round_)


def test_frozen_arrays_and_untouched_rows_stay_exact():
    def fit(model, node, round_):
        return model | {"w": np.vstack([regression()(model, node, round_)["w"][:100], model["w"][100:]])}

    federation = Federation(fit, compressor=QUARTER)
    model = federation.run(START | {"frozen": OPTIMUM}, 5)
    assert model["frozen"].tobytes() == federation.received["train", 5, 0]["frozen"].tobytes() == OPTIMUM.tobytes()
    assert model["w"][100:].tobytes() == START["w"][100:].tobytes()
    assert federation.bytes_down("train", 5, 0) < DENSE / 120


@pytest.mark.parametrize("senders", [2, 5])
def test_a_large_array_stays_exact_only_if_most_nodes_need_that(senders):
    def fit(model, node, round_):
        variances = abs(model["variances"]) * np.float32(0.5)
        variances[0, 0] *= 1 if node < senders else -1
        return regression()(model, node, round_) | {"variances": variances}

    federation = Federation(fit, compressor=QUARTER, strategy={"trim": 0})
    model = federation.run(START | {"variances": np.ones((200, 200), "f4")}, 1)
    assert not federation.faults
    assert model["variances"].mean() == pytest.approx(0.5, abs=0.02)
    assert np.allclose(model["variances"], 0.5) == (senders == 5)


@pytest.mark.parametrize(("attackers", "rooted"), [(1, False), (3, True)])
def test_the_defence_and_the_root_drop_reversed_updates(attackers, rooted):
    def fit(model, node, round_):
        return regression(rate=-0.3 if node < attackers else 0.3)(model, node, round_)

    federation = Federation(fit, compressor=QUARTER)
    root = {"root": lambda round_, arrays: record(fit(values(arrays), 9, round_))} if rooted else {}
    assert error(federation.run(START, 6, **root)) < 0.25
    assert {federation.grid.partition_of[node] for node in federation.strategy.reports[-1].trimmed} == {*range(attackers)}


def test_the_momentum_speeds_training_up_and_costs_no_bytes():
    federation = Federation(non_iid, nodes=6, compressor=QUARTER)
    without = Federation(non_iid, nodes=6, compressor=QUARTER, strategy={"stages": {"catch-up": False}})
    whole = Federation(non_iid, nodes=6, compressor=QUARTER, strategy={"stages": {"catch-up": {"cancelling": 100}}})
    error_without = error(without.run(START, 16), 7)
    assert error(whole.run(START, 16), 7) < 0.85 * error_without
    assert error(federation.run(START, 16), 7) < 0.9 * error_without  # these updates partly agree, so the momentum fades
    assert max(bits(federation, round_)[1] for round_ in range(4, 17)) < 0.26


class Reading(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, list(replies))


@pytest.mark.parametrize(
    "make",
    [
        lambda: Reading(),
        lambda: FedMedian(),
        lambda: FedAvg(fraction_train=0.5, fraction_evaluate=0.0),
        lambda: FedAvgM(server_momentum=0.5),
        lambda: FedAdam(eta=0.3, tau=0.1, beta_1=0.3),
    ],
    ids=["subclass", "median", "sampling", "momentum", "adam"],
)
def test_the_apps_own_strategy_trains(make):
    federation = Federation(regression(), nodes=6, compressor=QUARTER)
    assert error(federation.run(START, 12, strategy=configured_strategy(make(), federation.config))) < 0.25
    assert not federation.faults
    assert bits(federation, 12)[0] < 0.26


def test_control_variates_that_the_nodes_replace_do_not_drift(caplog):
    ours, theirs = summed(shape=SHAPE, compressor=QUARTER)["c"], summed(shape=SHAPE, mod=None)["c"]
    assert np.linalg.norm(ours - theirs) < 0.02 * np.linalg.norm(theirs)
    assert caplog.text.count("The bits rise") == 1


def test_replies_that_are_padded_with_zeros_stay_small_and_train():
    held = np.arange(128)[:, None] < np.array([64, 64, 96, 128, 128])[:, None, None]

    class ByRank(FedAvg):
        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            return record({"w": values(mean)["w"] / held.mean(axis=0, dtype="f")}), metrics

    federation = Federation(
        lambda model, node, round_: {"w": regression()(model, node, round_)["w"] * held[node]}, compressor=QUARTER
    )
    final = federation.run(START, 6, strategy=configured_strategy(ByRank(fraction_evaluate=0.0), federation.config))
    assert error(final) < 0.25 and max(bits(federation, 6)) < 0.3


def test_a_strategy_may_change_the_form_of_the_model():
    class Pruning(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            return record({"w": values(arrays)["w"][: 128 - 50 * (server_round > 1)]}), metrics

    federation = Federation(lambda model, node, round_: {"w": 0.99 * model["w"]}, compressor=QUARTER)
    assert federation.run(START, 4, strategy=configured_strategy(Pruning(), federation.config))["w"].shape == (78, 1024)
    assert not federation.faults


@pytest.mark.parametrize("size", [1e30, 3e38])
def test_a_huge_update_that_is_not_folded_costs_only_its_node(size):
    def fit(model, node, round_):
        return regression()(model, node, round_) if node else {"w": np.full(SHAPE, size, "f4")}

    federation = Federation(fit, compressor=QUARTER)
    assert error(federation.run(START, 3)) < 0.5
    assert [len(report.kept) for report in federation.strategy.reports] == [4, 4, 4]


def test_an_app_of_the_old_api_folds_its_updates():
    class Client(NumPyClient):
        def fit(self, parameters, config):
            assert not config
            return [regression()({"w": parameters[0]}, 0, 0)["w"]], 1, {}

    stock = OldFedAvg(initial_parameters=old_apps.parameters([START["w"]]), min_available_clients=4, fraction_evaluate=0.0)
    app = old_apps.client_app([configured_mod], lambda partition: Client())
    strategy = old_apps.run(app, lambda: configured_strategy(stock, {"robustcomp.compressor.bits": 0.25}), rounds=6)
    assert error({"w": strategy.models[-1][0]}) < 0.25
    assert strategy.reports[-1].bytes_received < 4 * DENSE / 120


@pytest.mark.parametrize("arrivals", [{"asynchronous": True}, {"deadline": 2.0, "late": "next"}], ids=str)
def test_a_late_reply_counts_and_gets_no_second_gain(arrivals):
    def fit(model, node, round_):
        return regression(rank=4 + (node == 0), rate=0.1)(model, node, round_)

    progress = {}
    wanted = (OPTIMUM - START["w"]) @ BASIS[:, 4]  # by the slow node alone
    for setting in (2, 0.25):
        federation = Federation(fit, compressor={"bits": setting}, arrivals=arrivals)
        federation.grid = ClockedGrid(federation.grid, lambda node, size: 2.5 if node == 0 else 1.0)
        progress[setting] = wanted @ (federation.run(START, 12)["w"] - START["w"]) @ BASIS[:, 4]
    assert progress[0.25] > 0.6 * progress[2] > 0
    assert not federation.faults
    late = [
        (report.norms[node], np.median([*report.norms.values()]))
        for report in federation.strategy.reports
        for node in report.staleness
    ]
    assert late and all(norm < 2 * median for norm, median in late)


def test_colluders_get_the_whole_of_their_update_through():
    class Uphill(Collusion):
        name = "uphill"

        def craft(self, seen, state):
            direction = seen.sketch(torch.from_numpy(OPTIMUM).ravel())
            return direction * seen.norms[0] / direction.norm(), state

    def mod(message, context, call_next):
        return Accomplice(partitions=[0])(message, context, lambda *request: configured_mod(*request, call_next))

    federation = Federation(regression(), mod=mod, compressor=QUARTER)
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), federation.config)
    federation.grid = ColludingGrid(federation.grid, Uphill(), server=strategy)
    federation.run(START, 1, strategy=strategy)
    attacker, *honest = (norm for _, norm in sorted(strategy.reports[0].norms.items()))
    assert attacker / honest[0] == pytest.approx(1.065, abs=0.02)  # two bits lengthen any vector by that


@pytest.mark.parametrize("feedback", [False, True])
def test_norm_threshold_trains_with_and_without_error_feedback(feedback):
    table = {"compressor": {"bits": 0.5}, "error_feedback": feedback, "strategy": {"name": "norm-threshold", "trim": 1}}
    federation = Federation(regression(rate=0.15), **table)
    assert error(federation.run(START, 20)) < 0.25
    assert not federation.faults
    assert max(bits(federation, 10)) < 0.52


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(6, 100)))
def test_a_solver_that_converges_within_a_round_never_diverges_silently(seed, caplog):
    rng = np.random.default_rng(seed)
    rank = [1024, 512, 256, 128, 64, 16][seed % 6]
    federation = Federation(regression(rank, rng.uniform(0.5, 1)), nodes=3, compressor={"bits": float(rng.choice([0.25, 0.5]))})
    assert error(federation.run(START, 25), rank) < 0.3
    rises = caplog.text.count("bits rise")
    assert sum(bool(report.skipped) for report in federation.strategy.reports) <= rises
    assert rises or rank < 1024
    assert not federation.strategy._server.bits.rate.overshot or rank > 16


def test_the_bits_rise_where_the_noise_only_stalls_training():
    federation = Federation(regression(200, 1.0), nodes=3, compressor={"bits": 0.5})
    assert error(federation.run(START, 12), 200) < 0.06


def test_they_also_rise_if_the_nodes_answer_an_overshoot_with_exact_arrays():
    federation = Federation(lambda model, node, round_: {"w": OPTIMUM}, nodes=3, compressor=QUARTER)
    federation.run({"w": 0.01 * OPTIMUM}, 12)
    assert bits(federation, 2)[0] > 30
    assert bits(federation, 12)[0] == pytest.approx(2, rel=0.03)


def test_and_if_each_node_overshoots_in_rows_of_its_own():
    def fit(model, node, round_):
        model["w"][node::2] = OPTIMUM[node::2]
        return model

    assert error(Federation(fit, nodes=2, compressor=QUARTER).run(START, 25), 1024) < 0.3


def test_they_stay_where_sampled_nodes_only_undo_each_others_differences():
    def fit(model, node, round_):
        inputs = BASIS[:, :4]
        return {"w": model["w"] - (model["w"] @ inputs - noise(node, shape=(128, 4))) @ inputs.T}

    federation = Federation(fit, nodes=30, compressor=QUARTER)
    federation.run(START, 20, fraction_train=0.17)
    assert bits(federation, 20)[0] < 0.26


@pytest.mark.parametrize("feature", ["strict", "privacy", "large enough"])
def test_what_needs_two_bits_gets_them_with_one_line(feature, caplog):
    strategy = {"strict": feature == "strict"}
    small = feature == "large enough"
    federation = Federation(
        (lambda model, *_: {name: 0.9 * w for name, w in model.items()}) if small else regression(),
        compressor=QUARTER,
        strategy=strategy,
    )
    stock = FedAvg(fraction_evaluate=0.0)
    if feature == "privacy":
        stock = DifferentialPrivacyServerSideFixedClipping(stock, 1e-4, 10.0, 5)
    federation.run(
        {str(i): noise(i, shape=(48, 64)) for i in range(8)} if small else START,
        3,
        strategy=configured_strategy(stock, federation.config),
    )
    assert [feature in line for line in caplog.messages if "bits rise" in line] == [True]
    assert not federation.faults
    assert bits(federation, 1)[0] == pytest.approx(2, rel=0.03)


@pytest.mark.parametrize("unfolded", [1, 3])
def test_nodes_that_miss_the_offer_to_fold_count_in_full(unfolded):
    def mod(message, context, call_next):
        if context.node_config["partition-id"] < unfolded:
            wire.offer.withdraw(message.content, wire.offer.FOLDS)
        return configured_mod(message, context, call_next)

    federation = Federation(regression(), mod=mod, compressor=QUARTER)
    assert error(federation.run(START, 6)) < 0.25
    assert not federation.faults
    norms = federation.strategy.reports[0].norms.values()
    assert max(norms) < 1.1 * min(norms)
    assert bits(federation, 6)[0] == pytest.approx((2 * unfolded + 0.25 * (5 - unfolded)) / 5, rel=0.03)
    assert have_equal_replicas(federation, 6)


@pytest.mark.parametrize(("fit", "pause"), [(non_iid, 4), (regression(256, 1.0), 1), (regression(256, 1.0), 3)])
def test_a_resumed_run_has_the_same_model_and_the_same_bits(fit, pause, tmp_path):
    whole, parted = (Federation(fit, nodes=6, compressor=QUARTER, strategy={"seed": 0}) for _ in range(2))
    for rounds in (pause, 7):
        resumed = parted.run(START, rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(resumed["w"], whole.run(START, 7)["w"])
    assert parted.bytes_down("train", pause + 1, 0) == whole.bytes_down("train", pause + 1, 0)


@pytest.mark.parametrize(
    "table",
    [
        *({"bits": value} for value in (0, 0.03, 1.5, 5, True, "1/4", float("nan"))),
        {"bits": 0.25, "compressor": "drive"},
        {"bits": 0.25, "compressor.bits": 2},
    ],
    ids=str,
)
def test_a_bad_setting_gets_one_line(table):
    with pytest.raises(ConfigurationError, match=r"^robustcomp\.bits must be [^\n]*, got [^\n]*$"):
        Settings.from_run_config({f"robustcomp.{key}": value for key, value in table.items()})
