"""With nothing configured, models that compression could ruin train as they do under FedAvg."""

import numpy as np
import pytest

from flwr_robustcomp import Checkpointed
from tests.support.effort import in_turn
from tests.support.federation import SHAPE, Federation, descend, noise

norm = np.linalg.norm


@pytest.mark.slow
@pytest.mark.parametrize(("table", "seed"), in_turn([{}, {"granularity": "array"}, {"strategy": "fed-avg"}], range(3)), ids=str)
def test_every_array_keeps_fedavgs_pace_whatever_its_scale(seed, table):
    shapes = [SHAPE, (2000,), (10,), (40, 33), (8, 8, 5, 5)]
    scales = np.random.default_rng(seed).permutation([1e-6, 1e-3, 1, 1e2, 1e5])
    start = {f"layer{i}": scales[i] * noise(seed, i, shape=shape) for i, shape in enumerate(shapes)}

    def fit(model, node, round_):
        arrays = enumerate(model.items())
        return {name: 0.8 * w + 0.1 * scales[i] * noise(9, i, node, shape=w.shape) for i, (name, w) in arrays}

    for rounds in (1, 5):
        ours, theirs = Federation(fit, **table).run(start, rounds), Federation(fit, mod=None).run(start, rounds)
        for name, before in start.items():
            step, wanted = ours[name] - before, theirs[name] - before
            assert np.vdot(step, wanted) / np.vdot(wanted, wanted) == pytest.approx(1, abs=0.06), name
            assert norm(step - wanted) < 0.3 * norm(wanted), name


def test_a_small_model_gets_fedavgs_weights():
    def fit(model, node, round_):
        return {"coef": model["coef"] / 2 + noise(node, shape=(10, 784)) * np.logspace(-6, 6, 784)}

    start = {"coef": np.zeros((10, 784))}
    ours = Federation(fit, strategy={"trim": 0}).run(start)
    np.testing.assert_allclose(ours["coef"], Federation(fit, mod=None).run(start)["coef"], rtol=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"error_feedback": True}, {"compressor": {"bits": 1}}], ids=str)
def test_rounding_errors_shrink_where_nodes_solve_their_problem_in_one_round(table):
    final = Federation(lambda *_: {"w": noise(1)}, nodes=2, **table).run(rounds=25)
    assert norm(final["w"] - noise(1)) < (0.5 if "compressor" in table else 0.03) * norm(noise(1))


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"strategy": "fed-avg"}, {"granularity": "array"}], ids=str)
def test_adams_moments_stay_usable_in_a_large_model(table):
    def fit(model, node, round_):
        gradient = (model["a"] + 0.1 * noise(node)) * np.logspace(-7, 0, SHAPE[1], dtype=np.float32)
        first, second = 0.9 * model["b"] + 0.1 * gradient, 0.99 * model["c"] + 0.01 * gradient**2
        return {"a": model["a"] - 0.1 * first / (np.sqrt(second) + 1e-12), "b": first, "c": second}

    start = {"a": noise(7), "b": 0 * noise(0), "c": 0 * noise(0)}
    ours, theirs = Federation(fit, **table).run(start), Federation(fit, mod=None).run(start)
    assert ours["c"].min() > 0 and np.linalg.norm(ours["a"] - theirs["a"]) < 0.05 * np.linalg.norm(start["a"] - theirs["a"])
    # A rounded first model would turn the sign of a gradient near zero, and Adam takes a full step along it.
    ours = Federation(fit, **{"strategy": {"trim": 0}, "downlink": {"exact": True}} | table).run(start)
    np.testing.assert_allclose(ours["a"], theirs["a"], atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 3000])
@pytest.mark.parametrize("cause", ["rounding", "momentum", "attacker"])
def test_a_variance_stays_positive(cause, size):
    def fit(model, node, round_):
        shrunk = model["v"] * np.float32(1e-9 if cause == "rounding" else 0.01)
        return descend(model, node, round_) | {"v": shrunk - np.float32(0.1 * (cause == "attacker" and node == 0))}

    federation = Federation(fit, **({"step": "momentum"} if cause == "momentum" else {}))
    final = federation.run({"w": noise(0), "v": np.ones(size, np.float32)})
    assert all(model["v"].min() > 0 for model in (final, *federation.received.values()))
    assert final["v"].max() < 0.01


def test_a_weight_that_begins_positive_can_turn_negative():
    final = Federation(lambda model, node, _: {"bias": model["bias"] - 0.32}).run({"bias": np.ones(2)})
    np.testing.assert_allclose(final["bias"], 1 - 4 * 0.32)


