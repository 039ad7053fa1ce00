"""Positions of k out of d: near log2 C(d, k), canonical, and the choice of the largest entries."""

from __future__ import annotations

import functools
import math
from fractions import Fraction

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors import TopK
from flwr_robustcomp.compressors.coding.positions import (
    Coding,
    Positions,
    fixed_size,
    largest_size,
    read_ones,
    read_positions,
    words_of,
    write_positions,
)
from flwr_robustcomp.errors import WireError
from tests.support.effort import effort

DENSITIES = [
    1e-4,
    3e-4,
    1e-3,
    0.003,
    0.0077,
    0.0156,
    0.03,
    0.05,
    0.1,
    0.167,
    0.2,
    0.286,
    0.3,
    0.34,
    0.36,
    0.4,
    0.45,
    0.5,
    0.7,
    0.99,
]


def subset_bits(d: int, k: int) -> float:
    return (math.lgamma(d + 1) - math.lgamma(k + 1) - math.lgamma(d - k + 1)) / math.log(2)


def chosen(d: int, k: int, seed: int = 0) -> Positions:
    return np.sort(np.random.default_rng(seed).choice(d, k, replace=False)).astype(np.int64)


@pytest.mark.slow
@pytest.mark.parametrize("density", DENSITIES)
@pytest.mark.parametrize("d", [300_000, 1_000_000])
def test_within_two_percent_of_what_any_code_needs(d: int, density: float) -> None:
    index = chosen(d, k := round(density * d), seed=7)
    data = write_positions(index, d, "entropy")
    # A bit of slack for the byte that names the form and the last bytes' padding, which only count where k is tiny.
    assert 8 * len(data) <= 1.02 * subset_bits(d, k) + 32
    assert np.array_equal(read_positions(data, k, d, "entropy"), index)


def loop(data: bytes, k: int, d: int) -> list[int]:
    """What form 1 says, as docs/reference/wire-format.md puts it: one bit after the other."""
    if 2 * k > d:
        out = loop(data, d - k, d)
        return [i for i in range(d) if i not in out]
    if not k:
        return []
    r = max(r for r in range(32) if (3 * 2**r + 1) * k <= 2 * d)
    a = math.floor(Fraction(16 * 2 * k * 2**r, 2 * d + (2**r - 1) * k) + Fraction(1, 2))
    words = [""]
    while len(words) < 256:
        likeliest = max(range(len(words)), key=lambda i: (share(a, words[i]), -i))
        words.append(words[likeliest] + "1")
        words[likeliest] += "0"
    low = (k * r + 7) // 8
    string = "".join(words[byte] for byte in data[: len(data) - low])
    rest = "".join(f"{byte:08b}"[::-1] for byte in data[len(data) - low :])
    found, place = [], -1
    for i, zeros in enumerate(string.split("1")[:k]):
        place += 1 + len(zeros) * 2**r + int(rest[i * r : i * r + r][::-1] or "0", 2)
        found.append(place)
    return found


@functools.cache
def share(a: int, word: str) -> Fraction:
    return Fraction(a, 16) ** word.count("1") * Fraction(16 - a, 16) ** word.count("0")


@pytest.mark.parametrize(
    ("k", "d"), [(5, 1000), (3, 9), (4, 400), (30, 100), (35, 101), (40, 99), (50, 100), (77, 100), (100, 100)]
)
def test_the_bytes_are_those_that_the_page_describes(k: int, d: int) -> None:
    index = chosen(d, k)
    data = write_positions(index, d, "entropy")
    assert data[0] == 1 and loop(data[1:], k, d) == index.tolist()


