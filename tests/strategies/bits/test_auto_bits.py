"""Runs in which the server chooses the bits of each array."""

import logging

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from flwr_robustcomp import Checkpointed, ConfigurationError, Settings, configured_mod, configured_strategy, wire
from flwr_robustcomp.compressors.arraywise.folding import affordable_folds, sampled_places, spread_of_weights
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.wire.downlink.records import HEADER
from tests.support.effort import effort
from tests.support.federation import Federation, noise, record, values
from tests.support.low_rank_training import QUARTER, START, bits, error, have_equal_replicas, non_iid, regression

SHAPE = (256, 256)
WEIGHTS = noise(0, shape=SHAPE)


def drift(rate, own=1.0):
    """Return a training whose update does not depend on the model: a common direction, and ``own`` times a random one."""

    def fit(model, node, round_):
        return {
            name: w + np.float32(rate) * (noise(1, shape=w.shape) + np.float32(own) * noise(2, node, round_, shape=w.shape))
            for name, w in model.items()
        }

    return fit


def folds(federation, round_):
    request = next(sent[0][0] for (kind, number, _), sent in federation.wire.items() if (kind, number) == ("train", round_))
    return wire.offer.subspace(request).by_array


@pytest.mark.parametrize(("setting", "most"), [("auto", 32), (0.25, 8), (0.3, 6), (0.9, 2)])
def test_a_pretrained_layer_folds_as_far_as_allowed_and_a_new_head_does_not(setting, most):
    federation = Federation(drift(0.001), bits=setting)
    federation.run({"w": WEIGHTS, "head": 0.01 * WEIGHTS}, 4)
    assert [folds(federation, round_) for round_ in (1, 2, 3, 4)] == [(1, 1)] + 3 * [(most, 1)]
    assert bits(federation, 4) == pytest.approx([(2 / most + 2) / 2] * 2, rel=0.02)
    assert not federation.faults and have_equal_replicas(federation, 4)


def test_a_model_that_bears_no_noise_has_the_curve_and_the_bytes_of_two_bits():
    ours, theirs = (Federation(bits=setting, strategy={"seed": 0}) for setting in ("auto", 2))
    np.testing.assert_allclose(ours.run()["w"], theirs.run()["w"], atol=0.02)
    assert bits(ours, 4) == pytest.approx(bits(theirs, 4), rel=0.003)


@pytest.mark.parametrize("seed", range(effort(3, 40)))
def test_the_noise_of_a_run_stays_small_beside_the_weights(seed):
    rng = np.random.default_rng(seed)
    rate = np.float32(10 ** rng.uniform(-1.5, -1))

    def fit(model, node, round_):
        return {"w": model["w"] + rate * noise(seed, node, round_, shape=SHAPE)}

    federation = Federation(fit, bits="auto", strategy={"trim": 0})
    added = federation.run({"w": WEIGHTS}, 16)["w"] - Federation(fit, mod=None).run({"w": WEIGHTS}, 16)["w"]
    assert folds(federation, 4) > (1,)
    assert added.std() < 0.4 * WEIGHTS.std()


def test_the_budgets_of_all_rounds_add_up_to_that_bound():
    variance = sum(affordable_folds(1.0, 1.0, 0.0, round_) - 1 for round_ in range(2, 10_000))
    assert variance**0.5 == pytest.approx(0.4, rel=0.02)


def test_an_array_that_repeats_its_steps_folds_less():
    def fit(model, node, round_):
        steps = {"steady": noise(1, node, shape=SHAPE), "wandering": noise(1, node, round_, shape=SHAPE)}
        return {name: model[name] + np.float32(0.02) * step for name, step in steps.items()}

    federation = Federation(fit, bits="auto")
    federation.run({"steady": WEIGHTS, "wandering": WEIGHTS}, 5)
    steady, wandering = folds(federation, 5)
    assert 1 < steady <= wandering / 4


def test_an_offset_or_a_huge_row_is_no_room_for_noise():
    weights = WEIGHTS + 100
    weights[0] *= 1e4
    assert spread_of_weights(weights.take(sampled_places(weights.size))) == pytest.approx(1, rel=0.1)


def test_nor_are_the_rows_that_nobody_trains():
    def fit(model, node, round_):
        model["w"][:16] = drift(0.05)(model, node, round_)["w"][:16]
        return model

    federation = Federation(fit, bits="auto")
    federation.run({"w": WEIGHTS}, 2)
    assert folds(federation, 2) <= (2,)


def test_an_embedding_is_measured_in_the_rows_that_train():
    def fit(model, node, round_):
        model["w"][300:364] += np.float32(0.02) * noise(node, round_, shape=(64, 256))
        return model

    federation = Federation(fit, bits="auto")
    federation.run({"w": noise(0, shape=(512, 256))}, 4)
    assert folds(federation, 4) >= (16,)


