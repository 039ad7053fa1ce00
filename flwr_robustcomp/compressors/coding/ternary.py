"""Ternary vectors stored as two bitmaps: one marks the +1 entries, the other the -1 entries."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import padding_is_zero
from flwr_robustcomp.compressors.ops.bitmaps import Bitmaps
from flwr_robustcomp.compressors.ops.buckets import bucket_sizes
from flwr_robustcomp.compressors.ops.signs import accumulate_block_signs
from flwr_robustcomp.errors import WireError

__all__ = ["Planes", "accumulate_ternary", "check_planes", "non_zeros_of"]

Planes = tuple[bytes, bytes]
"""The bitmaps of a ternary vector's +1 entries and -1 entries, ceil(d / 8) bytes each."""


def check_planes(planes: Planes, d: int) -> None:
    """Validate a ternary vector's +1 and -1 bitmaps: raise `WireError` if a padding bit is set, or a bit is set in both."""
    if not all(padding_is_zero(plane, d) for plane in planes):
        raise WireError("padding bits must be zero")
    plus, minus = (np.frombuffer(plane, np.uint8) for plane in planes)
    if (plus & minus).any():
        raise WireError("an entry cannot be 1 and -1")


def non_zeros_of(planes: Planes, d: int, bucket: int | None = None) -> npt.NDArray[np.int64]:
    """Count the non-zero entries in each bucket of ``bucket`` coordinates, given a ternary vector's +1 and -1 bitmaps."""
    plus, minus = (np.frombuffer(plane, np.uint8) for plane in planes)
    counts = np.bitwise_count(plus | minus)  # no bit is set in both
    return np.asarray(np.add.reduceat(counts, np.arange(0, counts.size, (bucket or 8 * d) // 8), dtype=np.int64))


def accumulate_ternary(
    out: npt.NDArray[np.floating], planes: Sequence[Planes], weights: npt.NDArray[np.float64], bucket: int | None = None
) -> None:
    """Add the weighted sum of m ternary vectors to ``out`` (d,), float32 or float64; each is given by its +1 and -1 bitmaps.

    ``weights`` has shape (m, n): one per vector and bucket of ``bucket`` coordinates (by default, a single bucket). The bitmaps
    are summed as sign vectors, using w b_plus - w b_minus = (w/2) (2 b_plus - 1) - (w/2) (2 b_minus - 1).
    """
    if not planes:
        return
    halves = np.stack([weights / 2, -weights / 2], axis=1).reshape(-1, weights.shape[1])  # (2 m, n)
    bitmaps = Bitmaps.of_bytes([plane for pair in planes for plane in pair])
    accumulate_block_signs(out, bitmaps, halves, bucket_sizes(out.size, bucket).tolist())
