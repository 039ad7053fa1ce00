"""Neither a claimed size nor a length buys the majority's share."""

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord

from flwr_robustcomp import ConfigurationError, Identity
from flwr_robustcomp.filters.vectors import MOST_SHARE, capped
from tests.support.effort import effort
from tests.support.rounds import answer, ask
from tests.support.unit_rounds import MODEL, TRIMS, D, most_share, similar, strategy_of


def play(strategy, rows, claims=None, round_=1):
    """Return the step and the report. A claim of None is left out."""
    metrics = [{"loss": 1.0} if claim is None else {"num-examples": int(claim)} for claim in claims or [9] * len(rows)]
    replies = [
        answer(message, torch.from_numpy(row).float(), Identity(), metrics=reported, model=MODEL)
        for message, row, reported in zip(ask(strategy, len(rows), MODEL, round_), rows, metrics, strict=True)
    ]
    arrays, _ = strategy.aggregate_train(round_, replies)
    return -np.concatenate(arrays.to_numpy_ndarrays()).astype(float), strategy.reports[-1]


def weights_of(report):
    return np.array([report.weights[node] for node in sorted(report.weights)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(30, 1000)))
def test_no_claims_give_attackers_more_than_the_stated_weight(seed):
    rng = np.random.default_rng(seed)
    m, spread = int(rng.choice([*TRIMS])), rng.choice([0, 0.5, 2])
    claims, t = np.ceil(rng.lognormal(5, spread, m)), TRIMS[m]
    claims[:t] = rng.choice([1, 150, 1e4, 2**53, 2**53], t)
    weights = weights_of(play(strategy_of(), similar(m), claims.tolist())[1])
    assert weights[:t].max() <= weights[t:].max() * (1 + 1e-6)
    assert weights[:t].sum() <= (most_share(m) if spread else t / m + 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(40, 1000)))
def test_attackers_hold_a_bounded_share_of_the_pull_and_cannot_stretch_or_stop_the_step(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([*TRIMS]))
    t, claims = TRIMS[m], np.ceil(rng.lognormal(5, rng.choice([0, 1]), m))
    lengths = np.sqrt(claims)
    longest, shortest = lengths[t:].max(), lengths[t:].min()
    lengths[:t], claims[:t] = longest * rng.choice([1e-9, 1.5, 1.5, 1e3], t), rng.choice([1, 1e9, 1e9], t)
    step, report = play(strategy_of(), lengths[:, None] * np.eye(m, D), claims.tolist())  # each node has a weight of its own
    assert not report.weakened and step[t:].sum() >= 0.05 * shortest
    assert step.sum() <= longest * (1 + 1e-5)
    assert step[:t].sum() <= most_share(m) * step.sum()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(70, 500)))
@pytest.mark.parametrize("weighting", ["vouched", "examples"])
def test_attackers_cannot_have_a_node_screened_out_whose_size_explains_its_norm(weighting, seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([3, 3, 4, 5, 7, 11]))
    t, claims = TRIMS[m], np.ceil(rng.lognormal(6, 2, m))
    lengths = claims ** rng.choice([0.5, 1])
    lengths[:t], claims[:t] = lengths[t:].min() * rng.choice([1e-9, 1e-9, 1], t), rng.choice([1, 1e9, 1e9], t)
    report = play(strategy_of(weighting=weighting), lengths[:, None] * np.eye(m, D), claims.tolist())[1]
    assert not [node for node, verdict in report.filtered.items() if verdict.filter == "length-screen" and node >= 1000 + t]


@pytest.mark.parametrize("seed", range(effort(30, 1000)))
def test_the_cap_is_the_highest_that_keeps_the_share(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.integers(10, 30))
    values, trim, exempt = rng.lognormal(0, 2, m), m // 5, rng.random(m) < rng.choice([0, 0.2])

    def share(cap):
        limited = np.where(exempt, values, np.minimum(values, cap))
        return np.sort(limited[~exempt])[-trim:].sum() / limited.sum()

    result = capped(values, trim, exempt)
    cap = result[~exempt].max()
    assert (result == np.where(exempt, values, np.minimum(values, cap))).all() and share(cap) <= MOST_SHARE + 1e-8
    assert cap == values[~exempt].max() or share(1.001 * cap) > MOST_SHARE


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(20, 500)))
@pytest.mark.parametrize("alike", ["sizes", "lengths"])
def test_attackers_cannot_raise_the_learning_rate_of_nodes_that_are_alike(alike, seed):
    rng = np.random.default_rng(seed)
    m = int(rng.choice([*TRIMS][2:]))
    t, spread = TRIMS[m], rng.lognormal(0, 0.3, m)
    claims, lengths = (np.full(m, 100.0), spread) if alike == "sizes" else (np.ceil(100 * spread), np.ones(m))
    lengths[:t], claims[:t] = 1e3, 1e9
    step, report = play(strategy_of(), lengths[:, None] * similar(1), claims.tolist())
    clipped = np.minimum(lengths, lengths[t:].max())
    assert np.linalg.norm(step) <= weights_of(report) @ clipped * (1 + 1e-5)


def cancelling(count):
    return np.eye(count, D) - np.eye(count, D).mean(axis=0)


