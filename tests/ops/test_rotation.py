"""The Hadamard rotation: orthogonal for every d, the same on every node of a round."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, block_sizes, hadamard, largest_block, rotate, unrotate
from flwr_robustcomp.randomness import random_signs
from tests.compressors.samples import rng

sizes = st.one_of(st.integers(1, 300), st.integers(4090, 4100), st.integers(8190, 9000))


def _dense(n: int) -> np.ndarray:
    """Sylvester's construction, [[H, H], [H, -H]]."""
    matrix = np.ones((1, 1))
    while len(matrix) < n:
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    return matrix


@pytest.mark.parametrize("n", [1, 2, 8, 32, 1024, 4096])
def test_the_fast_transform_is_the_dense_matrix(n: int) -> None:
    x = rng().standard_normal((3, n))
    assert np.allclose(hadamard(x), x @ _dense(n) / np.sqrt(n), atol=1e-12)


@given(d=sizes)
def test_blocks_are_descending_powers_of_two_that_tile_the_vector(d: int) -> None:
    found = block_sizes(d)
    assert sum(found) == d and max(found) == largest_block(d) <= MAX_BLOCK
    assert all(size & (size - 1) == 0 for size in found)
    below = [size for size in found if size < MAX_BLOCK]
    assert below == sorted(set(below), reverse=True) and list(found) == sorted(found, reverse=True)


@given(d=sizes, seed=st.integers(0, 2**64 - 1), round_=st.integers(0, 2**32 - 1))
def test_the_inverse_and_the_norm(d: int, seed: int, round_: int) -> None:
    x = rng(d).standard_normal(d)
    y = rotate(x, seed, round_)
    assert np.allclose(unrotate(y, seed, round_), x, atol=1e-12)
    assert np.linalg.norm(y) == pytest.approx(np.linalg.norm(x), rel=1e-12)


@pytest.mark.parametrize("d", [1, 6, 77])
def test_it_is_an_orthogonal_matrix(d: int) -> None:
    matrix = np.stack([rotate(row, 3, 4) for row in np.eye(d)])
    assert np.allclose(matrix @ matrix.T, np.eye(d), atol=1e-12)


def test_each_round_and_seed_rotates_in_its_own_way_and_comes_back_to_it() -> None:
    x = rng().standard_normal(64)
    first = rotate(x, 0, 1)
    assert not np.allclose(first, rotate(x, 0, 2)) and not np.allclose(first, rotate(x, 1, 1))
    assert np.array_equal(first, rotate(x, 0, 1))


def test_a_spike_is_spread_over_its_block() -> None:
    x = np.zeros(4096)
    x[17] = 64.0
    assert np.array_equal(np.abs(rotate(x, 0, 0)), np.ones(4096))


def test_single_precision_stays_single_and_near_the_double() -> None:
    x = rng().standard_normal(5000)
    y = rotate(x.astype(np.float32), 1, 1)
    assert y.dtype == np.float32 and np.allclose(y, rotate(x, 1, 1), atol=1e-5)


def _loop(block: np.ndarray) -> np.ndarray:
    """Return H x / sqrt(B), one addition of Python after the other, in the order that is promised."""
    kind, size, distance = block.dtype.type, block.size, 1
    exponent = size.bit_length() - 1
    values = list(block * kind(2.0 ** -((exponent + 1) // 2)))
    while distance < size:
        for j in range(size):
            if not j & distance:
                values[j], values[j + distance] = values[j] + values[j + distance], values[j] - values[j + distance]
        distance *= 2
    return np.array([value * kind(np.sqrt(2.0) if exponent % 2 else 1.0) for value in values])


@pytest.mark.slow
@given(
    d=sizes,
    dtype=st.sampled_from([np.float32, np.float64]),
    seed=st.integers(0, 2**64 - 1),
    round_=st.integers(0, 2**32 - 1),
    first=st.sampled_from([0, 4096, 3 * 4096]),
)
def test_every_bit_is_the_loops(d: int, dtype: type[np.floating], seed: int, round_: int, first: int) -> None:
    x, sizes_ = rng(d).standard_normal(d).astype(dtype), block_sizes(d)
    factors = rng(1).random(len(sizes_)).astype(dtype)
    signs = random_signs(seed, round_, first + d)[first:].astype(dtype)
    cuts = np.cumsum(sizes_)[:-1]
    there = np.concatenate([_loop(block) for block in np.split(x * signs, cuts)])
    back = np.concatenate([_loop(block) for block in np.split(x, cuts)]) * signs
    scaled = back * np.repeat(factors, sizes_)
    for target in kernels.available():
        with kernels.using(target):
            assert np.array_equal(rotate(x, seed, round_, first=first), there), target
            assert np.array_equal(unrotate(x, seed, round_, first=first), back), target
            in_place = x.copy()
            assert unrotate(in_place, seed, round_, first=first, factors=factors, out=in_place) is in_place
            assert np.array_equal(in_place, scaled), target


@pytest.mark.parametrize("threads", [2, 5])
def test_threads_change_nothing(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    x = rng().standard_normal(700 * 4096 + 77).astype(np.float32)
    alone = rotate(x, 1, 2), unrotate(x, 1, 2)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    assert np.array_equal(rotate(x, 1, 2), alone[0]) and np.array_equal(unrotate(x, 1, 2), alone[1])


@pytest.mark.parametrize("size", [1, 2, 64])
def test_what_is_given_stays_as_it_was(size: int) -> None:
    x = rng().standard_normal((1, size))
    before = x.copy()
    hadamard(x)
    assert np.array_equal(x, before)
