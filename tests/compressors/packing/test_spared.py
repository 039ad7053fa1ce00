"""An array is fragile if the codec's noise would drown its entries, and not merely because they are small."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import Arraywise
from flwr_robustcomp.compressors.packing.spared import _NOISE, is_fragile
from tests.support.effort import effort
from tests.support.federation import noise

SHAPE = (512, 16)
BITS = [1, 2, 3, 4]
SEEDS = range(effort(3, 100))


def normal(*seed):
    return noise(*seed, shape=SHAPE)


def rows(share, seed):
    return np.random.default_rng(seed).random((SHAPE[0], 1)) < share


@pytest.mark.parametrize("bits", BITS)
def test_the_assumed_noise_is_that_of_the_codec(bits):
    update = torch.from_numpy(noise(0) * noise(1))
    compressor = Arraywise(bits)
    error = compressor.decompress(compressor.compress(update)) - update
    assert float(error.norm() / update.norm()) == pytest.approx(_NOISE[bits], rel=0.03)


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("factor", [0.03, 0.46, 0.86])
@pytest.mark.parametrize("idle_share", [0.2, 0.9])
def test_moving_sums_are_fragile_while_the_idle_ones_are_still_as_large_as_the_noise(idle_share, factor, bits):
    for seed in SEEDS:
        idle = rows(idle_share, seed)
        level = _NOISE[bits] * np.sqrt(1 - idle_share)
        before = np.where(idle, level, 5) * normal(seed, 0)
        after = np.where(idle, factor * before, before + normal(seed, 1))
        assert is_fragile(before, after, bits)


@pytest.mark.parametrize(("size", "fragile_at"), [(0.02, BITS), (0.13, [1, 2, 3]), (0.27, [1, 2]), (0.5, [1]), (1, [])])
def test_huge_rows_drown_the_other_entries_at_the_bits_whose_noise_exceeds_these(size, fragile_at):
    huge = np.arange(SHAPE[0])[:, None] % 64 == 0
    before = size * np.sign(normal(0))
    after = before + np.where(huge, 8 * np.sign(normal(1)), 0.001)  # the root mean square is 1
    assert [bits for bits in BITS if is_fragile(before, after, bits)] == fragile_at


def test_a_minority_far_below_the_noise_is_enough():
    assert is_fragile(0 * normal(0), np.where(rows(0.35, 0), 1e-3, 1) * normal(0))


ORDINARY = {
    "from zero": lambda w, x, some: (0 * w, x),
    "from tiny values": lambda w, x, some: (1e-4 * w, 1e-4 * w + x),
    "made of its own steps": lambda w, x, some: (w, w + x),
    "drawn anew": lambda w, x, some: (w, x),
    "halved": lambda w, x, some: (w, w / 2),
    "few touched rows": lambda w, x, some: (1e-4 * w, 1e-4 * w + some * x),
    "dead rows under weight decay": lambda w, x, some: (w, 0.98 * w + some * x),
}


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("kind", ORDINARY)
def test_ordinary_weights_are_not_fragile(kind, bits):
    for seed in SEEDS:
        assert not is_fragile(*ORDINARY[kind](normal(seed, 0), normal(seed, 1), rows(0.3, seed)), bits)


@pytest.mark.parametrize("bits", BITS)
def test_the_noise_in_the_zeros_of_a_pruned_model_does_not_make_it_fragile(bits):
    kept = rows(0.2, 0)
    level = _NOISE[bits] * np.sqrt(kept.mean()) / 2  # of a mean over four nodes
    before = np.where(kept, 1, level) * normal(0)
    assert not is_fragile(before, kept * (before + normal(1)), bits)


def test_huge_rows_also_drown_entries_that_are_noise_already():
    huge = np.arange(SHAPE[0])[:, None] % 64 == 0
    assert is_fragile(0.2 * normal(0), np.where(huge, 8, 0.2) * normal(1))


@pytest.mark.parametrize("bits", [2, 3, 4])
def test_a_low_rank_update_from_zero_is_not_fragile(bits):
    update = np.outer(noise(0, shape=(96,)), noise(1, shape=(96,)))
    assert not is_fragile(0 * update, update, bits)
