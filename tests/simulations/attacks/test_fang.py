"""Fang's attacks lie beyond the honest range, and are what Krum selects."""

import numpy as np
import pytest
import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.attacks import FangKrum, FangTrimmedMean
from tests.simulations.attacks.kit import gaussian, seen_of


@pytest.mark.parametrize(("seed", "mean"), [(0, 0.0), (1, 0.2), (2, 3.0), (3, -3.0)])
def test_values_lie_beyond_the_honest_ones_by_at_most_the_factor(seed, mean):
    seen = seen_of(gaussian(8, 200, seed, mean), 2)
    rows, _ = FangTrimmedMean(3.0).craft(seen, None)
    nearest, place = (seen.honest * seen.mean.sign()).min(dim=0)
    assert (rows * seen.mean.sign() <= nearest + 1e-12).all()
    ratios = rows / seen.honest[place, torch.arange(200)]
    assert 1 / 3 - 1e-9 <= ratios.min() and 2 < ratios.max() <= 3 + 1e-9
    assert not torch.equal(*rows)


def krums_choice(rows, seen):
    squares = np.sort(((rows[:, None] - rows) ** 2).sum(axis=2), axis=1)
    return squares[:, : seen.m - seen.byzantine - 1].sum(axis=1).argmin()


def krum_selects(update, seen):
    return krums_choice(np.vstack([seen.honest, *[update] * seen.byzantine]), seen) >= len(seen.honest)


@pytest.mark.parametrize("seed", range(10))
def test_krum_selects_the_reversed_signs_but_not_twice_as_much(seed):
    seen = seen_of(gaussian(8 + seed, 100, seed), 2 + seed % 3)
    update, _ = FangKrum().craft(seen, None)
    unattacked = np.vstack([seen.honest, seen.own])
    assert np.array_equal(update.sign(), -np.sign(unattacked[krums_choice(unattacked, seen)]))
    assert torch.equal(FangKrum("mean").craft(seen, None)[0].sign(), -seen.mean.sign())
    assert krum_selects(update, seen) and not krum_selects(2 * update, seen)


def test_the_search_ends_if_krum_cannot_be_misled():
    update, _ = FangKrum().craft(seen_of(torch.ones(8, 5), 2), None)
    assert update.abs().max() < 1e-4


def test_a_factor_without_room_is_refused():
    with pytest.raises(ConfigurationError, match=r"factor must be .*, got 1"):
        FangTrimmedMean(1)
