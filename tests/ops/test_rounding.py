"""Rounding at random keeps zeros, stays in range, and resolves tiny probabilities."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.compressors.coding.buckets import bucket_norms, bucket_peaks, levels_at_random, signs_at_random


@given(
    seed=st.integers(0, 2**32),
    d=st.sampled_from([1, 9, 512, 70_001]),
    bucket=st.sampled_from([8, 64, 512, 4096, 1 << 15, None]),
    s=st.sampled_from([1, 16, 300]),
    scale=st.sampled_from([1e-33, 1e-3, 1.0, 1e30]),
)
def test_levels_stay_in_range_and_zeros_stay(seed: int, d: int, bucket: int | None, s: int, scale: float) -> None:
    x = (np.random.default_rng(seed).standard_normal(d) * scale).astype(np.float32)
    x[::3] = 0.0
    x[: d // 4] = 0.0  # buckets of norm zero
    rng = np.random.default_rng(seed)
    levels = levels_at_random(x, bucket_norms(x, bucket), s, bucket, rng)
    signs = signs_at_random(x, bucket_peaks(x, bucket), bucket, rng)
    assert np.abs(levels).max() <= s and np.abs(signs).max() <= 1
    assert not levels[x == 0].any() and not signs[x == 0].any()


def test_draws_that_do_not_decide_are_followed_by_finer_ones() -> None:
    # A chance of 2^-18 lies within the first of 2^16 steps: a draw of 0 leaves it open, and a finer one decides.
    x = np.full(1 << 22, 2.0**-18, np.float32)
    count = int(signs_at_random(x, np.ones(1), None, np.random.default_rng(0)).sum())
    assert 2 <= count <= 40  # 16 are expected
