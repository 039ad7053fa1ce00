"""Packed signs and levels of rotated vectors: the same bytes whatever does the work, and in bounded memory."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors import Compressor, Drive, Eden
from flwr_robustcomp.compressors.coding.bits import pack_uints, set_codes, unpack_uints
from tests.compressors.samples import DTYPE_LIST, gaussian, rng
from tests.support.allocations import allocated
from tests.support.effort import in_turn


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
