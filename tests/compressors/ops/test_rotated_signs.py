"""Packed signs and levels of rotated vectors: the same bytes whatever does the work, and in bounded memory."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors import Compressor, Drive, Eden
from flwr_robustcomp.compressors.coding.bits import pack_uints, unpack_uints
from flwr_robustcomp.compressors.eden import cells_of
from flwr_robustcomp.compressors.ops.hadamard import block_sizes, pack_rotated, rotate, set_codes, unpack_rotated, unrotate
from flwr_robustcomp.compressors.ops.norms import magnitudes
from tests.compressors.samples import DTYPE_LIST, gaussian, rng
from tests.support.allocations import allocated
from tests.support.effort import in_turn

sizes = st.one_of(st.integers(1, 300), st.integers(4090, 4200), st.integers(8190, 9000))
dtypes = st.sampled_from([np.float32, np.float64])


@given(d=sizes, dtype=dtypes, seed=st.integers(0, 2**64 - 1), first=st.sampled_from([0, 8192]))
def test_signs_are_those_of_the_rotated_vector(d: int, dtype: type[np.floating], seed: int, first: int) -> None:
    x = rng(d).standard_normal(d).astype(dtype)
    x[rng(1).random(d) < 0.5] = -0.0
    factors = rng(2).random(len(block_sizes(d))).astype(dtype)
    for target in kernels.available():
        with kernels.using(target):
            y = rotate(x, seed, 5, first=first)
            bitmap, sums = pack_rotated(x, seed, 5, first=first)
            assert bitmap.tobytes() == np.packbits(y >= 0, bitorder="little").tobytes(), target
            blocks = np.split(y, np.cumsum(block_sizes(d))[:-1])
            assert sums.tolist() == [magnitudes(block[None])[0] for block in blocks], target
            out = np.empty(d, dtype)
            unpack_rotated(out, bitmap, factors, seed, 5, first=first)
            signs = np.where(y >= 0, 1, -1).astype(dtype)
            assert np.array_equal(out, unrotate(signs, seed, 5, first=first, factors=factors)), target


@given(d=sizes, dtype=dtypes, bits=st.integers(1, 8), power=st.integers(1, 9), exponent=st.sampled_from([-30, 0, 30]))
def test_levels_are_those_of_numpy(d: int, dtype: type[np.floating], bits: int, power: int, exponent: int) -> None:
    cells, y = cells_of(bits), (rng(d).standard_normal(d) ** power * 10.0**exponent).astype(dtype)
    y[rng(1).random(d) < 0.2] = 0.0
    found = set()
    for target in kernels.available():
        with kernels.using(target):
            packed, scales = cells.pack(y)
            out = np.empty(d, dtype)
            cells.unpack(out, packed)
            found.add((packed.tobytes(), scales.tobytes(), out.tobytes(), cells.counts(packed, d).tobytes()))
    assert len(found) == 1


@pytest.mark.parametrize("q", [Drive(), Drive(unbiased_scale=True), Drive(rotate=False), Eden(), Eden(bits=5)], ids=repr)
@pytest.mark.parametrize("dtype", DTYPE_LIST, ids=str)
def test_a_payload_does_not_depend_on_what_made_it(q: Compressor, dtype: torch.dtype) -> None:
    payloads = []
    for target in kernels.available():
        with kernels.using(target):
            payloads.append([q.compress(gaussian(d, dtype) * scale) for d in (1, 100, 9001) for scale in (1e-7, 1.0)])
    assert all(some == payloads[0] for some in payloads)


@given(width=st.integers(1, 8), count=st.integers(1, 70), data=st.data())
def test_codes_of_some_coordinates_are_set(width: int, count: int, data: st.DataObject) -> None:
    start = data.draw(st.integers(0, count - 1))
    stop, code = data.draw(st.integers(start + 1, count)), data.draw(st.integers(0, 2**width - 1))
    codes = rng(count).integers(0, 2**width, count, dtype=np.uint32)
    packed = np.frombuffer(bytearray(pack_uints(codes, width)), np.uint8)
    set_codes(packed, start, stop, code, width)
    codes[start:stop] = code
    assert np.array_equal(unpack_uints(packed.tobytes(), count, width), codes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "dtype", "q"),
    in_turn(kernels.available(), [torch.float32, torch.bfloat16], [Drive(), Eden(), Eden(bits=4)]),
    ids=str,
)
def test_memory_is_that_of_a_part(q: Compressor, dtype: torch.dtype, target: str) -> None:
    """Beyond what comes and goes: a dense vector of 8 million coordinates, and the payload while it is put together."""
    x = torch.ones(1 << 23, dtype=dtype)
    with kernels.using(target):
        payload = q.compress(x)
        assert allocated(lambda: q.compress(x)) <= 2 * len(payload.body) + (24 << 20)
        assert allocated(lambda: q.decompress(payload)) <= x.nbytes + (24 << 20)
