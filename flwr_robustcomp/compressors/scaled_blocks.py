"""What the compressors share that send levels in a rotated basis and a scale for each block: an exact way back."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.compressors.rotated import Rotated
from flwr_robustcomp.compressors.rotation import runs_of_blocks
from flwr_robustcomp.compressors.values import as_numpy, is_finite, values_from_bytes

__all__ = ["ScaledBlocks", "scale_blocks"]

Floats = npt.NDArray[np.floating]


def scale_blocks(y: Floats, scales: npt.NDArray[np.float64], sizes: Sequence[int]) -> Floats:
    """Multiply each block of a vector, shape (d,), by its scale, in place and in the vector's dtype; return the vector."""
    factors = scales.astype(y.dtype)
    for first, part, count in runs_of_blocks(sizes, most=len(sizes)):
        rows = y[part].reshape(count, -1)
        rows *= factors[first : first + count, None]
    return y


@dataclass(frozen=True, kw_only=True)
class ScaledBlocks(Rotated):
    """Base of compressors whose R Q(x) is, block by block, a scale times levels that are whole multiples of one number.

    The body starts with one scale a block, in the model's dtype.

    Notes
    -----
    Q(x) is decoded as c (R^T q), with q the levels and c the scale, and not as R^T (c q). The levels are small integers times a
    power of two: the sums of R^T q are exact, whatever their order, up to one root of two that is multiplied in last, and c is
    one more multiplication. So every processor, BLAS and number of threads finds the same bits.
    """

    exact_decode = True

    def decode(self, payload: Payload) -> Tensor:
        """Rotate the levels back, without rounding, and multiply each block by its scale.

        Beyond the result, memory is bounded: that of a million coordinates.
        """
        work = working_dtype(payload.dtype)
        out = torch.empty(payload.size, dtype=payload.dtype)
        factors: Floats = self._scales(payload).astype(np.float64 if work == torch.float64 else np.float32)
        for part, blocks in self._parts(payload.size):
            x = out[part] if payload.dtype == work else torch.empty(part.stop - part.start, dtype=work)
            self._decode_part(x.numpy(), payload, part.start, factors[blocks])
            if payload.dtype != work:
                out[part] = x
        return out

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Subtract part by part, so that no Q(x) is in memory as a whole."""
        for row, payload in zip(rows, payloads, strict=True):
            for part, decoded in self._decoded_parts(payload):
                row[part].sub_(decoded)

    def _decoded_parts(self, payload: Payload) -> Iterator[tuple[slice, Tensor]]:
        """Yield the parts of Q(x) that are not zero, each in the memory of the one before."""
        parts = list(self._parts(payload.size))
        room = torch.empty(parts[0][0].stop, dtype=working_dtype(payload.dtype))
        factors = self._scales(payload).astype(room.numpy().dtype)
        for part, blocks in parts:
            if factors[blocks].any():
                decoded = room[: part.stop - part.start]
                self._decode_part(decoded.numpy(), payload, part.start, factors[blocks])
                yield part, decoded.to(payload.dtype)

    def _is_finite(self, payload: Payload) -> bool:
        return all(is_finite(decoded) for _, decoded in self._decoded_parts(payload))

    def _rotated(self, payload: Payload) -> Floats:
        return scale_blocks(self._levels(payload), self._scales(payload), self._sizes(payload.size))

    def _decode_part(self, out: Floats, payload: Payload, first: int, factors: Floats) -> None:
        """Write Q(x) to ``out`` from coordinate ``first`` on, given the scales of its blocks."""
        raise NotImplementedError

    def _levels(self, payload: Payload) -> Floats:
        """Return the levels in the rotated basis, shape (d,), in working precision; a copy."""
        raise NotImplementedError

    def _rounded(self, scale: npt.NDArray[np.float64], dtype: torch.dtype) -> tuple[Tensor, npt.NDArray[np.intp]]:
        """Return finite scales in the model's dtype, and which blocks send nothing because theirs is rounded to zero."""
        scales = torch.from_numpy(scale).clamp(max=torch.finfo(dtype).max).to(dtype)
        return scales, np.flatnonzero((as_numpy(scales) == 0) & (scale > 0))

    def _scale_size(self, d: int, dtype: torch.dtype) -> int:
        return len(self._sizes(d)) * dtype.itemsize

    def _scales(self, payload: Payload) -> npt.NDArray[np.float64]:
        """Return the scale of each block, shape (blocks,)."""
        blocks, width = len(self._sizes(payload.size)), payload.dtype.itemsize
        if payload.dtype == torch.bfloat16:  # which numpy lacks
            return values_from_bytes(payload.body[: blocks * width], payload.dtype).double().numpy()
        return np.frombuffer(payload.body, f"<f{width}", blocks).astype(np.float64)

    def _codes_of(self, payload: Payload) -> bytes:
        """Return what follows the scales."""
        return payload.body[self._scale_size(payload.size, payload.dtype) :]