SIZES = [300, 300, 300, 200, 200, 200, 100, 100, 100, 100]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [1] * 10),
        ({"roster": {1000: {"trusted": True}}}, [300] + [1600 / 9] * 9),
        ({"weighting": "examples"}, SIZES),
        ({"trim": 0}, SIZES),
    ],
)
def test_where_updates_cancel_only_believed_sizes_count(options, expected):
    step, report = play(strategy_of(**options), cancelling(10), SIZES)
    assert weights_of(report) == pytest.approx(np.divide(expected, sum(expected)))
    assert step == pytest.approx(np.average(cancelling(10), axis=0, weights=expected), abs=1e-6)


def test_where_updates_cancel_a_long_one_loses_the_margin_but_is_not_dropped():
    rows = cancelling(10)
    rows[0] *= 50
    step, report = play(strategy_of(), rows, [10**6] + [100] * 9)
    assert not report.trimmed and step == pytest.approx(np.zeros(D), abs=1e-6)


@pytest.mark.parametrize("liars", [1, 2])
def test_attackers_beyond_the_trim_who_claim_to_be_large_stay_behind_the_screen(liars):
    rows = similar(5)
    rows[:liars] *= 1e6
    assert np.linalg.norm(play(strategy_of(), rows, [10**9] * liars + [9] * (5 - liars))[0]) <= 5.0001


@pytest.mark.parametrize(
    ("options", "claims", "expected"),
    [
        ({}, [None, 10, 20, 20, 30], [20, 10, 20, 20, 20]),
        ({}, [None] * 5, [1] * 5),
        ({"trim": 0}, [900, 10, 20, 20, 30], [900, 10, 20, 20, 30]),
        ({"roster": {1000: {"trusted": True}}}, [900, 10, 20, 20, 30], [900, 10, 20, 20, 30]),
        ({"weighting": "equal"}, [90, 10, 20, 20, 30], [1] * 5),
        ({"filters": "spectral"}, [90, 10, 20, 20, 30], [1] * 5),
    ],
)
def test_the_weights_of_the_mean(options, claims, expected):
    rows = similar(5)
    assert play(strategy_of(**options), rows, claims)[0] == pytest.approx(np.average(rows, axis=0, weights=expected), rel=1e-4)


def test_vouched_sizes_are_refused_where_the_rule_cannot_weight():
    assert strategy_of(None, rule="median").weighting == "equal"
    with pytest.raises(ConfigurationError, match="rule must be mean"):
        strategy_of(None, rule="median", weighting="vouched")


def test_under_examples_the_majority_drops_a_heavy_node():
    rows = similar(7)
    rows[0] *= -1
    step, report = play(strategy_of(weighting="examples"), rows, [5000] + [100] * 6)
    assert list(report.trimmed) == [1000] and step == pytest.approx(rows[1:].mean(axis=0), rel=1e-4)


@pytest.mark.parametrize(("trim", "counted"), [(0.2, [300, 330, 363]), (0, [300, 10**6, 10**6])])
def test_under_examples_a_claim_grows_slowly_even_across_checkpoints_unless_there_is_no_trim(trim, counted):
    state, found = strategy_of().state(), []
    for round_, claim in enumerate([300, 10**6, 10**6], 1):
        (strategy := strategy_of(weighting="examples", trim=trim)).restore(state)
        weights = weights_of(play(strategy, similar(5), [claim] + [100] * 4, round_)[1])
        state, found = strategy.state(), [*found, 100 * weights[0] / weights[1]]
    assert found == pytest.approx(counted)


@pytest.mark.slow
@pytest.mark.parametrize(("stopped", "factor"), [(3, 0.1), (6, 0.1), (3, 0), (6, 0), (8, 0), (9, 0)])
def test_nodes_that_train_on_keep_their_step_when_others_stop(stopped, factor):
    state = strategy_of().state()
    for round_ in range(1, 7):
        rows = similar(10, round_)
        rows[:stopped] *= factor if round_ > 2 else 1
        (strategy := strategy_of()).restore(state)
        (step, report), mean, state = play(strategy, rows, round_=round_), rows.mean(axis=0), strategy.state()
        assert not report.trimmed and step @ mean == pytest.approx(mean @ mean, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.01, 0])
def test_nodes_that_go_on_alone_cannot_grow_or_move_a_frozen_array(factor):
    strategy = strategy_of()
    play(strategy, similar(10))
    for round_ in range(2, 30):
        rows = similar(10, round_)
        rows[:2] *= 4 if round_ % 2 else 1
        rows[:2, 60:], rows[2:] = 0.01, factor * rows[2:]
        step = play(strategy, rows, round_=round_)[0]
        assert np.linalg.norm(step) <= 0.2 + factor + 1e-6 and not step[60:].any()


def test_a_new_run_forgets_the_lengths_of_the_last():
    strategy, rows = strategy_of(), similar(5)
    play(strategy, 100 * rows)
    rows[0] *= -50
    assert play(strategy, rows)[1].filtered[1000].filter == "length-screen"


@pytest.mark.parametrize("stage", ["sizes", "length-screen", "norm-limit", "array-limit"])
@pytest.mark.parametrize("damage", [lambda x: np.stack([x, x]), lambda x: -1.0 - x, lambda x: x * np.nan])
def test_a_damaged_state_is_refused(stage, damage):
    play(strategy := strategy_of(weighting="examples"), similar(5))
    state, key = strategy.state(), f"robustcomp.stage.{stage}"
    state[key] = ArrayRecord({name: Array(np.asarray(damage(array.numpy()))) for name, array in state[key].items()})
    with pytest.raises(ConfigurationError, match=f"state of '{stage}' must be"):
        strategy.restore(state)