@pytest.mark.parametrize("shape", [(2048, 32), (2704, 128)])
def test_both_layouts_of_a_layer_get_the_same_folds(shape):
    federation = Federation(drift(0.004), bits="auto")
    federation.run({"outputs first": noise(0, shape=shape).T.copy(), "outputs last": noise(0, shape=shape)}, 2)
    assert folds(federation, 2) == (8, 8)


@pytest.mark.parametrize("seed", range(effort(6, 60)))
def test_a_minority_does_not_move_the_folds(seed):
    rng = np.random.default_rng(seed)
    factors = [[-1] * 4, [0] * 4, [1e6] * 4, [1, 4, -4, 4], [1, 1, np.nan, 1], rng.uniform(-4, 4, 4)][seed % 6]

    def fit(model, node, round_):
        return drift(0.004 * (factors[round_ - 1] if node < 2 else 1), own=0.5)(model, node + 10 * seed, round_)

    federation = Federation(fit, nodes=10, bits="auto", strategy={"name": "norm-threshold", "trim": 2})
    federation.run({"w": WEIGHTS}, 4)
    assert {folds(federation, round_) for round_ in (2, 3, 4)} == {(8,)}
    assert not any(report.skipped for report in federation.strategy.reports)


@pytest.mark.parametrize("step_size", [0.1, 10.0])
def test_the_budget_counts_the_step_that_the_server_takes(step_size):
    federation = Federation(drift(0.004 / step_size), bits="auto", strategy={"step_size": step_size})
    federation.run({"w": WEIGHTS}, 2)
    assert folds(federation, 2) == (8,)


def test_only_the_array_that_overshoots_unfolds_and_it_does_so_at_once(caplog):
    def fit(model, node, round_):
        return drift(0.001)(model, node, round_) | {"solved": WEIGHTS}

    federation = Federation(fit, bits="auto", downlink={"exact": True})
    model = federation.run({"w": WEIGHTS, "solved": WEIGHTS + 0.001 * noise(5, shape=SHAPE)}, 14)
    assert min(folds(federation, 2)) > 1
    assert folds(federation, 4) == folds(federation, 14) == (32, 1)
    assert (model["solved"] - WEIGHTS).std() < 0.001
    assert ["solved" in line for line in caplog.messages if "bits rise" in line] == [True]


@pytest.mark.parametrize("factor", [30, np.nan], ids=["grow", "fail"])
def test_the_server_suspects_its_noise_if_several_nodes_change_at_once(factor, caplog):
    def fit(model, node, round_):
        return drift(0.001 * (factor if round_ == 3 and node < 2 else 1))(model, node, round_)

    federation = Federation(fit, bits="auto")
    federation.run({"w": WEIGHTS}, 12)
    assert [folds(federation, round_) for round_ in (3, 4, 11, 12)] == [(32,), (1,), (1,), (32,)]
    assert caplog.text.count("bits rise") == 1
    assert not any(report.findings or report.trimmed for report in federation.strategy.reports)


def test_an_array_that_becomes_small_beside_the_others_has_not_overshot():
    def fit(model, node, round_):
        frozen = {"body": model["body"]} if round_ < 3 else {}
        return drift(0.001)(model, node, round_) | {"body": model["body"] * np.float32(1.00001)} | frozen

    federation = Federation(fit, nodes=3, bits="auto")
    federation.run({"body": noise(0, shape=(1100, 1024)), "head": WEIGHTS[:16]}, 3)
    assert folds(federation, 2) == (1, 2)
    assert not federation.faults


def test_the_signs_change_even_if_the_apps_strategy_keeps_its_models_to_itself():
    class Keeping(FedAvg):
        def aggregate_train(self, server_round, replies):
            means.append(values(super().aggregate_train(server_round, replies)[0])["w"])
            return None, None

    means = []
    federation = Federation(drift(0.01, own=0), compressor={"bits": 0.5}, downlink="dense")
    federation.run({"w": WEIGHTS}, 8, strategy=configured_strategy(Keeping(fraction_evaluate=0.0), federation.config))
    assert (np.mean(means, axis=0) - WEIGHTS - 0.01 * noise(1, shape=SHAPE)).std() < 0.005


def test_hindsight_does_not_judge_by_the_biases_alone_when_the_folds_change():
    def fit(model, node, round_):
        sign = -1 if (node, round_) == (0, 1) else 1
        return drift(0.001, own=0.3)(model, node, round_) | {"bias": model["bias"] + np.float32(sign * 0.0001)}

    federation = Federation(fit, bits="auto")
    federation.run({"w": WEIGHTS, "bias": WEIGHTS[0]}, 2)
    assert folds(federation, 2) == (32, 1)
    assert min(federation.strategy.reports[1].weights.values()) == pytest.approx(1 / 5, rel=0.05)