FEEDBACK = [{"error_feedback": True}, {"compressor": "drive"}, {"compressor": {"name": "top-k", "ratio": 0.1}}]


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, *FEEDBACK], ids=str)
def test_a_second_training_runs_as_if_it_were_the_first(table):
    used, fresh = Federation(**table), {"w": noise(5)}
    used.run()
    expected = Federation(**table).run(fresh, fraction_train=0.6)
    np.testing.assert_array_equal(used.run(fresh, fraction_train=0.6)["w"], expected["w"])
    assert not used.faults


def test_a_start_from_the_latest_model_keeps_the_residual():
    stepwise = Federation(**FEEDBACK[-1])
    np.testing.assert_array_equal(stepwise.run(stepwise.run(rounds=2), rounds=2)["w"], Federation(**FEEDBACK[-1]).run()["w"])


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, *FEEDBACK], ids=str)
def test_a_layer_that_is_frozen_later_stops_and_reaches_the_nodes(table):
    def fit(model, node, round_):
        return descend(model, node, round_) | {"body": model["body"] + (round_ <= 2) * noise(3, node)}

    start, longer = {"w": noise(0), "body": noise(4)}, Federation(fit, **table)
    frozen = Federation(fit, **table).run(start, 2)["body"]
    np.testing.assert_array_equal(longer.run(start, 8)["body"], frozen)
    assert norm(longer.received["train", 8, 0]["body"] - frozen) < norm(frozen) / 128


def test_a_dead_filter_gets_no_noise_from_its_neighbours():
    def fit(model, node, round_):
        trained = descend(model, node, round_)
        trained["w"][dead] = 0.999 * model["w"][dead]
        return trained

    dead, start, federation = [0, 50, 127], noise(0), Federation(fit)
    start[dead] *= 1e-12
    final = federation.run({"w": start})
    assert all(np.abs(model["w"][dead]).max() < 1e-10 for model in (final, *federation.received.values()))


def test_the_smallest_arrays_of_a_large_model_travel_exactly():
    federation = Federation(lambda model, *_: {name: w / 2 for name, w in model.items()}, nodes=2)
    start = {"head": noise(0, shape=(10, 200)), "body": noise(1, shape=(800, 800))}
    np.testing.assert_array_equal(federation.run(start, 2)["head"], start["head"] / 4)


@pytest.mark.parametrize(
    "fitted", [-np.exp(noise(3)), noise(3) * np.logspace(-3, 3, SHAPE[1])], ids=["logarithms", "raw features"]
)
def test_a_large_array_that_rounding_would_ruin_travels_exactly(fitted):
    federation = Federation(lambda model, node, _: {"w": fitted * (0.8 + 0.1 * node)}, strategy={"trim": 0})
    for model in (federation.run({"w": 0 * fitted}), federation.received["train", 2, 0]):
        np.testing.assert_allclose(model["w"], fitted, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("factor", "table"), [(0.46, {}), (0.86, {"bits": "auto"}), (0.1, {"bits": 1}), (0.46, {"granularity": "array"})], ids=str
)
def test_the_idle_codes_of_a_moving_average_codebook_keep_their_values(factor, table):
    def fit(model, node, round_):
        counts = factor * model["counts"] + (1 - factor) * used
        sums = factor * model["sums"] + (1 - factor) * used * (3 * noise(round_) + noise(5, round_, node))
        return {"counts": counts, "sums": sums, "codes": sums / counts}

    used = (np.arange(SHAPE[0]) % 4 > 0).astype(np.float32)[:, None]
    federation = Federation(fit, strategy="fed-avg", **table)
    final = federation.run({"counts": np.ones_like(used), "sums": 0.3 * noise(0), "codes": 0.3 * noise(0)}, 8)
    assert norm(final["codes"][::4] - 0.3 * noise(0)[::4]) < 0.05 * norm(0.3 * noise(0)[::4])


@pytest.mark.slow
def test_moving_sums_reach_the_nodes_exactly_also_while_no_code_is_idle_and_after_a_resume(tmp_path):
    def fit(model, node, round_):
        used = (np.arange(SHAPE[0])[:, None] % 4 > 0) | (round_ > 2)
        return {"sums": model["sums"] / 2 + used * 3 * noise(round_)}

    federation, start = Federation(fit, nodes=3), {"sums": 0.3 * noise(0)}
    fifth = federation.run(start, 5, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    federation.run(start, 6, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(federation.received["train", 6, 0]["sums"], fifth["sums"])


def test_weights_that_begin_at_zero_are_packed():
    federation = Federation()
    federation.run({"w": 0 * noise(0)}, 2)
    first, second = federation.strategy.reports
    assert max(first.bytes_received, second.bytes_sent) < first.bytes_dense / 15
