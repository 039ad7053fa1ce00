"""An array that pauses costs no dense download, and the nodes' copy of it still comes close to the server's."""

from functools import partial

import numpy as np
import pytest

from flwr_robustcomp import Checkpointed
from tests.support.effort import effort, in_turn
from tests.support.federation import Federation, noise
from tests.support.odd_node import unheard

norm = np.linalg.norm
START = {"a": noise(0), "b": noise(1), "head": np.zeros(10, np.float32)}
DENSE = START["a"].nbytes


def training(names_in, rate=0.1):
    """Return a training of the head, and of the arrays that ``names_in`` a round are."""

    def fit(model, node, round_):
        for name in names_in(round_):
            step = rate * (noise(2, round_) + 0.3 * noise(3, round_, node))
            model[name] = (model[name] + step).astype(model[name].dtype)
        return model | {"head": model["head"] + rate}

    return fit


def bits_down(federation, round_, node=1):
    """Return a download's size, in bits for each weight of one large array."""
    return 32 * federation.bytes_down("train", round_, node) / DENSE


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(6, 60)))
def test_under_any_schedule_a_pause_costs_at_most_a_diff_and_leaves_the_servers_array_alone(seed):
    tables = [{}, {"bits": "auto"}, {"bits": 0.25}, {"downlink": {"exact": True}}, {"error_feedback": True}]
    rng = np.random.default_rng(seed)
    schedule = {t: [name for name in "ab" if t == 1 or rng.random() < 0.4] for t in range(1, 11)}
    federation = Federation(training(schedule.get, 10 ** rng.uniform(-2.5, -0.5)), **tables[seed % len(tables)])
    models = []

    def watched(strategy):
        strategy.start = partial(strategy.start, evaluate_fn=lambda _, arrays: models.append(arrays.copy()))
        return strategy

    federation.run(START | {"frozen": noise(4)}, 10, wrap=watched)
    assert max(bits_down(federation, t) for t in range(3, 11)) < 4.5
    for round_, names in schedule.items():
        for name in {"a", "b", "frozen"}.difference(names):
            assert models[round_][name].data == models[round_ - 1][name].data
    np.testing.assert_array_equal(federation.received["train", 10, 0]["frozen"], noise(4))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "rate", "table"),
    in_turn([np.float32, np.float16, np.float64, np.float32], [0.1, 0.1, 1e-3, 0.01], [{}, {}, {}, {"bits": "auto"}]),
    ids=str,
)
def test_an_array_that_has_stopped_comes_close_and_then_costs_nothing(dtype, rate, table):
    federation = Federation(training(lambda round_: "ab" if round_ <= 3 else "", rate), nodes=3, **table)
    final = federation.run({name: w.astype(dtype) for name, w in START.items()}, 12)
    error = federation.received["train", 12, 0]["a"].astype(float) - final["a"]
    assert norm(error) < norm(START["a"]) * min(1 / 128, rate / 4)
    assert bits_down(federation, 12) < 0.2
    assert sum(bits_down(federation, t) for t in range(5, 13)) / 2 < 7


def test_a_target_network_that_is_copied_now_and_then_travels_as_diffs():
    def fit(model, node, round_):
        trained = training(lambda _: "a")(model, node, round_)
        return trained | {"b": trained["a"]} if round_ % 4 == 1 else trained

    federation = Federation(fit, nodes=3)
    final = federation.run(START | {"b": START["a"]}, 8)
    assert max(bits_down(federation, t) for t in range(2, 9)) < 4.5
    assert norm(federation.received["train", 8, 0]["b"] - final["b"]) < 0.02 * norm(final["b"])


@pytest.mark.slow
def test_a_newcomer_gets_a_stopped_array_rounded_and_the_others_no_dense_one():
    federation = Federation(training(lambda round_: "ab" if round_ <= 2 else "a"), mod=unheard(7))
    final = federation.run(START, 12)
    assert bits_down(federation, 8, node=0) < 22 and max(bits_down(federation, t) for t in range(2, 13)) < 4.5
    assert norm(federation.received["train", 12, 0]["b"] - final["b"]) < norm(final["b"]) / 128


@pytest.mark.slow
def test_with_sampling_pauses_take_no_more_bytes_than_training_and_a_frozen_array_gets_no_noise():
    def run(names_in):
        federation = Federation(training(names_in), nodes=10)
        federation.run(START | {"frozen": noise(4)}, 12, fraction_train=0.4)
        return federation

    pausing, steady = run(lambda round_: "ab"[round_ % 2] if round_ > 1 else "ab"), run(lambda _: "ab")
    sent = [sum(report.bytes_sent for report in federation.strategy.reports) for federation in (pausing, steady)]
    assert sent[0] < 1.05 * sent[1] and not pausing.faults
    for model in pausing.received.values():
        np.testing.assert_array_equal(model["frozen"], noise(4))


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"bits": "auto"}], ids=str)
def test_a_run_that_resumes_within_a_pause_ends_as_the_uninterrupted_one(table, tmp_path):
    fit = training(lambda round_: "ab" if round_ in (1, 2, 8) else "a")
    resumed, whole = Federation(fit, nodes=3, **table), Federation(fit, nodes=3, **table)
    for rounds in (3, 7, 9):
        final = resumed.run(START, rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_equal(final, whole.run(START, 9))
    np.testing.assert_equal(resumed.received, whole.received)


def test_an_array_that_trains_again_is_not_taken_for_an_overshoot():
    def fit(model, node, round_):
        return training(lambda round_: "b" * (round_ == 4), 0.1)(
            training(lambda _: "a", 0.01)(model, node, round_), node, round_
        )

    federation = Federation(fit, nodes=3, compressor={"name": "arraywise", "bits": 0.25})
    federation.run(START, 5)
    assert not federation.faults
