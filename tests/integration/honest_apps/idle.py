"""Apps in which parts of an array rest, decay or stay zero, so that rounding could fill them with noise."""

from functools import partial

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg
from numpy.linalg import norm

from tests.integration.honest_apps.app import App
from tests.support import control_variates
from tests.support.federation import SHAPE, descend, noise, record, values

PENALTIES = {
    "weak decay": lambda w: 1e-4 * w,
    "strong decay": lambda w: 0.01 * w,
    "Adam's L2": lambda w: 0.01 * np.sign(w),
}


class Reading(FedAvg):
    """Keeps the models of the last replies, in the order of the nodes."""

    def aggregate_train(self, server_round, replies):
        replies = sorted(replies, key=lambda reply: reply.metadata.src_node_id)
        self.replies = [values(reply.content["arrays"]) for reply in replies]
        return super().aggregate_train(server_round, replies)


def only_training(strategy):
    return partial(strategy, fraction_evaluate=0.0)


def body_frozen_later():
    def fit(model, node, round_):
        return descend(model, node, round_) | {"body": model["body"] + (round_ <= 2) * noise(3, node)}

    def stops_and_reaches_the_nodes(run):
        frozen = run.models[2]["body"]
        np.testing.assert_array_equal(run.final["body"], frozen)
        assert norm(run.received["train", 8, 0]["body"] - frozen) < norm(frozen) / 128

    return App({"w": noise(0), "body": noise(4)}, fit, stops_and_reaches_the_nodes, rounds=8)


def dead_filters():
    dead, start = [0, 50, 127], noise(0)
    start[dead] *= 1e-12

    def fit(model, node, round_):
        trained = descend(model, node, round_)
        trained["w"][dead] = 0.999 * model["w"][dead]
        return trained

    def get_no_noise(run):
        assert all(np.abs(model["w"][dead]).max() < 1e-10 for model in run.all_models)

    return App({"w": start}, fit, get_no_noise)


def untrained_slices(shape, axis, decay):
    start = noise(0, shape=shape)
    is_trained = np.expand_dims(np.arange(shape[axis]) % 5 > 0, [other for other in range(len(shape)) if other != axis])

    def fit(model, node, round_):
        step = 0.05 * is_trained * (noise(1, shape=shape) + noise(2, node, round_, shape=shape))
        return {"w": (decay * model["w"] + step).astype("f4")}

    def get_no_noise(run):
        for model in run.all_models:
            assert abs(model["w"] - start).max(where=~is_trained, initial=0) <= (0 if decay == 1 else 1e-4)
        assert np.mean(run.final["w"] != start) > 0.75
        assert run.reports[-1].bytes_received < 5 * start.nbytes / 12

    return App({"w": start}, fit, get_no_noise, rounds=3)


def model_from_zero():
    def is_packed(run):
        first, second = run.reports
        assert max(first.bytes_received, second.bytes_sent) < first.bytes_dense / 15

    return App({"w": 0 * noise(0)}, descend, is_packed, rounds=2)


def layer_from_zero():
    def fit(model, node, round_):
        return descend(model, node, round_) | {"b": model["b"] + noise(node).T}

    def is_packed(run):
        assert all(report.bytes_received < 5 * noise(0).nbytes / 6 for report in run.reports)

    return App({"w": noise(0), "b": 0 * noise(0).T}, fit, is_packed, rounds=2)


def layer_from_zero_beside_dead_channels():
    alive = (np.arange(SHAPE[0]) % 8 > 0)[:, None] & (np.arange(SHAPE[1]) % 8 > 0)
    start = {"new": np.zeros((SHAPE[0], 150), "f4"), "old": np.where(alive, 1, 1e-6).astype("f4") * noise(0)}

    def fit(model, node, round_):
        step = 0.01 * (noise(1) + noise(2, node, round_))
        return {"new": model["new"] + step[:, :150], "old": (0.999 * model["old"] + alive * step).astype("f4")}

    def are_packed(run):
        dense = sum(array.nbytes for array in start.values())
        assert all(report.bytes_received < 5 * dense / 12 for report in run.reports)

    return App(start, fit, are_packed, rounds=5)


