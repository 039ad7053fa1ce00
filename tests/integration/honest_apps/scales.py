"""Apps whose arrays, rows or columns differ in scale, so that rounding could drown the small ones."""

import numpy as np
import pytest
from numpy.linalg import norm

from tests.integration.honest_apps.app import App, Run
from tests.support.federation import SHAPE, descend, noise


def arrays_of_all_scales(seed):
    shapes = [SHAPE, (2000,), (10,), (40, 33), (8, 8, 5, 5)]
    scales = np.random.default_rng(seed).permutation([1e-6, 1e-3, 1, 1e2, 1e5])
    start = {f"layer{i}": (scales[i] * noise(seed, i, shape=shape)) for i, shape in enumerate(shapes)}

    def fit(model, node, round_):
        arrays = enumerate(model.items())
        return {name: 0.8 * w + 0.1 * scales[i] * noise(9, i, node, shape=w.shape) for i, (name, w) in arrays}

    def keeps_fedavgs_pace(run):
        for round_ in (1, 5):
            for name, before in start.items():
                step, wanted = run.models[round_][name] - before, run.plain.models[round_][name] - before
                assert np.vdot(step, wanted) / np.vdot(wanted, wanted) == pytest.approx(1, abs=0.06), name
                assert norm(step - wanted) < 0.3 * norm(wanted), name

    return App(start, fit, keeps_fedavgs_pace, rounds=5)


def small_model():
    def fit(model, node, round_):
        return {"coef": model["coef"] / 2 + noise(node, shape=(10, 784)) * np.logspace(-6, 6, 784)}

    def gets_fedavgs_weights(run):
        np.testing.assert_allclose(run.final["coef"], run.plain.final["coef"], rtol=1e-8)

    return App({"coef": np.zeros((10, 784))}, fit, gets_fedavgs_weights)


def small_head():
    start = {"head": noise(0, shape=(10, 200)), "body": noise(1, shape=(800, 800))}

    def travels_exactly(run):
        np.testing.assert_array_equal(run.final["head"], start["head"] / 4)

    return App(start, lambda model, *_: {name: w / 2 for name, w in model.items()}, travels_exactly, rounds=2, nodes=2)


def fitted_at_once(kind):
    fitted = {"logarithms": -np.exp(noise(3)), "raw features": noise(3) * np.logspace(-3, 3, SHAPE[1])}[kind]

    def travels_exactly(run):
        for model in (run.final, run.received["train", 2, 0]):
            np.testing.assert_allclose(model["w"], fitted, rtol=1e-5)

    return App({"w": 0 * fitted}, lambda model, node, _: {"w": fitted * (0.8 + 0.1 * node)}, travels_exactly)


def solved_in_one_round(tolerance):
    def rounding_errors_shrink(run):
        assert norm(run.final["w"] - noise(1)) < tolerance * norm(noise(1))

    return App({"w": noise(0)}, lambda *_: {"w": noise(1)}, rounding_errors_shrink, rounds=25, nodes=2)


def adams_moments(exact_downlink):
    start = {"a": noise(7), "b": 0 * noise(0), "c": 0 * noise(0)}

    def fit(model, node, round_):
        gradient = (model["a"] + 0.1 * noise(node)) * np.logspace(-7, 0, SHAPE[1], dtype=np.float32)
        first, second = 0.9 * model["b"] + 0.1 * gradient, 0.99 * model["c"] + 0.01 * gradient**2
        return {"a": model["a"] - 0.1 * first / (np.sqrt(second) + 1e-12), "b": first, "c": second}

    def stay_usable(run):
        assert run.final["c"].min() > 0
        assert norm(run.final["a"] - run.plain.final["a"]) < 0.05 * norm(start["a"] - run.plain.final["a"])
        if exact_downlink:  # rounding would turn the sign of a gradient near zero, and Adam takes a full step along it
            np.testing.assert_allclose(run.final["a"], run.plain.final["a"], atol=1e-3)

    return App(start, fit, stay_usable)


def shrinking_variance(size, factor):
    def fit(model, node, round_):
        return descend(model, node, round_) | {"v": model["v"] * np.float32(factor)}

    def stays_positive(run):
        assert all(model["v"].min() > 0 for model in run.all_models)
        assert run.final["v"].max() < 0.01

    return App({"w": noise(0), "v": np.ones(size, np.float32)}, fit, stays_positive)


