"""Sums of sparse vectors: one order of additions."""

from __future__ import annotations

import numpy as np
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.compressors._sparse import accumulate_entries


@given(st.data())
def test_every_sum_is_the_loops(data: st.DataObject) -> None:
    d, m = data.draw(st.integers(1, 200)), data.draw(st.integers(0, 6))
    dtype = data.draw(st.sampled_from([np.float32, np.float64]))
    rng = np.random.default_rng(data.draw(st.integers(0, 2**32)))
    entries = []
    for _ in range(m):
        positions = np.sort(rng.choice(d, rng.integers(1, d + 1), replace=False)).astype(np.int64)
        entries.append((positions, rng.standard_normal(positions.size).astype(data.draw(st.sampled_from([np.float32, dtype])))))
    weights, before = rng.standard_normal(m), rng.standard_normal(d).astype(dtype)
    wanted = before.copy()
    for (positions, values), weight in zip(entries, weights, strict=True):
        for position, value in zip(positions, values, strict=True):
            wanted[position] += dtype(weight) * dtype(value)  # type: ignore[operator]
    out = torch.from_numpy(before.copy())
    accumulate_entries(out, entries, weights.tolist())
    assert out.numpy().tobytes() == wanted.tobytes()