def codebook(factor):
    used = (np.arange(SHAPE[0]) % 4 > 0).astype(np.float32)[:, None]
    codes = 0.3 * noise(0)

    def fit(model, node, round_):
        counts = factor * model["counts"] + (1 - factor) * used
        sums = factor * model["sums"] + (1 - factor) * used * (3 * noise(round_) + noise(5, round_, node))
        return {"counts": counts, "sums": sums, "codes": sums / counts}

    def idle_codes_keep_their_values(run):
        assert norm(run.final["codes"][::4] - codes[::4]) < 0.05 * norm(codes[::4])

    return App({"counts": np.ones_like(used), "sums": codes, "codes": codes}, fit, idle_codes_keep_their_values, rounds=8)


def moving_sums_and_counts(factor, axis, idle_from):
    def fit(model, node, round_):
        uses = np.where((np.arange(SHAPE[axis]) == 7) & (round_ >= idle_from), 0, 100)
        sums = factor * model["sums"] + (1 - factor) * np.expand_dims(uses, 1 - axis) * (noise(0) + noise(2, node, round_))
        return {"sums": sums.astype("f4"), "counts": (factor * model["counts"] + (1 - factor) * uses).astype("f4")}

    def idle_code(model):
        return model["sums"].take(7, axis) / model["counts"][7]

    def the_idle_code_keeps_its_value(run):
        early = idle_code(run.models[idle_from])
        for model in (run.received["train", 10, 0], run.final):
            assert norm(idle_code(model) - early) < 0.03 * norm(early)

    return App({"sums": noise(0), "counts": np.ones(SHAPE[axis], "f4")}, fit, the_idle_code_keeps_its_value, rounds=10)


def moving_average(factor, axis, idle_from):
    def fit(model, node, round_):
        is_used = (np.arange(SHAPE[axis]) != 7) | (round_ < idle_from)
        means = np.expand_dims(is_used, 1 - axis) * (noise(0) + noise(2, node, round_))
        return {"average": (factor * model["average"] + (1 - factor) * means).astype("f4")}

    def direction(model):
        line = model["average"].take(7, axis)
        return line / norm(line)

    def the_idle_prototype_keeps_its_direction(run):
        assert norm(direction(run.final) - direction(run.models[idle_from])) < (1e-5 if idle_from == 1 else 0.01)

    return App({"average": noise(0)}, fit, the_idle_prototype_keeps_its_direction, rounds=12)


def noisy_moving_average(factor, axis, idle_from):
    """Its active lines move eight times as far as they decay, as those of a layer under weight decay might."""

    def fit(model, node, round_):
        is_used = (np.arange(SHAPE[axis]) != 7) | (round_ < idle_from)
        means = np.expand_dims(is_used, 1 - axis) * (noise(0) + 8 * noise(2, node, round_))
        return {"average": (factor * model["average"] + (1 - factor) * means).astype("f4")}

    def the_idle_prototype_only_decays(run):
        first, last = (model["average"].take(7, axis) for model in (run.models[idle_from - 1], run.final))
        assert norm(last / norm(last) - first / norm(first)) < 1e-5
        assert np.log(norm(last) / norm(first)) == pytest.approx((13 - idle_from) * np.log(factor), rel=0.25)
        assert run.reports[-1].bytes_received < 5 * noise(0).nbytes / 12

    return App({"average": noise(0)}, fit, the_idle_prototype_only_decays, rounds=12)


def rare_rows(penalty, owners, nodes):
    """Each node trains its own rows of an embedding, and the penalty moves all."""
    shape, rows, penalise = (640, 64), np.arange(640), PENALTIES[penalty]
    start, target = noise(0, shape=shape), noise(1, shape=shape)
    own_rows = {
        "interleaved": lambda node: rows % nodes == node,
        "in blocks": lambda node: rows * nodes // 640 == node,
        "only node 0": lambda node: (rows >= 64) | (node == 0),
    }[owners]

    def fit(model, node, round_):
        trained = own_rows(node)[:, None] * (0.2 * target + 0.2 * noise(2, node, shape=shape))
        return {"w": model["w"] - penalise(model["w"]) + trained}

    def keep_fedavgs_pace(run):
        ours, theirs = (model["w"] - start + penalise(start) for model in (run.final, run.plain.final))
        pace = np.vecdot(ours, theirs) / np.vecdot(theirs, theirs)
        assert pace[:64].mean() > 0.2 if owners == "only node 0" else pace.mean() > 0.8

    return App({"w": start}, fit, keep_fedavgs_pace, rounds=1, nodes=nodes)


