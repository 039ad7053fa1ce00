"""Vectors over {-1, 0, 1} as two bitmaps: of the ones, and of the minus ones."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import padding_is_zero
from flwr_robustcomp.compressors.ops.buckets import bucket_sizes
from flwr_robustcomp.compressors.ops.signs import accumulate_block_signs
from flwr_robustcomp.errors import WireError

__all__ = ["Planes", "accumulate_ternary", "check_planes", "non_zeros_of"]

Planes = tuple[bytes, bytes]
"""Bitmaps of the ones and of the minus ones, ceil(d / 8) bytes each."""


def check_planes(planes: Planes, d: int) -> None:
    """Raise `WireError` unless padding bits are zero and no bit is set in both."""
    if not all(padding_is_zero(plane, d) for plane in planes):
        raise WireError("padding bits must be zero")
    plus, minus = (np.frombuffer(plane, np.uint8) for plane in planes)
    if (plus & minus).any():
        raise WireError("an entry cannot be 1 and -1")


def non_zeros_of(planes: Planes, d: int, bucket: int | None = None) -> npt.NDArray[np.int64]:
    """Return how many entries of each bucket are not zero, shape (n,)."""
    plus, minus = (np.frombuffer(plane, np.uint8) for plane in planes)
    counts = np.bitwise_count(plus | minus)  # no bit is set in both
    return np.asarray(np.add.reduceat(counts, np.arange(0, counts.size, (bucket or 8 * d) // 8), dtype=np.int64))


def accumulate_ternary(
    out: npt.NDArray[np.floating], planes: Sequence[Planes], weights: npt.NDArray[np.float64], bucket: int | None = None
) -> None:
    """Add the weighted sum of m ternary vectors, shape (d,), to ``out`` in place, with a weight for each vector and bucket.

    Bitmaps are added as signs are, with w b_plus - w b_minus = (w/2) (2 b_plus - 1) - (w/2) (2 b_minus - 1).

    Parameters
    ----------
    out : numpy.ndarray, shape (d,), float32 or float64
        The accumulator.
    planes : sequence of pairs of bytes, m of them
        Their bitmaps.
    weights : numpy.ndarray, shape (m, n)
        Of n buckets.
    bucket : int, optional
        Size of a bucket; by default there is one.
    """
    halves = np.stack([weights / 2, -weights / 2], axis=1).reshape(-1, weights.shape[1])  # (2 m, n)
    accumulate_block_signs(out, [plane for pair in planes for plane in pair], halves, bucket_sizes(out.size, bucket).tolist())