def test_sets_that_are_far_from_random_take_the_fixed_form() -> None:
    words = words_of(7)
    sizes = [(length, ones) for *_, ones, length in words.entries.tolist()]
    pair = bytes([sizes.index((7, 5)), sizes.index((8, 2))])  # two bytes for 15 coordinates
    index, _ = read_ones(pair * 100, words)
    data = write_positions(index, 1500, "entropy")
    assert data == b"\0" + write_positions(index, 1500, "fixed")
    assert len(data) == largest_size(index.size, 1500, "entropy")
    assert np.array_equal(read_positions(data, index.size, 1500, "entropy"), index)


@given(bits=st.lists(st.booleans(), min_size=1, max_size=300), coding=st.sampled_from(["entropy", "fixed"]))
def test_every_subset_comes_back(bits: list[bool], coding: Coding) -> None:
    index = np.flatnonzero(bits).astype(np.int64)
    if index.size:
        written = set()
        for target in kernels.available():
            with kernels.using(target):
                written.add(data := write_positions(index, len(bits), coding))
                assert np.array_equal(read_positions(data, index.size, len(bits), coding), index)
        assert len(written) == 1 and len(data) <= largest_size(index.size, len(bits), coding)


@pytest.mark.parametrize("density", [0.001, 0.02, 0.15, 0.31, 0.49, 0.8])
def test_every_target_writes_and_reads_the_same(density: float) -> None:
    index, written = chosen(50_000, k := round(density * 50_000)), set()
    for target in kernels.available():
        with kernels.using(target):
            written.add(data := write_positions(index, 50_000, "entropy"))
            assert np.array_equal(read_positions(data, k, 50_000, "entropy"), index)
    assert len(written) == 1


@settings(max_examples=effort(60, 200))
@given(noise=st.binary(max_size=40), form=st.integers(0, 1), k=st.integers(1, 60), d=st.integers(60, 300))
def test_noise_is_refused_or_canonical(noise: bytes, form: int, k: int, d: int) -> None:
    data = bytes([form]) + noise
    found = []
    for target in kernels.available():
        with kernels.using(target):
            try:
                index = read_positions(data, k, d, "entropy")
            except WireError:
                found.append(b"")
                continue
            found.append(index.tobytes())
            assert write_positions(index, d, "entropy") == data
    assert len(set(found)) == 1


@given(data=st.data(), d=st.integers(2, 2000))
def test_changed_bytes_are_refused_or_canonical(data: st.DataObject, d: int) -> None:
    k = data.draw(st.integers(1, d))
    changed = bytearray(write_positions(chosen(d, k, data.draw(st.integers(0, 99))), d, "entropy"))
    changed[data.draw(st.integers(0, len(changed) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    try:
        index = read_positions(bytes(changed), k, d, "entropy")
    except WireError:
        return
    assert write_positions(index, d, "entropy") == changed


def test_a_form_that_is_not_the_shortest_is_refused() -> None:
    index = np.arange(0, 4000, 400, dtype=np.int64)
    data = write_positions(index, 4000, "entropy")
    assert data[0] == 1
    for other in (b"\0" + write_positions(index, 4000, "fixed"), data + b"\0", data[:-1], b"\2" + data[1:], b""):
        with pytest.raises(WireError):
            read_positions(other, 10, 4000, "entropy")


def test_the_fixed_form_has_the_size_that_k_and_d_say() -> None:
    assert fixed_size(10, 4000) == 15
    assert fixed_size(2000, 4000) == 500


def test_top_k_of_another_compressor_has_the_product_of_the_deltas() -> None:
    from flwr_robustcomp.compressors import QSGD, L1Sign

    assert TopK(k=20, values=QSGD(levels=8)).delta(100) == pytest.approx(0.2 * (QSGD(levels=8).delta(20) or 0))
    x = torch.from_numpy(np.random.default_rng(0).standard_normal(100))
    q = TopK(k=20, values=L1Sign())
    kept = TopK(k=20).decompress(TopK(k=20).compress(x))
    found = q.decompress(q.compress(x))
    assert torch.allclose(found[found != 0].abs(), kept[kept != 0].abs().mean())
    assert q.codec == "top-k+l1-sign"