def summed_changes(shape, tolerance):
    def do_not_drift(run):
        for name in ("c", "small"):
            assert norm(run.final[name] - run.plain.final[name]) < tolerance * norm(run.plain.final[name]), name

    strategy = only_training(control_variates.Summing)
    return App(control_variates.first_model(shape), control_variates.fit, do_not_drift, rounds=8, strategy=strategy)


def common_mask(seed, strategy):
    rng = np.random.default_rng(seed)
    mask = rng.random(SHAPE) < rng.uniform(0.05, 0.95)
    dtype = rng.choice(["float32", "float64", "float16"] if strategy is not FedAdam else ["float32"])
    start = (noise(0) * mask * (seed % 2)).astype(dtype)

    def fit(model, node, round_):
        return {"w": ((model["w"] + 0.05 * (noise(1) + noise(2, node, round_))) * mask).astype(dtype)}

    def zeros_stay_in_both_directions(run):
        assert not any(model["w"][~mask].any() for model in run.all_models)
        assert run.final["w"][mask].astype(bool).mean() > 0.99
        assert run.reports[-1].bytes_received < 5 * start.nbytes / 5

    return App({"w": start}, fit, zeros_stay_in_both_directions, strategy=only_training(strategy))


def pruned_and_regrown(seed):
    masks = [np.random.default_rng([seed, round_]).random(SHAPE) < 1 - round_ / 8 for round_ in range(6)]

    def fit(model, node, round_):
        return {"w": (model["w"] + 0.05 * (noise(1) + noise(2, node, round_))) * masks[round_]}

    def zeros_follow_the_masks(run):
        assert not any(model["w"][~masks[round_ - 1]].any() for (_, round_, _), model in run.received.items())
        assert np.array_equal(run.final["w"] != 0, masks[5])

    return App({"w": noise(0)}, fit, zeros_follow_the_masks, rounds=5)


def own_masks_from_zero():
    masks = [np.random.default_rng(node).random(SHAPE) < 0.5 for node in range(5)]

    def fit(model, node, round_):
        return {"w": (1 + 0.1 * noise(node)) * np.sign(noise(9)) * masks[node]}

    def a_weight_moves_if_any_node_holds_it(run):
        holders = np.sum(masks, axis=0)
        assert not run.final["w"][holders == 0].any()
        assert run.final["w"][holders == 1].astype(bool).mean() > 0.4
        assert not any(reply["w"][~mask].any() for reply, mask in zip(run.strategy.replies, masks, strict=True))

    start = {"w": np.zeros(SHAPE, "f4")}
    return App(start, fit, a_weight_moves_if_any_node_holds_it, rounds=1, strategy=only_training(Reading))


def own_masks(seed):
    rng = np.random.default_rng(seed)
    start = {"w": noise(0), "small": noise(1, shape=(20, 30))}
    shares = {"w": [0.3, 5e-4][seed % 2], "small": 0.3}
    zeros = [{name: rng.random(w.shape) < shares[name] for name, w in start.items()} for _ in range(6)]

    def fit(model, node, round_):
        trained = {name: w + 0.05 * noise(2, node, round_, shape=w.shape) for name, w in model.items()}
        return {name: np.where(zeros[node][name], 0, w) for name, w in trained.items()}

    def reach_the_strategy(run):
        for reply, expected in zip(run.strategy.replies, zeros, strict=True):
            assert all(np.array_equal(w == 0, expected[name]) for name, w in reply.items())

    return App(start, fit, reach_the_strategy, rounds=3, nodes=6, strategy=only_training(Reading))


def mean_over_holders():
    class OverHolders(FedAvg):
        def aggregate_train(self, server_round, replies):
            models = np.array([values(reply.content["arrays"])["w"] for reply in replies])
            return record({"w": models.sum(axis=0) / np.maximum(1, np.count_nonzero(models, axis=0)).astype("f4")}), None

    def fit(model, node, round_):
        return {"w": (model["w"] + 0.03 * noise(1) + 0.01 * noise(2, node, round_)) * (noise(3, node) < 0.5)}

    def is_plain_flowers(run):
        assert norm(run.final["w"] - run.plain.final["w"]) < 0.03 * norm(run.plain.final["w"])

    return App({"w": noise(0)}, fit, is_plain_flowers, rounds=3, nodes=6, strategy=only_training(OverHolders))
