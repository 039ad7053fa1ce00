"""FLDetector, weak DP, FLAME with its noise, and the robust learning rate."""

import math

import numpy as np
import pytest
import torch
from sklearn.cluster import HDBSCAN

from flwr_robustcomp import Identity, wire
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters.rules.consistency import hessian_product, upper_cluster
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.strategies import FLDetector, NoisyFlame, RobustLearningRate, WeakDP
from tests.support.rounds import SAMPLING, answer, answers, ask, moved


def gaussian(seed, *shape):
    return torch.from_numpy(np.random.default_rng(seed).standard_normal(shape))


def step_of(kind, rows, w=None, **options):
    model = {"w": torch.zeros_like(rows[0]) if w is None else w}
    strategy = kind(compressor=Identity(), **options, **SAMPLING)
    return moved(strategy, answers(strategy, list(rows), Identity(), model=model), model)


def test_the_mean_is_reversed_where_the_margin_of_signs_is_below_the_threshold():
    rows = torch.tensor([[1.0, 1, 1, -1, 8], [1, 1, 1, -1, 0], [1, 1, -1, -1, 0], [1, -1, -3, 7, 0]])
    assert step_of(RobustLearningRate, rows, threshold=0.5, step_size=2.0).tolist() == [2, 1, 1, 2, -4]
    assert step_of(RobustLearningRate, rows, step_size=2.0).tolist() == [2, -1, 1, -2, -4]


def test_the_default_margins_are_those_of_the_authors_experiments():
    rule = RobustLearningRate(compressor=Identity())
    assert [rule.least_margin(updates) for updates in (1, 10, 33, 40)] == [1, 4, 8, 8]


@pytest.mark.parametrize("seed", range(5))
def test_weak_dp_averages_updates_that_are_clipped_to_its_norm(seed):
    rows = gaussian(seed, 7, 9) * gaussian(seed + 9, 7, 1).exp()
    clipped = rows.renorm(2, 0, 3.0)
    torch.testing.assert_close(step_of(WeakDP, rows, clipping_norm=3.0, noise=0.0), clipped.mean(dim=0))


@pytest.mark.parametrize("seed", range(5))
def test_flame_averages_the_cluster_that_hdbscan_finds_among_the_models(seed):
    rows = gaussian(seed, 9, 20) * gaussian(seed + 9, 9, 1).exp()
    w = 5 * gaussian(seed + 99, 20)
    clustering = HDBSCAN(min_cluster_size=5, min_samples=1, metric="cosine", allow_single_cluster=True, copy=True)
    kept = clustering.fit_predict(w - rows) == 0
    clipped = rows.renorm(2, 0, float(rows.norm(dim=1).median()))
    torch.testing.assert_close(step_of(NoisyFlame, rows, w, noise=0.0), clipped[kept].mean(dim=0))


@pytest.mark.parametrize(("kind", "unit"), [(WeakDP, 1.0), (NoisyFlame, 200.0)])
def test_the_noise_has_its_deviation_and_is_secret_unless_seeded(kind, unit):
    rows = torch.arange(1.0, 4.0)[:, None].expand(3, 10_000)
    noise = step_of(kind, rows, noise=0.1, seed=1) - step_of(kind, rows, noise=0.0)
    assert float(noise.std()) == pytest.approx(0.1 * unit, rel=0.05)
    assert torch.equal(step_of(kind, rows, seed=1), step_of(kind, rows, seed=1))
    assert not torch.equal(step_of(kind, rows), step_of(kind, rows))


@pytest.mark.parametrize("seed", range(5))
def test_the_hessian_product_is_that_of_the_bfgs_recursion(seed):
    root = gaussian(seed, 12, 12)
    steps = gaussian(seed + 9, 4, 12)
    changes = steps @ root @ root.T
    hessian = torch.eye(12, dtype=torch.float64) * (changes[-1] @ steps[-1]) / (steps[-1] @ steps[-1])
    for step, change in zip(steps, changes, strict=True):
        product = hessian @ step
        hessian += change.outer(change) / (change @ step) - product.outer(product) / (product @ step)
    torch.testing.assert_close(hessian_product(steps, changes, root[0]), hessian @ root[0])
    assert not hessian_product(0 * steps, changes, root[0]).any()


