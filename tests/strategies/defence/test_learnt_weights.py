"""The rules of learnt weights, the stage for a root in release 0.5.0."""

import pickle
from functools import partial

import numpy as np
import pytest

from flwr_robustcomp import (
    ConfigurationError,
)
from flwr_robustcomp.strategies.defence.earlier.root_reputation import Evidence, Reputation
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5, chain_of_0_5
from tests.support import rooted
from tests.support.rooted import (
    SHAPE,
    START,
    error,
    fit,
    play,
    raises,
    record,
    root,
    values,
    warnings_of,
    weights,
)

CHAIN = chain_of_0_5(sparse=False, rooted=True)
run, steady = partial(rooted.run, filters=CHAIN), partial(rooted.steady, filters=CHAIN)


@pytest.mark.slow
@pytest.mark.parametrize("attackers", [1, 3])
def test_the_log_tells_of_excluded_nodes_and_suggests_no_setting_that_readmits_them(attackers, caplog):
    reports = run(attackers)[1].reports
    assert all(warnings_of(caplog, str(node)) for node in reports[-1].trimmed)
    assert len(warnings_of(caplog)) == 1 + (attackers > 1) and not warnings_of(caplog, "robustcomp.strategy")


@pytest.mark.parametrize("nodes", [2, 5])
def test_honest_nodes_keep_their_weights_and_the_root_runs_once_a_round_outside_the_model(nodes):
    calls = []

    def biased(server_round, arrays):
        calls.append(server_round)
        return root(server_round, arrays) | {"frozen": START["frozen"] + 0.1}

    model, strategy = run(nodes=nodes, rounds=6, root=biased)
    assert calls == [1, 2, 3, 4, 5, 6] and weights(strategy) == pytest.approx([1 / nodes] * nodes)
    assert error(model) == pytest.approx(0.7**6, abs=0.02) and np.array_equal(model["frozen"], START["frozen"])


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 6])
def test_a_large_site_sets_the_pace_from_the_first_round(rounds):
    slow = {"attackers": 4, "attack": lambda model, *seed: fit(model, *seed, rate=0.03), "claim": 5, "rounds": rounds}
    assert error(run(**slow)[0]) < 0.8**rounds < 0.9**rounds < error(rooted.run(**slow, root=None)[0])


def test_a_step_against_the_root_shrinks_to_a_tenth():
    report = play(steady(-np.eye(100)[0]), np.eye(100)[[0] * 5], [1] * 5, 1)
    assert report.step == pytest.approx(0.1)
    assert {verdict.filter for verdict in report.filtered.values()} == {"learnt-weights"}


def test_a_long_update_is_curbed_in_the_round_of_the_strike_and_in_the_next():
    strategy, steps = steady(np.eye(100)[0]), []
    for round_, cosine in enumerate([0.1, -0.01, 0.1, 0.1], 1):  # too mild a strike to cost the node its weight
        rows = np.eye(100)[1:6] + np.outer([cosine, 0.05, 0.05, 0.05, 0.05], np.eye(100)[0])
        steps.append(play(strategy, rows * np.c_[[9, 1, 1, 1, 1]], [10**6, 1, 1, 1, 1], round_).step)
    assert max(steps[1:3]) < 1 and min(steps[::3]) > 3


@pytest.mark.parametrize("seen_by_root", [False, True])
def test_an_unusual_node_is_spared_only_if_the_root_has_its_kind_of_data(seen_by_root):
    rng, rare = np.random.default_rng(0), 12.0 * (np.arange(20_000) < 200)
    strategy = steady(1 + seen_by_root * 2 * rare)
    for round_ in (1, 2, 3):
        rows = 1 + 0.5 * rng.normal(size=(6, rare.size))
        rows[0] += rare
        report = play(strategy, rows, [1] * 6, round_)
    assert report.survived[min(report.survived)] == pytest.approx(float(seen_by_root))


def test_an_excluded_node_leaves_the_trim_to_the_stages_that_stop_a_backdoor():
    rng, strategy = np.random.default_rng(0), steady(np.ones(20_000))
    rows = 1 + 0.5 * rng.normal(size=(6, 20_000))
    rows[0, :200] += 12
    rows[5] *= -1
    filtered = [play(strategy, rows, [1] * 6, round_) for round_ in (1, 2, 3)][-1].filtered
    assert (filtered[min(filtered)].filter, filtered[max(filtered)].filter) == ("excess", "learnt-weights")


def mean_factors(means, noise, alignment=0.0):
    """Return the nodes' mean weight factors in a run whose cosines with the root scatter around ``means``."""
    rng, reputation, nodes, factors = np.random.default_rng(0), Reputation(), [*range(len(means))], []
    for _ in range(60):
        cosines, ones = np.clip(rng.normal(means, noise), -1, 1), np.ones(len(means))
        reputation = reputation.after(nodes, Evidence(cosines, ones, alignment * ones, ones, 1.0), 10**6)
        factors.append(reputation.of(nodes).factors)
    return np.mean(factors[5:], axis=0)


@pytest.mark.parametrize("scale", [0.01, 0.2])
def test_evidence_counts_by_its_noise(scale):
    factors = mean_factors(scale * np.array([-2] + [0.5] * 9), scale)
    assert factors[0] < 0.05 and factors[1:].mean() > 0.8


@pytest.mark.parametrize("scale", [0.01, 0.1])
def test_one_brilliant_node_discredits_nobody_and_shields_no_clear_attack(scale):
    factors = mean_factors(np.array([1, -7 * scale] + [0.5 * scale] * 8), scale)
    assert factors[1] < 0.05 and factors[2:].mean() > 0.8


@pytest.mark.parametrize("colluding", [False, True])
def test_one_sided_examples_leave_the_other_nodes_their_weights_unless_these_act_as_one(colluding):
    factors = mean_factors([0.75, 0.1, 0, 0] + [-0.2] * 6, 0.05, 0.9 * colluding * (np.arange(10) > 3))
    assert factors[4:].mean() == pytest.approx(float(not colluding), abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "broken",
    [raises, lambda _, arrays: values(arrays) | {"w": np.full(SHAPE, np.nan)}, lambda _, arrays: arrays, lambda *_: None],
    ids=["raises", "NaN", "unchanged", "None"],
)
@pytest.mark.parametrize("attackers", [1, 3])
def test_a_root_that_breaks_gets_one_line_and_the_weights_last(broken, attackers, caplog):
    model, strategy = run(
        attackers, rounds=15, root=lambda server_round, arrays: (root if server_round < 4 else broken)(server_round, arrays)
    )
    assert len(warnings_of(caplog, "root fails")) == 1 and not any(report.skipped for report in strategy.reports)
    assert error(model) < 0.1 and weights(strategy)[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("rate", [-0.3, -6])
def test_a_root_that_never_works_leaves_the_stages_of_0_5(rate):
    servers = ({"root": raises}, {"root": None, "table": {"strategy.filters": CHAIN_OF_0_5}})
    models = [run(1, lambda *given: fit(*given, rate=rate), rounds=4, **server)[0] for server in servers]
    assert models[0]["w"] == pytest.approx(models[1]["w"])


@pytest.mark.parametrize("damage", [{"standing": np.full((5, 4), np.nan)}, {"standing": np.zeros(3)}, {"scalars": -np.ones(3)}])
def test_a_damaged_state_is_refused(damage):
    defence = pickle.loads(pickle.dumps(run(rounds=1)[1].defence))
    (state := defence.state())["robustcomp.stage.learnt-weights"].update(record(damage))
    with pytest.raises(ConfigurationError, match="learnt-weights"):
        defence.restore(state)
