"""A large round needs no Gram matrix, and decides as it would with one."""

import tracemalloc

import numpy as np
import pytest
import torch

from flwr_robustcomp import Identity, RobustCompressed, TrustedRoot, from_arrays
from flwr_robustcomp.compressors import Arraywise, Drive, L1Sign, TopK, implicit_gram
from flwr_robustcomp.compressors.implicit_gram import ImplicitGram
from flwr_robustcomp.defence import outcome
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.filters import vectors
from flwr_robustcomp.filters.vectors import Selection
from tests.support.rounds import answer, ask

MODEL = {"w": torch.zeros(130, 128), "b": torch.zeros(130)}
DIM = 130 * 129


def updates(m, seed, dim=DIM):
    """Return unequal updates that share a direction. A tenth reverse theirs, and a few are huge, zero or mostly zero."""
    rng = np.random.default_rng(seed)
    rows = (1 + 2 * rng.normal(size=(m, dim))) * rng.uniform(0.5, 2, (m, 1))
    rows[: m // 10] *= -1
    rows[-1] *= 1e6
    rows[-2] = 0
    rows[-3, : dim // 2] = 0
    return torch.from_numpy(rows).float()


def replies_to(strategy, compressor, rows, round_=1, model=MODEL, sizes=7):
    pairs = enumerate(zip(ask(strategy, len(rows), model, round_), rows, strict=True))
    return [answer(sent, x, compressor, metrics={"num-examples": 10 + i % sizes}, model=model) for i, (sent, x) in pairs]


def server(compressor, rooted, model=MODEL, **options):
    root = TrustedRoot(lambda *_: {name: torch.ones_like(array) for name, array in model.items()}, reply="update")
    return RobustCompressed(compressor=compressor, root=root if rooted else None, **options)


def played(compressor, rooted, m, **options):
    strategy = server(compressor, rooted, **options)
    arrays, _ = strategy.aggregate_train(1, replies_to(strategy, compressor, updates(m, 0)))
    return from_arrays(arrays)["w"], strategy.reports[-1]


@pytest.mark.slow
@pytest.mark.parametrize("rooted", [False, True])
@pytest.mark.parametrize("compressor", [Arraywise(), Drive(), L1Sign(), TopK(ratio=0.3)], ids=lambda q: q.name)
def test_the_decisions_are_those_of_the_gram_matrix(compressor, rooted, monkeypatch):
    exact, told = played(compressor, rooted, 30)
    monkeypatch.setattr(outcome, "_FEW", 0)
    monkeypatch.setattr(outcome, "_FEW_DECODED", 0)
    monkeypatch.setattr(Round, "gram", None)
    model, report = played(compressor, rooted, 30)
    assert report.trimmed == told.trimmed and told.trimmed
    assert report.survived == pytest.approx(told.survived, abs=1e-4)
    assert report.filtered.keys() == told.filtered.keys()
    for node, verdict in told.filtered.items():
        assert report.filtered[node].filter == verdict.filter
        assert report.filtered[node].distance == (verdict.distance and pytest.approx(verdict.distance, rel=1e-3))
    assert model.dist(exact) <= 1e-4 * exact.norm()


@pytest.mark.slow
def test_a_sample_of_pairs_sets_the_clipping_range_about_as_all_do(monkeypatch):
    model, report = played(Arraywise(), False, 140)
    monkeypatch.setattr(vectors, "_SAMPLE", 140)
    exact, told = played(Arraywise(), False, 140)
    assert report.trimmed == told.trimmed and model.dist(exact) <= 1e-2 * exact.norm()


@pytest.mark.parametrize("seed", range(3))
def test_the_reported_distances_of_a_large_round_take_no_pass_over_its_updates(seed, monkeypatch):
    rows = updates(63, seed)[:-3]

    def distances():
        strategy = server(Arraywise(), False, seed=seed)
        strategy.aggregate_train(1, replies_to(strategy, Arraywise(), rows))
        return sorted(verdict.distance for verdict in strategy.reports[-1].filtered.values() if verdict.distance)

    exact = distances()
    monkeypatch.setattr(outcome, "_FEW", 0)
    monkeypatch.setattr(ImplicitGram, "cross", None)
    assert len(exact) >= 6
    assert distances() == pytest.approx(exact, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(("rooted", "sizes"), [(False, 7), (True, 1)])
def test_a_round_holds_nothing_of_the_size_of_all_pairs(rooted, sizes):
    m, model = 2000, {"w": torch.zeros(16)}
    strategy = server(Identity(), rooted, model)
    replies = replies_to(strategy, Identity(), updates(m, 0, 16), model=model, sizes=sizes)
    tracemalloc.start()
    try:
        strategy.aggregate_train(1, replies)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert strategy.reports[-1].trimmed and peak < 8 * m * m / 2


def test_a_selection_acts_as_its_matrix():
    rows, matrix = Selection(np.array([3, 0]), 4), np.eye(4)[[3, 0]]
    for use in (np.asarray, lambda a: a.sum(axis=0), lambda a: a.mean(axis=0), lambda a: a.sum(1), lambda a: 2 * a.T[1]):
        assert np.array_equal(use(rows), use(matrix))


@pytest.mark.parametrize("few", [128, 0], ids=["all pairs", "linear"])
def test_a_sample_of_coordinates_changes_only_the_last_digits_of_the_report(few, monkeypatch):
    model = {"w": torch.zeros(70, 4096), "exact": torch.zeros(2048)}
    rows = updates(12, 0, 70 * 4096 + 2048)
    rows[:, :8192] *= 20  # two blocks have most of the energy
    rows[3, -2048:] *= 1e-25
    monkeypatch.setattr(outcome, "_FEW", few)

    def play():
        strategy = server(Arraywise(), False, model, seed=0)
        arrays, _ = strategy.aggregate_train(1, replies_to(strategy, Arraywise(), rows, model=model))
        verdicts = strategy.reports[-1].filtered.values()
        return arrays["w"].data, strategy.reports[-1].spread, sorted(v.distance for v in verdicts if v.distance)

    weights, spread, distances = play()
    monkeypatch.setattr(implicit_gram, "_SAMPLED_FROM", np.inf)
    exact_weights, exact_spread, exact_distances = play()
    assert weights == exact_weights
    assert spread != exact_spread
    assert spread.cosines == pytest.approx(exact_spread.cosines, abs=0.02)
    assert spread.ratio == pytest.approx(exact_spread.ratio, rel=0.05)
    assert distances and distances == pytest.approx(exact_distances, rel=0.02)