@pytest.mark.parametrize("seed", range(5))
def test_only_two_clusters_of_scores_give_suspects(seed):
    rng = np.random.default_rng(seed)
    scores = rng.normal(1, 0.05, 100)
    assert upper_cluster(scores, rng) == upper_cluster(np.ones(9), rng) == []
    scores[10:30] += 1
    assert upper_cluster(scores, rng) == list(range(10, 30))


def play(strategy, w, rounds, noisy):
    """Run rounds on a quadratic, in which the first ``noisy`` of nine nodes add noise; return the models after each."""
    models = []
    for number in rounds:
        rows = 0.1 * (w - gaussian(0, 9, 30))
        rows[:noisy] += gaussian(number, noisy, 30)
        requests = ask(strategy, 9, {"w": w}, number)
        replies = [answer(request, x, Identity(), model={"w": w}) for request, x in zip(requests, rows, strict=True)]
        w = wire.from_arrays(strategy.aggregate_train(number, replies)[0])["w"]
        models.append(w)
    return models


def detector():
    return FLDetector(compressor=Identity(), window=3, **SAMPLING)


def test_fl_detector_starts_again_without_the_inconsistent_nodes():
    strategy, first = detector(), gaussian(99, 30)
    *_, restarted, following = play(strategy, first, range(1, 9), noisy=2)
    torch.testing.assert_close(restarted, first)
    torch.testing.assert_close(following, first - 0.1 * (first - gaussian(0, 9, 30)[2:].mean(dim=0)))
    assert [len(report.kept) for report in strategy.reports] == [9] * 6 + [7] * 2


def test_fl_detector_removes_no_majority():
    strategy = detector()
    play(strategy, gaussian(99, 30), range(1, 9), noisy=6)
    assert not strategy.removed


@pytest.mark.parametrize("stop", [2, 5, 7])
def test_fl_detector_resumes_from_its_state(stop):
    whole = play(detector(), gaussian(99, 30), range(1, 9), noisy=2)
    before, after = detector(), detector()
    play(before, gaussian(99, 30), range(1, stop + 1), noisy=2)
    after.restore(before.state())
    torch.testing.assert_close(play(after, whole[stop - 1], range(stop + 1, 9), noisy=2), whole[stop:])


def test_fl_detector_refuses_damaged_scores():
    state = detector().state()
    state[FLDetector.scores_record] = wire.to_arrays({"1": torch.tensor([math.nan])})
    with pytest.raises(ConfigurationError, match="scores"):
        detector().restore(state)


class Stop(Exception):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [{"name": "fl-detector", "window": 2}, "flame", "weak-dp", "robust-learning-rate"])
def test_a_compressed_and_sampled_run_resumes_with_the_same_curve(strategy, tmp_path):
    problem = {"name": "classification", "hidden": 16, "training": "local", "samples": 400}
    fields = {"nodes": 8, "sampled": 7, "byzantine": 2, "rounds": 8, "attack": "fang-trimmed-mean", "problem": problem}
    scenario = Scenario.parse(fields | {"robustcomp": {"strategy": strategy}})

    def stop(record):
        if record["round"] == 5:
            raise Stop

    with pytest.raises(Stop):
        run_scenario(scenario, checkpoint=tmp_path, observe=stop)
    resumed, whole = run_scenario(scenario, checkpoint=tmp_path), run_scenario(scenario)
    assert [record["loss"] for record in resumed] == pytest.approx([record["loss"] for record in whole])
    assert whole[-1]["loss"] < whole[0]["loss"]


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [
        (FLDetector, "window", 0),
        (WeakDP, "clipping_norm", 0),
        (NoisyFlame, "noise", math.nan),
        (RobustLearningRate, "threshold", 4),
    ],
)
def test_bad_options_are_refused(kind, name, value):
    with pytest.raises(ConfigurationError, match=f"{name} must be .*, got {value}"):
        kind(compressor=Identity(), **{name: value})