def test_longer_folded_updates_are_not_taken_for_a_change_of_the_nodes():
    federation = Federation(drift(0.001, own=0.3), nodes=3, bits="auto")
    federation.run({"w": WEIGHTS, "bias": WEIGHTS[0]}, 5)
    assert not federation.strategy.history.monitor.changes.changes


def test_the_apps_strategy_never_sees_a_skipped_round():
    class Counting(FedAvgM):
        rounds = ()

        def aggregate_train(self, server_round, replies):
            self.rounds += (server_round,)
            return super().aggregate_train(server_round, replies)

    stock = Counting(server_momentum=0.5, fraction_evaluate=0.0)
    federation = Federation(regression(512, 0.5), compressor=QUARTER)
    federation.run(START, 4, strategy=configured_strategy(stock, federation.config))
    assert [report.round_ for report in federation.faults] == [2]
    assert stock.rounds == (1, 3, 4)


@pytest.mark.parametrize("flowers", [True, False])
def test_an_adaptive_server_optimiser_gets_two_bits(flowers, caplog):
    step = {} if flowers else {"step": {"name": "adam", "step_size": 0.001}}
    federation = Federation(drift(0.001), bits="auto", **step)
    federation.run(
        {"w": WEIGHTS}, 2, strategy=configured_strategy(FedAdam(eta=0.001) if flowers else FedAvg(), federation.config)
    )
    assert bits(federation, 2)[0] == pytest.approx(2, rel=0.02)
    assert caplog.text.count("bits rise") == 1


@pytest.mark.parametrize("feature", ["sampling", "late replies", "root"])
def test_it_trains_as_well_as_two_bits_together_with(feature):
    fit = regression(rate=0.1)
    table = {"arrivals": {"asynchronous": True}} if feature == "late replies" else {}
    options = {
        "sampling": {"fraction_train": 0.7},
        "root": {"root": lambda round_, arrays: record(fit(values(arrays), 9, round_))},
    }
    errors = []
    for setting in (2, "auto"):
        federation = Federation(fit, nodes=6, bits=setting, **table)
        if table:
            federation.grid = ClockedGrid(federation.grid, lambda node, size: 2.5 if node == 0 else 1.0)
        errors.append(error(federation.run(START, 10, **options.get(feature, {}))))
    assert errors[1] < errors[0] + 0.07
    assert not federation.faults and bits(federation, 10)[0] < 0.5


@pytest.mark.parametrize(("fit", "pause"), [(non_iid, 1), (non_iid, 4), (regression(), 3)])
def test_an_extended_run_has_the_model_of_one_that_was_planned_longer(fit, pause, tmp_path):
    whole, parted = (Federation(fit, nodes=6, bits="auto", strategy={"seed": 0}) for _ in range(2))
    for rounds in (pause, 6):
        resumed = parted.run(START, rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(resumed["w"], whole.run(START, 6)["w"])
    assert folds(parted, 6) > (1,)


def test_a_node_that_once_could_not_read_the_rounded_model_gets_changes_again():
    def mod(message, context, call_next):
        header = message.content.get(HEADER)
        if header and context.node_config["partition-id"] == 0 and message.content["config"]["server-round"] == 1:
            message.content[HEADER] = ConfigRecord({**header, "format": 99})
        return configured_mod(message, context, call_next)

    federation = Federation(drift(0.001), mod=mod, bits="auto")
    federation.run({"w": WEIGHTS}, 5)
    assert federation.strategy.reports[0].resent
    assert federation.bytes_down("train", 5, 0) == federation.bytes_down("train", 5, 1)


def test_the_log_has_the_real_saving_and_the_costly_array_early_and_at_the_end(caplog):
    caplog.set_level(logging.INFO, "flwr")
    federation = Federation(drift(0.001), bits="auto")
    federation.run({"body": WEIGHTS, "head": 0.01 * WEIGHTS}, 5)
    early, costly, cheap, last, _, _ = (line for line in caplog.records if line.module == "savings")
    whole_run = 64 / np.mean([sum(bits(federation, round_)) for round_ in range(1, 6)])
    assert early.args[0] == 3
    assert last.args == pytest.approx((5, 64 / sum(bits(federation, 5)), 1, 5, whole_run), rel=0.02)  # with the configs
    assert costly.message.index("97.0%") < costly.message.index("head")
    assert "body" in cheap.message


@pytest.mark.parametrize(
    "table",
    [{"bits": "auto", "error_feedback": True}, {"compressor.adaptive": True}, {"bits": "Auto"}, {"downlink.bits": 5}],
    ids=str,
)
def test_a_bad_setting_gets_one_line(table):
    with pytest.raises(ConfigurationError, match=r"^[^\n]* must be [^\n]*, got [^\n]*$"):
        Settings.from_run_config({f"robustcomp.{key}": value for key, value in table.items()})
