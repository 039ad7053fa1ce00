"""Integers of a few bits are packed end to end."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.compressors.coding.bits import pack_uints, packed_size, unpack_uints


@given(width=st.integers(1, 32), count=st.integers(0, 70), seed=st.integers(0, 2**32))
def test_integers_are_one_string_of_bits(width: int, count: int, seed: int) -> None:
    values = np.random.default_rng(seed).integers(0, 1 << width, count, dtype=np.uint32)
    whole = sum(value << i * width for i, value in enumerate(values.tolist()))
    body = pack_uints(values, width)
    assert body == whole.to_bytes(packed_size(count, width), "little")
    assert unpack_uints(body, count, width).tolist() == values.tolist()
