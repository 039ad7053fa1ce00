"""Base classes of the compressors that quantise in a rotated basis."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.values import as_numpy, is_finite, values_from_bytes
from flwr_robustcomp.compressors.ops.columns import Columns, Reader, aligned
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK, block_sizes, largest_block, rotate, runs_of_blocks, unrotate
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.ops.products import dense_dots, dense_products, widened
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["COMFORTABLE", "PART", "Rotated", "ScaledBlocks", "scale_blocks"]

PART = 256 * MAX_BLOCK
"""Coordinates that are packed or unpacked at a time: 4 MiB in single precision."""

COMFORTABLE = (1e-30, 1e30)
"""Peaks of float32 vectors whose rotation neither overflows nor loses digits in float32; others are rotated in float64."""


Floats = npt.NDArray[np.floating]


@dataclass(frozen=True, kw_only=True)
class Rotated(Compressor):
    """Base of compressors of R x, with R the Hadamard rotation of (seed, round) that all nodes share.

    Parameters
    ----------
    seed : int
        Rotation seed in [0, 2**64), equal on all nodes.

    Attributes
    ----------
    round_ : int
        The server round, set by `for_round` alone; 0 outside of rounds.

    Notes
    -----
    Because the rotation is shared, the server adds packed vectors in the rotated basis and rotates back once a round, whatever
    the number of clients; and <R x, R y> = <x, y> gives l2 norms and inner products without rotating at all. All this is why
    the seed belongs to the round and not to the client. What holds in expectation over R holds for every x that was chosen
    without knowing this round's R: an honest update depends on earlier rounds only; a Byzantine node can know R and choose an
    x that compresses badly, which harms its own update alone.

    The server's sum holds the clients' vectors before they are rounded to the model's dtype, which in float16 and bfloat16 is
    one rounding less than each client's own Q(x).
    """

    seed: int = 0
    round_: int = field(default=0, init=False)

    refuses_non_finite: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")

    def for_round(self, round_: int) -> Self:
        """Return this compressor with the rotation of a round."""
        require(0 <= round_ < 2**32, "round", round_, "in [0, 2**32)")
        return self._with("round_", round_)

    @property
    def pointwise(self) -> bool:
        """False: `delta` holds in expectation over the rotation."""
        return False

    def largest_body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the most bytes for d coordinates or fewer; fewer can make more blocks, as 3 = 2 + 1 against 4."""
        # The most blocks below d have the numbers that end in ones: a bit of d is cleared, and all lower ones are set.
        ends = (((d >> i) << i) - 1 for i in range(1, largest_block(d).bit_length() + 1))
        return max(self.body_size(n, dtype) for n in (d, *ends) if n > 0)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return <R Q_i, R Q_j> = <Q_i, Q_j>: nothing is rotated back; a sketch takes runs of rotated coordinates.

        The payloads must be of one rotation, which `check` asks of each.
        """
        return dense_products(self._rotated_rows, payloads, chosen)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the vectors in the rotated basis."""
        return Columns(payloads, payloads[0].size, self._rotated_rows, self._to_model)

    def _to_model(self, y: Tensor) -> Tensor:
        return torch.from_numpy(self._rotate_out(as_numpy(y)))

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return <R Q_i, R x> = <Q_i, x>: x is rotated once, and no payload is rotated back."""
        return dense_dots(map(self._rotated, payloads), self._widely_rotated(x))

    def _widely_rotated(self, x: Tensor) -> npt.NDArray[np.float64]:
        """Return R x, shape (d,), in double precision."""
        return self._rotate(widened(x)).astype(np.float64, copy=False)

    def _rotated_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Return R Q(x) of k payloads as rows, shape (k, d)."""
        return torch.from_numpy(np.stack([self._rotated(payload) for payload in payloads]))

    def _sizes(self, d: int) -> tuple[int, ...]:
        """Return the sizes of the blocks that have scalars of their own."""
        return block_sizes(d)

    def _starts(self, d: int) -> npt.NDArray[np.int64]:
        """Return the first coordinate of each block."""
        sizes = np.array(self._sizes(d), np.int64)
        return np.cumsum(sizes) - sizes

    def _parts(self, d: int) -> Iterator[tuple[slice, slice]]:
        """Yield coordinates that are packed or unpacked at a time, and their blocks."""
        for start in range(0, d, PART):
            stop, first = min(start + PART, d), start // MAX_BLOCK
            yield slice(start, stop), slice(first, first + len(block_sizes(stop - start)))

    def _rotate_in(self, flat: Tensor, first: int = 0) -> Floats:
        """Return R x, shape (d,), in working precision, or in float64 where float32 has no room; `first` as for `rotate`.

        Raises ValueError if x is not finite.
        """
        x = as_numpy(flat)
        peak = array_norm(x, math.inf)
        require(math.isfinite(peak), "x", "NaN or inf", "finite")
        roomy = peak == 0 or COMFORTABLE[0] < peak < COMFORTABLE[1]
        return self._rotate(x if roomy else x.astype(np.float64, copy=False), first)

    def _rotate(self, x: Floats, first: int = 0) -> Floats:
        return rotate(x, self.seed, self.round_, first=first)

    def _rotate_out(self, y: Floats, out: Floats | None = None) -> Floats:
        return unrotate(y, self.seed, self.round_, out=out)

    def _rotated(self, payload: Payload) -> Floats:
        """Return R Q(x), shape (d,), in working precision."""
        raise NotImplementedError

    def decode(self, payload: Payload) -> Tensor:
        """Rotate back what the payload says in the rotated basis."""
        return torch.from_numpy(self._rotate_out(self._rotated(payload))).to(payload.dtype)

    def _check_header(self, payload: Payload, word: int, meaning: str) -> None:
        """Ask for the configured seed, the current round and the configured parameters."""
        wanted: Scalars = (self.seed, self.round_, word)
        if payload.scalars != wanted:
            raise WireError(f"(seed, round, {meaning}) must be {wanted}, as configured, got {payload.scalars}")

    def _is_finite(self, payload: Payload) -> bool:
        return is_finite(self.decode(payload))

    def _check_range(self, payload: Payload, bound: float) -> None:
        """Ask for finite entries and a finite norm, given a bound of the entries, which are looked at where it is too large."""
        with np.errstate(over="ignore", invalid="ignore"):
            fits = bound <= torch.finfo(payload.dtype).max or self._is_finite(payload)
            if not fits or not math.isfinite(self.norm(payload)):
                raise WireError(f"an entry overflows {payload.dtype}, or the norm does")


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

    def reader(self, payload: Payload) -> Reader:
        """Rotate back the blocks of a range."""
        factors: Floats = self._scales(payload).astype(np.float64 if payload.dtype == torch.float64 else np.float32)

        def read(start: int, stop: int) -> Floats:
            first = min(start // MAX_BLOCK, factors.size - 1)  # without a rotation, all share one scale
            out = np.empty(stop - start, factors.dtype)
            self._decode_part(out, payload, start, factors[first : first + len(self._sizes(out.size))])
            return out

        return aligned(read, MAX_BLOCK, payload.size)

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
        with np.errstate(invalid="ignore"):  # a signalling NaN
            return np.frombuffer(payload.body, f"<f{width}", blocks).astype(np.float64)

    def _codes_of(self, payload: Payload) -> bytes:
        """Return what follows the scales."""
        return payload.body[self._scale_size(payload.size, payload.dtype) :]
