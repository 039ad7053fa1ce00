"""The same replies give the same model, whichever nodes send them, and no node chooses its place."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import Arraywise, Drive, Identity, NormThreshold, RobustCompressed, Sign
from tests.support.rounds import SAMPLING, answers, moved, updates

LARGE = {"w": torch.zeros(200, 100), "b": torch.zeros(9)}


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [Arraywise(), Drive(), Identity()], ids=lambda q: q.name)
@pytest.mark.parametrize("kind", [RobustCompressed, NormThreshold])
@pytest.mark.parametrize("alike", [False, True])
def test_other_node_ids_give_the_same_bits(kind, compressor, alike):
    xs, steps = updates(7, LARGE), set()
    for x in xs[1:] if alike else ():  # they differ in so few bytes that a sample does not tell them apart
        x[:1001], x[1002:] = xs[0][:1001], xs[0][1002:]
    for seed in range(4):
        strategy, order = kind(compressor=compressor, trim=1, **SAMPLING), np.random.default_rng(seed).permutation(7)
        steps.add(moved(strategy, answers(strategy, [xs[i] for i in order], compressor, model=LARGE), LARGE).numpy().tobytes())
        report = strategy.reports[-1]
        assert list(report.kept) == sorted(report.kept) and list(report.norms) == sorted(report.norms)
    assert len(steps) == 1


@pytest.mark.slow
def test_neither_an_id_nor_a_reply_wins_every_tie():
    own, trimmed = updates(1, seed=999), 0
    for seed in range(60):  # all signs have the same norm, and two of five are trimmed
        strategy = RobustCompressed(compressor=Sign(), filters="norm", trim=2, **SAMPLING)
        strategy.aggregate_train(1, answers(strategy, own + updates(4, seed=seed), Sign()))
        trimmed += 1000 in strategy.reports[-1].trimmed
    assert 12 <= trimmed <= 36