def bias_that_begins_positive():
    def turns_negative(run):
        np.testing.assert_allclose(run.final["bias"], 1 - 4 * 0.32)

    return App({"bias": np.ones(2)}, lambda model, *_: {"bias": model["bias"] - 0.32}, turns_negative)


def pulling(optimum, spread):
    def fit(model, node, round_):
        target = optimum + spread * noise(2, node, round_, shape=optimum.shape)
        return {"w": (0.5 * model["w"] + 0.5 * target).astype(model["w"].dtype)}

    return fit


def few_small_lines(seed, axis):
    rng = np.random.default_rng(seed)
    scales = np.where(rng.random(SHAPE[axis]) < 0.05, 10.0 ** rng.uniform(-5, -2), 1.0)
    scales = np.expand_dims(scales, 1 - axis)
    optimum = scales * noise(1, seed)
    spread = scales * 10.0 ** rng.uniform(-3, -0.5)
    start = {"w": (rng.integers(2) * noise(0, seed)).astype(rng.choice(["float32", "float64"]))}

    def worst_error(run):
        return np.sqrt(np.mean(((run.final["w"] - optimum) / scales) ** 2, axis=1 - axis)).max()

    def errors_are_small_or_as_under_fedavg(run):
        assert worst_error(run) < 0.25 or worst_error(run) < 2 * worst_error(run.plain)

    return App(start, pulling(optimum, spread), errors_are_small_or_as_under_fedavg, rounds=32)


def fine_tuned_small_units(shape, axis):
    others = tuple(other for other in range(len(shape)) if other != axis)
    scales = np.expand_dims(np.where(np.arange(shape[axis]) % 16 == 5, 0.01, 1.0), others)
    optimum = scales * noise(1, shape=shape)
    start = {"w": (optimum + 0.005 * scales * noise(0, shape=shape)).astype("f4")}

    def keep_their_outputs(run):
        assert np.sqrt(np.mean(((run.final["w"] - optimum) / scales) ** 2, axis=others)).max() < 0.05

    return App(start, pulling(optimum, 0.005 * scales), keep_their_outputs, rounds=6)


def scaler_in_each_nodes_units(seed):
    rng = np.random.default_rng(seed)
    side = (24, 128)[seed % 2]  # a small model, and one that is compressed
    buffer_shape = [(side,), (), (2, side), (1, side)][seed % 4]
    units = rng.uniform(0.7, 1.5, 6)
    units[: rng.integers(1, 3)] = 10 ** rng.uniform(1, 4)
    start = {"scaler": np.ones(buffer_shape, "f4"), "a": noise(0, shape=(side, side)), "b": noise(1, shape=(side, side))}

    def optimum(node, name):
        return noise(2, ord(name), shape=(side, side)) + 0.5 * noise(3, ord(name), node, shape=(side, side))

    def fit(model, node, round_):
        scaler = 1000 * units[node] * np.random.default_rng([node, round_]).uniform(0.9, 1.1, buffer_shape)
        return {"scaler": np.asarray(scaler, "f4"), **{name: (model[name] + optimum(node, name)) / 2 for name in "ab"}}

    def costs_no_node_its_training(run):
        assert norm(run.final["a"] - optimum(0, "a")) < 1.05 * norm(run.plain.final["a"] - optimum(0, "a"))

    return App(start, fit, costs_no_node_its_training, rounds=8, nodes=6)


def one_trained_column():
    target = noise(0, shape=(128, 1024))

    def fit(model, node, round_):
        return {"w": (model["w"] + (target - model["w"]) * (np.arange(1024) < 1) / 4).astype("f4")}

    def error(run):
        return norm((run.final["w"] - target)[:, 0])

    def trains_at_the_pace_of_two_bits(run):
        assert error(run) == pytest.approx(error(Run(run.app, {"bits": 2})), rel=0.02)

    return App({"w": target[::-1] / 2}, fit, trains_at_the_pace_of_two_bits)


def integers(dtype):
    start = np.random.default_rng(0).integers(0, 100, (100, 100)).astype(dtype)

    def fit(model, node, round_):
        return {"w": np.random.default_rng(round_).integers(0, 2 if dtype == "bool" else 100, (100, 100)).astype(dtype)}

    def keep_their_type_and_size(run):
        np.testing.assert_array_equal(run.final["w"], fit(None, 0, 2)["w"], strict=True)
        assert all(report.bytes_received < 5 * (start.nbytes + 200) for report in run.reports)

    return App({"w": start}, fit, keep_their_type_and_size, rounds=2)
