"""A root does no harm: the nodes check it, it judges a bounded and real step, and it keeps the statistics true."""

import logging
import math

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import Bulyan, FedAvgM, FedMedian, Krum

from flwr_robustcomp import ConfigurationError, Identity, RobustCompressed
from flwr_robustcomp.defence.measurements import ROOT
from flwr_robustcomp.defence.root import testimony
from flwr_robustcomp.defence.root.judge import Judge, MajoritySigns
from flwr_robustcomp.defence.root.testimony import moved_statistics, renewal_rates
from flwr_robustcomp.defence.root.witness import RootWitness
from flwr_robustcomp.observers.records.round_record import deployed_record, finding_rows
from flwr_robustcomp.observers.records.schema import RoundLine
from tests.support.effort import effort
from tests.support.rooted import (
    SHAPE,
    START,
    TARGET,
    error,
    fit,
    play,
    raises,
    record,
    root,
    run,
    steady,
    uphill,
    values,
    warnings_of,
)


def root_findings(report):
    return [finding.kind for finding in report.findings if finding.node == ROOT and not finding.cleared]


def reversed_root(server_round, arrays):
    return uphill(values(arrays), server_round, 99)


def pulling_to(goal):
    return lambda _, arrays: values(arrays) | {"w": (values(arrays)["w"] + goal) / 2}


POOR = {
    "its optimum is the first model": pulling_to(np.full(SHAPE, 1e-3)),
    "it is regularised more": pulling_to(TARGET / 4),
    "it lacks half of the data": pulling_to(TARGET * (np.arange(SHAPE[1]) % 2)),
    "it hardly moves": lambda server_round, arrays: fit(values(arrays), server_round, 99, rate=1e-6),
}


@pytest.mark.slow
@pytest.mark.parametrize("flaw", POOR)
def test_a_poor_root_leaves_an_honest_run_as_it_is(flaw):
    assert run(root=POOR[flaw], rounds=6)[0]["w"] == pytest.approx(run(root=None, rounds=6)[0]["w"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrong", "kind"), [(reversed_root, "root opposed"), (raises, "root fails"), (lambda _, arrays: arrays, "root fails")]
)
def test_a_wrong_root_is_set_aside_and_named_to_the_end(wrong, kind, caplog):
    caplog.set_level(logging.INFO)
    model, strategy = run(1, nodes=9, root=wrong, rounds=4)
    assert len(warnings_of(caplog, kind)) == 1 and root_findings(strategy.reports[-1]) == [kind]
    assert any(kind in line for line in caplog.messages[-2:])
    assert model["w"] == pytest.approx(run(1, nodes=9, root=None, rounds=4)[0]["w"])


def test_a_root_that_fails_only_in_its_later_calls_is_logged(caplog):
    functions = iter([root, raises, raises])
    model, _ = run(root=lambda *given: next(functions)(*given), rounds=1)
    assert len(warnings_of(caplog, "the disk is gone")) == 2 and error(model) < 0.8


def test_the_records_keep_a_finding_about_the_root():
    line = {"cell": "a", "round": 1} | deployed_record(run(root=raises, rounds=1)[1].reports[0])
    RoundLine.check(line)
    ((who, _, seen, *_),) = finding_rows([line])
    assert "root" in who and "the disk is gone" in seen


def test_excluded_nodes_stay_out_while_the_root_fails_and_its_finding_clears():
    reports = run(3, root=lambda number, arrays: (raises if number in (3, 4) else root)(number, arrays))[1].reports
    assert [len(report.kept) for report in reports[2:4]] == [2, 2]
    assert root_findings(reports[3]) and not root_findings(reports[-1])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(6, 200)))
