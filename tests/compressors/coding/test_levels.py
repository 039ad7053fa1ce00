"""Levels as bytes: against a reader written from their docstrings, against their entropy, and against hostile bytes."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.buckets import magnitudes_of
from flwr_robustcomp.compressors.coding.levels import FixedLevels, Integers, LevelForm, TernaryBitmaps, unpacked
from flwr_robustcomp.errors import WireError

Levels = npt.NDArray[np.int16]

SEGMENT = 16_384


def words_of(frequencies: list[int], low: int) -> list[tuple[tuple[int, ...], int]]:
    """Return the words of a model, each with its frequency, as a reader in another language would."""
    words: list[tuple[tuple[int, ...], int]] = [((), 1 << 30)]
    levels = [(low + i, f) for i, f in enumerate(frequencies) if f]
    while len(words) + len(levels) - 1 <= 256:
        longer = max((w for w in words if len(w[0]) < 8 and w[1] >= 1 << 22), key=lambda w: w[1], default=None)
        if longer is None:
            break
        made = [((*longer[0], level), longer[1] * f // 4096) for level, f in levels]
        words[words.index(longer)] = made[0]
        words += made[1:]
    total, k = sum(weight for _, weight in words), len(words)
    shares = [1 + weight * (4096 - k) // total for _, weight in words]
    heaviest = max(range(k), key=lambda i: words[i][1])
    shares[heaviest] += 4096 - sum(shares)
    return [(word, share) for (word, _), share in zip(words, shares, strict=True)]


def read_words(data: bytes, d: int) -> list[int]:
    """Read d levels in the form of words, in plain integers."""
    low, more = struct.unpack_from("<hB", data)
    if not more:
        return [low] * d
    bits, at = int.from_bytes(data[3 : 3 + (12 * more + 7) // 8], "little"), 3 + (12 * more + 7) // 8
    frequencies = [bits >> 12 * i & 4095 for i in range(more)]
    frequencies.append(4096 - sum(frequencies))
    slots = [(word, f, i) for word, f in words_of(frequencies, low) for i in range(f)]
    sizes = list(struct.unpack_from(f"<{(d - 1) // SEGMENT}H", data, at))
    at += 2 * len(sizes)
    sizes.append((len(data) - at) // 2 - sum(sizes))
    levels: list[int] = []
    for size in sizes:
        n = min(SEGMENT, d - len(levels))
        lanes = max(1, n // 4096)
        states = list(struct.unpack_from(f"<{lanes}I", data, at))
        refills = iter(struct.unpack_from(f"<{size - 2 * lanes}H", data, at + 4 * lanes))
        at += 2 * size
        segment: list[int] = []
        turn = 0
        while len(segment) < n:
            word, f, i = slots[states[turn] % 4096]
            state = f * (states[turn] // 4096) + i
            states[turn] = state if state >= 1 << 16 else state << 16 | next(refills)
            segment += word
            turn = (turn + 1) % lanes
        assert states == [1 << 16] * lanes and next(refills, None) is None
        assert set(segment[n:]) <= {low}
        levels += segment[:n]
    return levels


def drawn(seed: int, d: int, s: int, spread: float) -> Levels:
    """Return levels that are normally distributed, and cut off at s."""
    return np.clip(np.rint(np.random.default_rng(seed).standard_normal(d) * spread), -s, s).astype(np.int16)


vectors = st.builds(drawn, st.integers(0, 2**32), st.integers(1, 300), st.integers(1, 120), st.floats(0.2, 60))
LONG = drawn(0, SEGMENT + 9000, 30, 2.0)
"""A whole segment of four states, and one of two."""


def everywhere() -> Iterator[str]:
    """Let each of the kernels, and numpy, do the work in turn."""
    for target in kernels.available():
        with kernels.using(target):
            yield target


@pytest.mark.slow
@given(levels=vectors)
@example(levels=LONG)
def test_every_target_writes_and_reads_what_the_specification_says(levels: Levels) -> None:
    form, bodies = LevelForm(Integers(120), "entropy"), set()
    buckets = (8, 512, 1 << 15, None)
    wanted = [magnitudes_of(levels, 120, bucket).numbers.tolist() for bucket in buckets]
    for target in everywhere():
        body = b"before" + form.write(levels)
        assert np.array_equal(unpacked(form.read(body, 6, levels.size)), levels)
        bodies.add(body)
        some = buckets if target != kernels.NUMPY else buckets[:1]
        found = [form.measured(body, 6, levels.size, bucket).numbers.tolist() for bucket in some]
        assert found == wanted[: len(some)]
    assert len(bodies) == 1
    if body[6] == 1:
        assert read_words(body[7:], levels.size) == levels.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("bucket", [8, 512, 1 << 15, None])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("levels", [LONG, LONG[:100]], ids=len)
def test_sums_have_one_order(levels: Levels, dtype: type[np.floating], bucket: int | None) -> None:
    form = LevelForm(Integers(120), "entropy")
    vectors = [levels, np.roll(levels, 3), np.where(np.arange(levels.size) % 50, 0, levels), levels[::-1].copy()]
    steps = np.random.default_rng(0).standard_normal((4, -(-levels.size // (bucket or levels.size))))
    found = set()
    for _ in everywhere():
        out = np.ones(levels.size, dtype)
        form.add(out, [form.read(form.write(v.astype(np.int16)), 0, v.size) for v in vectors], steps, bucket)
        found.add(out.tobytes())
    assert len(found) == 1
    wide = np.repeat(steps, bucket or levels.size, axis=1)[:, : levels.size]
    assert np.allclose(out, 1 + (np.stack(vectors) * wide).sum(axis=0), rtol=1e-4, atol=1e-3)


@pytest.mark.parametrize("fixed", [TernaryBitmaps(), Integers(1), Integers(40), Integers(2000)], ids=repr)
@given(seed=st.integers(0, 2**32), d=st.integers(1, 400), spread=st.floats(0.05, 300), change=st.data())
def test_what_is_accepted_is_the_one_encoding(
    fixed: FixedLevels, seed: int, d: int, spread: float, change: st.DataObject
) -> None:
    form = LevelForm(fixed, "entropy")
    body = bytearray(form.write(drawn(seed, d, fixed.s, spread)))
    assert len(body) <= form.largest(d)
    form.measured(bytes(body), 0, d, None)
    kind = change.draw(st.integers(0, 3))
    if kind == 0:
        body[change.draw(st.integers(0, len(body) - 1))] ^= change.draw(st.integers(1, 255))
    elif kind == 1:
        del body[change.draw(st.integers(0, len(body) - 1)) :]
    elif kind == 2:
        body += change.draw(st.binary(min_size=1, max_size=8))
    else:
        body[1:] = change.draw(st.binary(max_size=60))
    verdicts = set()
    for _ in everywhere():
        try:
            form.measured(bytes(body), 0, d, None)
            verdicts.add(True)
            assert form.write(unpacked(form.read(bytes(body), 0, d))) == bytes(body)
        except WireError:
            verdicts.add(False)
    assert len(verdicts) == 1


@pytest.mark.parametrize("d", [10_000, 200_000])
@pytest.mark.parametrize("power", [1, 3])
@pytest.mark.parametrize(("s", "spread"), [(1, 0.45), (16, 0.7), (32, 1.4), (120, 10.0)])
def test_levels_take_three_percent_more_than_their_entropy_at_most(d: int, power: int, s: int, spread: float) -> None:
    x = np.random.default_rng(d).standard_normal(d) ** power
    levels = np.clip(np.rint(x * spread / x.std()), -s, s).astype(np.int16)
    _, counts = np.unique(levels, return_counts=True)
    entropy = float(-(counts * np.log2(counts / d)).sum()) / 8
    fixed = TernaryBitmaps() if s == 1 else Integers(s)
    model = 1.5 * (int(levels.max()) - int(levels.min()))
    assert len(LevelForm(fixed, "entropy").write(levels)) <= 1.03 * entropy + model + 16


@pytest.mark.parametrize(("share", "form"), [(0.0, 1), (0.01, 2), (1 / 32, 2), (0.05, 1)])
def test_the_form_depends_on_how_many_levels_are_not_zero(share: float, form: int) -> None:
    levels = np.zeros(6400, np.int16)
    levels[: math.floor(6400 * share)] = 1
    assert LevelForm(Integers(3), "entropy").write(np.random.default_rng(0).permutation(levels))[0] == form


def test_levels_that_span_more_than_a_model_holds_have_a_form_of_their_own() -> None:
    for levels, form in ((drawn(0, 50_000, 2000, 200.0), 3), (drawn(0, 50_000, 300, 5.0) + np.int16(1500), 3)):
        packed = LevelForm(Integers(2000), "entropy").write(levels)
        assert packed[0] == form and len(packed) < Integers(2000).size(50_000)