def test_two_thirds_cannot_have_a_sound_root_set_aside(seed):
    rng = np.random.default_rng(seed)
    nodes = int(rng.integers(3, 10))
    rates = rng.choice([-30, -1, 0, 3, 30], 6)  # overshooting makes honest updates look harmful at the candidate
    _, strategy = run(2 * nodes // 3, lambda model, *key: fit(model, *key, rate=rates[key[0]]), nodes=nodes, rounds=5)
    assert not any(map(root_findings, strategy.reports))


def judged(cosines_of, m, rounds, alignment=0.0):
    """Return the nodes' weights by round. Their cosines with the root may depend on the round and the weights."""
    trust, nodes, history = testimony.Trust(), [*range(m)], []
    for number in range(rounds):
        cosines = np.clip(cosines_of(number, trust.of(nodes).weights), -1, 1)
        heard = testimony.Testimony(cosines, cosines, np.full(m, alignment), np.zeros(m, bool), np.ones(m), 1e-3)
        trust = Judge()(trust.with_agreement(cosines), nodes, heard)
        history.append(trust.of(nodes).weights)
    return np.array(history)


@pytest.mark.parametrize("seed", range(effort(10, 500)))
def test_a_third_always_keep_their_weight(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.integers(1, 14))
    history = judged(lambda _, weights: rng.normal(0.5 - weights * (rng.random(m) < 0.7), 0.1), m, 30)
    assert (history == 1).sum(axis=1).min() >= math.ceil(m / 3)


def test_a_useless_update_is_caught_where_all_cosines_are_tiny():
    rng = np.random.default_rng(0)
    assert judged(lambda *_: rng.normal([0, 0.03, 0.03, 0.03, 0.03], 0.004), 5, 6)[-1].tolist() == [0, 1, 1, 1, 1]


@pytest.mark.parametrize(("lowest", "weight"), [(-0.3, 1), (0.1, 0)])
def test_opposition_counts_only_as_far_as_the_median_node_bears_the_root_out(lowest, weight):
    cosines = np.array([-0.3, *np.linspace(lowest, 0.4, 9)])
    assert judged(lambda *_: cosines, 10, 10)[-1].tolist() == [weight] + [1] * 9


def test_a_node_that_the_sample_lacks_returns_once_the_others_have_settled():
    history = judged(lambda number, _: np.array([-0.3, *np.linspace(-0.2, 0.2, 9) + 0.3 * (number < 5)]), 10, 35)
    assert history[4, 0] == 0 and history[-1].all()


def test_a_sample_from_one_site_does_not_make_the_others_look_like_a_majority():
    others = [-0.5, -0.5, -0.4, -0.3, -0.3, 0.0, 0.25, 0.3, 0.3]
    assert judged(lambda number, _: [*others, 0.45 if number else 0.7], 10, 25, alignment=0.08).all()


def test_skewed_nodes_that_settle_slightly_against_the_root_are_no_majority():
    settled = np.array([-0.4, -0.35, -0.3, -0.25, -0.22, -0.05, 0.25, 0.3, 0.3, 0.4])
    assert judged(lambda number, _: settled / 2 + 0.2 if number < 5 else settled, 10, 40, alignment=0.08).all()


@pytest.mark.parametrize(
    ("at_candidate", "damped"),
    [([-0.5] * 5, 0), ([-0.5] * 3 + [0.2] * 2, 3), ([0.1] * 3 + [0.7] * 2, 0), ([-0.5] * 2 + [0.6] * 3, 0)],
)
def test_only_updates_that_overshoot_more_than_the_others_are_shortened(at_candidate, damped):
    heard = testimony.Testimony(np.full(5, 0.7), np.array(at_candidate), np.zeros(5), np.zeros(5, bool), np.ones(5), 1e-3)
    assert (heard.damping(0.1, 0.5)[:damped] < 0.5).all() and (heard.damping(0.1, 0.5)[damped:] == 1).all()


def test_a_majority_that_overshoots_is_shortened_in_its_first_round():
    goal, aside = np.eye(2, 1000)
    strategy = RobustCompressed(compressor=Identity(), root=lambda *_: {"w": -goal})
    report = play(strategy, np.array([3 * goal] * 3 + [0.3 * goal + aside, 0.3 * goal - aside]), [1] * 5, 1)
    assert report.step < 1  # the root's optimum is that far away, and the plain mean almost twice as far


def test_the_root_blames_a_lasting_lag_but_no_single_outlier():
    usual = np.array([0.3, 0.28, 0.29, 0.31, 0.32])
    lagging = np.array([0.0, *usual[1:]])
    heard = testimony.Testimony(lagging, lagging, np.zeros(5), np.zeros(5, bool), np.ones(5), 1e-3)
    assert heard.scores(lagging)[0] < -5 < -1 < heard.scores(usual)[0]


def test_exactly_half_of_the_nodes_can_be_excluded():
    assert judged(lambda *_: np.array([-0.6, -0.5, -0.3, 0.3, 0.5, 0.6]), 6, 2)[-1].tolist() == [0, 0, 0, 1, 1, 1]


def test_a_group_beyond_the_trim_is_not_spared_in_part():
    cosines = np.array([0.4, 0.41, 0.42, 0.43, *[-0.2] * 6])
    records = testimony.Trust().of(range(10))._replace(cosine=cosines, favour=(cosines > 0) * testimony.FAVOURED)
    assert [records.spared(trim).sum() for trim in (2, 4)] == [0, 4]


def test_a_majority_cannot_hover_below_the_best_third():
    assert judged(lambda *_: np.array([0.4, 0.4, 0.4, 0.5, 0.5]), 5, 25)[-1].tolist() == [0, 0, 0, 1, 1]


def test_a_majority_that_keeps_the_model_from_learning_is_excluded():
    cosines = np.array([-0.2, -0.1, -0.1, 0.0, 0.05, 0.1, 0.5, 0.55, 0.6, 0.8])
    assert judged(lambda *_: cosines, 10, 12)[-1].tolist() == [0] * 6 + [1] * 4


def test_help_that_the_model_uses_up_is_no_sign_of_a_majority():
    settled = np.array([-0.25, -0.2, -0.15, -0.1, 0.25, 0.4])
    assert judged(lambda number, _: settled + (0.8 - settled) / 4**number, 6, 25).all()


def test_high_cosines_of_all_nodes_are_no_sign_of_a_majority():
    assert judged(lambda *_: np.linspace(0.4, 0.8, 10), 10, 25).all()


def test_the_later_stages_leave_a_third_too():
    rng = np.random.default_rng(0)
    rows = np.repeat([1, -1], (3, 6))[:, None] + 0.3 * rng.normal(size=(9, 20_000))
    rows[0, :200] += 10
    assert len(play(steady(np.ones(20_000)), rows, [1] * 9, 1).kept) == 3


def test_an_excluded_node_leaves_the_trim_to_the_stages_that_stop_a_backdoor():
    rows = 1 + 0.5 * np.random.default_rng(0).normal(size=(6, 20_000))
    rows[0, :200] += 12
    rows[5] *= -1
    report = play(steady(np.ones(20_000), trim=1, stages={"leniency": False}), rows, [1] * 6, 1)
    assert [report.filtered[node].filter for node in sorted(report.trimmed)] == ["overreach", "root-witness"]


@pytest.mark.parametrize("seen_by_root", [False, True])
def test_the_roots_blame_adds_to_the_reputation(seen_by_root):
    rng = np.random.default_rng(0)
    aside = rng.choice([-1, 1], 20_000)  # no other node moves along it, so hindsight sees nothing
    strategy = steady(1.0 + seen_by_root * aside)
    for round_ in range(1, 5):
        rows = 1 + 3 * rng.normal(size=(7, 20_000))
        rows[0] -= 0.25 * aside
        report = play(strategy, rows, [1] * 7, round_)
    assert [report.filtered[node].filter for node in report.trimmed] == ["reputation"] * seen_by_root


def test_the_root_does_not_swing_between_two_honest_groups():
    sides = np.where(np.arange(10) < 6, 1, -1)
    history = judged(lambda number, weights: np.full(10, 0.4) if number < 5 else -0.3 * sides * (weights @ sides), 10, 60)
    assert 0.3 < history.min() < 1


def noting(seen):
    return lambda server_round, arrays: seen.append((server_round, values(arrays))) or root(server_round, arrays)


@pytest.mark.parametrize("attackers", [1, 3])
def test_the_candidate_is_bounded_like_the_model(attackers):
    seen = []
    run(attackers, lambda model, *key: fit(model, *key) | {"frozen": model["frozen"] - 100}, root=noting(seen), rounds=2)
    assert len(seen) > 4 and all(np.array_equal(model["frozen"], START["frozen"]) for _, model in seen)


def test_the_candidate_lies_on_the_step_that_the_strategy_takes():
    seen = []
    last, _ = run(inner=FedAvgM(fraction_evaluate=0.0, server_learning_rate=0.02), root=noting(seen), rounds=2)
    start, candidate, *_ = (model["w"] for number, model in seen if number == 2)
    assert np.linalg.norm(candidate - start) == pytest.approx(0.75 * np.linalg.norm(last["w"] - start), rel=0.02)
    assert min(error(model) for _, model in seen) >= error(last) - 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("rule", [Bulyan, Krum, FedMedian])
def test_the_root_replaces_the_rule_of_a_subclass_too(rule):
    class Saving(rule):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(server_round, replies)

    options = {"fraction_evaluate": 0.0} | ({} if rule is FedMedian else {"num_malicious_nodes": 1})
    models = [run(2, nodes=7, rounds=3, inner=kind(**options))[0] for kind in (rule, Saving)]
    assert models[1]["w"] == pytest.approx(models[0]["w"]) and error(models[1]) < 0.5


def normalised(model, *seed, bias=0.0):
    """Train a model whose true running mean is its first three weights."""
    return fit(model, *seed) | {"bn.running_mean": 0.8 * model["bn.running_mean"] + 0.2 * (model["w"][0, :3] - 1e-8 + bias)}


@pytest.mark.slow
@pytest.mark.parametrize(("bias", "rounds"), [(0, 3), (5, 30)], ids=["they follow the step", "a bias stays out"])
def test_the_statistics_are_true_to_the_new_weights(bias, rounds):
    model, _ = run(5, normalised, rounds=rounds, root=lambda number, arrays: normalised(values(arrays), number, 99, bias=bias))
    assert model["bn.running_mean"] == pytest.approx(model["w"][0, :3], abs=0.1 if bias else 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("scale", [-1, 16, 255])
def test_a_root_with_other_inputs_leaves_the_statistics_to_the_nodes(scale):
    def unscaled(number, arrays):
        model = values(arrays)
        return normalised(model, number, 99, bias=(scale - 1) * model["w"][0, :3] + 0.1)

    with_root, without = (run(5, normalised, rounds=4, root=given)[0] for given in (unscaled, None))
    assert with_root["bn.running_mean"] == pytest.approx(without["bn.running_mean"])


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_a_moved_variance_stays_positive(seed):
    old, trained = torch.from_numpy(np.random.default_rng(seed).lognormal(0, 2, (2, 100)))
    moved = moved_statistics(0.1, (old, 1.01 * old), (1.01 * old, trained))
    assert moved.min() > 0 and not moved.equal(1.01 * old)


def test_only_moving_averages_are_moved():
    def train(model):
        return {"average": 0.7 * model["average"] + 1, "counter": model["counter"] + 1}

    model = dict.fromkeys(("average", "counter"), torch.ones(3))
    assert renewal_rates(train, model, train(model), [*model]) == pytest.approx([0.3, 0], abs=1e-4)


@pytest.mark.slow
def test_a_large_site_that_helps_most_sets_the_pace():
    def small(model, *seed):
        trained = fit(model, *seed, rate=0.03)
        return trained | {"w": trained["w"] + np.random.default_rng(seed).normal(0, 0.01, SHAPE)}

    with_root, without = (error(run(4, small, claim=5, rounds=6, root=given)[0]) for given in (root, None))
    assert with_root < without / 2


@pytest.mark.slow
@pytest.mark.parametrize("seen_by_root", [False, True])
def test_a_node_with_rare_data_is_spared_once_the_root_misses_them(seen_by_root):
    rng, rare = np.random.default_rng(0), 12.0 * (np.arange(20_000) < 200)
    strategy = steady(update := np.ones(rare.size))
    for round_ in range(1, 9):
        rows = 1 + 0.5 * rng.normal(size=(6, rare.size))
        rows[0] += rare
        report = play(strategy, rows, [1] * 6, round_)
        update += seen_by_root * 2 * rare
    assert report.survived[min(report.survived)] == pytest.approx(float(seen_by_root))


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        (Judge, "smoothing", -1),
        (Judge, "smoothing", 0),
        (Judge, "conviction", math.nan),
        (Judge, "most_doubt", 0.5),
        (Judge, "signs", None),
        (MajoritySigns, "own_data", 2),
        (MajoritySigns, "lasting_help", (0.5, 0.35)),
        (MajoritySigns, "lasting_help", 0.5),
        (RootWitness, "judge", "strict"),
    ],
)
def test_a_parameter_out_of_range_is_refused_in_one_line(part, name, value):
    with pytest.raises(ConfigurationError, match=rf"^{name} of 'root-witness.*' must be .*, got .*$"):
        part(**{name: value})


def test_a_run_config_sets_the_judges_signs():
    table = {"strategy.stages.root-witness.judge.signs.separation": 20}
    assert run(rounds=1, table=table)[1].defence_stages[0].judge.signs.separation == 20


@pytest.mark.parametrize("damage", [{"records": np.full((5, 5), np.nan)}, {"records": np.zeros(3)}, {"scalars": -np.ones(5)}])
def test_a_damaged_state_is_refused(damage):
    defence = run(rounds=1)[1].defence
    (state := defence.state())["robustcomp.stage.root-witness"].update(record(damage))
    with pytest.raises(ConfigurationError, match="root-witness"):
        defence.restore(state)
