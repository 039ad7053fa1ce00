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
from flwr_robustcomp.compressors.columns import Columns, Reader, aligned, as_doubles, dense_dots, dense_products
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, block_sizes, largest_block, rotate, runs_of_blocks, unrotate
from flwr_robustcomp.ops.norms import array_norm

if TYPE_CHECKING:
    from torch import Tensor


PART = 256 * MAX_BLOCK
"""Number of coordinates encoded or decoded at a time: 4 MiB in float32."""

COMFORTABLE = (1e-30, 1e30)
"""Range of max |x_i| in which a float32 rotation neither overflows nor loses precision. Other vectors use float64."""


Floats = npt.NDArray[np.floating]


@dataclass(frozen=True, kw_only=True)
class Rotated(Compressor):
    """Base class of compressors that quantise R x, where R is a randomised Hadamard rotation shared by all nodes in a round.

    Parameters
    ----------
    seed : int
        Rotation seed in [0, 2**64), equal on all nodes.

    Attributes
    ----------
    round_ : int
        The server round, set only by `for_round`; 0 outside rounds.

    Notes
    -----
    R is derived from (seed, round). Because it is shared, the server sums payloads in the rotated basis and inverts the
    rotation once per round, for any number of clients. Since <R x, R y> = <x, y>, l2 norms and inner products need no rotation
    at all.

    Guarantees in expectation over R hold for every x chosen without knowledge of this round's R. An honest update depends only
    on earlier rounds. A Byzantine node can know R and choose an x that compresses badly, but that harms only its update.

    In float16 and bfloat16, the server sums the vectors unrounded, while each client's Q(x) is rounded to the model's dtype.
    """

    seed: int = 0
    round_: int = field(default=0, init=False)

    refuses_non_finite: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")

    def for_round(self, round_: int) -> Self:
        """Return this compressor with the given round's rotation."""
        require(0 <= round_ < 2**32, "round", round_, "in [0, 2**32)")
        return self._with("round_", round_)

    @property
    def pointwise(self) -> bool:
        """False: the compression error bound (`delta`) holds only in expectation over the random rotation."""
        return False

    def largest_body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the largest body size in bytes for up to d entries. A shorter vector may need more blocks, so more scales."""
        # Below d, the lengths with the most blocks end in binary ones: clear one bit of d, and set all lower bits.
        ends = (((d >> i) << i) - 1 for i in range(1, largest_block(d).bit_length() + 1))
        return max(self.body_size(n, dtype) for n in (d, *ends) if n > 0)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix, computed in the rotated basis. ``chosen`` picks runs of 64 entries for an estimate.

        All payloads must share one rotation, which `check` enforces.
        """
        return dense_products(self._rotated_rows, payloads, chosen)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the payloads as `Columns` in the rotated basis, for coordinate-wise aggregation."""
        return Columns(payloads, payloads[0].size, self._rotated_rows, self._to_model)

    def _to_model(self, y: Tensor) -> Tensor:
        return torch.from_numpy(self._rotate_out(as_numpy(y)))

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return each payload's inner product with x, computed in the rotated basis so that only x has to be rotated."""
        return dense_dots(map(self._rotated, payloads), self._widely_rotated(x))

    def _widely_rotated(self, x: Tensor) -> npt.NDArray[np.float64]:
        """Return x after the round's Hadamard rotation, shape (d,), in float64."""
        return self._rotate(as_doubles(x)).astype(np.float64, copy=False)

    def _rotated_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decode k payloads without inverting the rotation, and return them as rows, shape (k, d)."""
        return torch.from_numpy(np.stack([self._rotated(payload) for payload in payloads]))

    def _sizes(self, d: int) -> tuple[int, ...]:
        """Return the sizes of the blocks into which d coordinates are split. Each is rotated and scaled separately."""
        return block_sizes(d)

    def _starts(self, d: int) -> npt.NDArray[np.int64]:
        """Return the first coordinate of each rotation block of a vector of length d."""
        sizes = np.array(self._sizes(d), np.int64)
        return np.cumsum(sizes) - sizes

    def _parts(self, d: int) -> Iterator[tuple[slice, slice]]:
        """Yield (slice of coordinates, slice of rotation blocks) for each batch of about a million of the d coordinates."""
        for start in range(0, d, PART):
            stop, first = min(start + PART, d), start // MAX_BLOCK
            yield slice(start, stop), slice(first, first + len(block_sizes(stop - start)))

    def _rotate_in(self, flat: Tensor, first: int = 0) -> Floats:
        """Return ``flat`` rotated: in float64 for float64 input or if float32 could over- or underflow, else in float32.

        ``first`` is the offset of ``flat`` in the whole vector. Raises ValueError if ``flat`` is not finite.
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
        """Decode a payload without inverting the rotation: shape (d,), in float32 or float64."""
        raise NotImplementedError

    def decode(self, payload: Payload) -> Tensor:
        """Decode in the rotated basis, then invert the rotation."""
        return torch.from_numpy(self._rotate_out(self._rotated(payload))).to(payload.dtype)

    def _check_header(self, payload: Payload, word: int, meaning: str) -> None:
        """Raise `WireError` unless the header is (seed, round, ``word``).

        ``word`` holds the compressor's other settings as one integer. ``meaning`` names them in the error message.
        """
        wanted: Scalars = (self.seed, self.round_, word)
        if payload.scalars != wanted:
            raise WireError(f"(seed, round, {meaning}) must be {wanted}, as configured, got {payload.scalars}")

    def _is_finite(self, payload: Payload) -> bool:
        return is_finite(self.decode(payload))

    def _check_range(self, payload: Payload, bound: float) -> None:
        """Raise `WireError` if the decoded vector's norm or one of its entries overflows.

        ``bound`` is an upper bound on the entries' magnitude. If it fits the dtype, the payload is not decoded.
        """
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
    """Base class of rotated compressors that send one scale per block and one quantisation level per coordinate.

    The body starts with the scales, in the model's dtype.

    Notes
    -----
    With levels q and scale c, Q(x) is decoded as c (R^T q), not as R^T (c q). The levels are small integers times a power of
    two, so the sums in R^T q are exact in any order. A factor of sqrt(2) and the scale are multiplied in last. Decoding is
    therefore bit-identical for every processor, BLAS and thread count.
    """

    exact_decode = True

    def decode(self, payload: Payload) -> Tensor:
        """Invert the rotation of the quantised levels exactly, then scale each block. Works in batches to bound memory."""
        work = working_dtype(payload.dtype)
        out = torch.empty(payload.size, dtype=payload.dtype, device="cpu")
        factors: Floats = self._scales(payload).astype(np.float64 if work == torch.float64 else np.float32)
        for part, blocks in self._parts(payload.size):
            x = out[part] if payload.dtype == work else torch.empty(part.stop - part.start, dtype=work, device="cpu")
            self._decode_part(x.numpy(), payload, part.start, factors[blocks])
            if payload.dtype != work:
                out[part] = x
        return out

    def reader(self, payload: Payload) -> Reader:
        """Return a function that decodes a coordinate range from only the blocks that overlap it."""
        factors: Floats = self._scales(payload).astype(np.float64 if payload.dtype == torch.float64 else np.float32)

        def read(start: int, stop: int) -> Floats:
            first = min(start // MAX_BLOCK, factors.size - 1)  # without a rotation, all share one scale
            out = np.empty(stop - start, factors.dtype)
            self._decode_part(out, payload, start, factors[first : first + len(self._sizes(out.size))])
            return out

        return aligned(read, MAX_BLOCK, payload.size)

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Subtract each decoded payload from its row in place, a slice at a time to bound memory."""
        for row, payload in zip(rows, payloads, strict=True):
            for part, decoded in self._decoded_parts(payload):
                row[part].sub_(decoded)

    def _decoded_parts(self, payload: Payload) -> Iterator[tuple[slice, Tensor]]:
        """Yield (coordinates, decoded values) slice by slice, skipping all-zero slices. Each may overwrite the last."""
        parts = list(self._parts(payload.size))
        buffer = torch.empty(parts[0][0].stop, dtype=working_dtype(payload.dtype), device="cpu")
        factors = self._scales(payload).astype(buffer.numpy().dtype)
        for part, blocks in parts:
            if factors[blocks].any():
                decoded = buffer[: part.stop - part.start]
                self._decode_part(decoded.numpy(), payload, part.start, factors[blocks])
                yield part, decoded.to(payload.dtype)

    def _is_finite(self, payload: Payload) -> bool:
        return all(is_finite(decoded) for _, decoded in self._decoded_parts(payload))

    def _rotated(self, payload: Payload) -> Floats:
        return scale_blocks(self._levels(payload), self._scales(payload), self._sizes(payload.size))

    def _decode_part(self, out: Floats, payload: Payload, first: int, factors: Floats) -> None:
        """Decode a range that starts at coordinate ``first`` into ``out``. ``factors`` holds one scale per block in it."""
        raise NotImplementedError

    def _levels(self, payload: Payload) -> Floats:
        """Return each rotated coordinate's quantised value before scaling, as a new float array of shape (d,)."""
        raise NotImplementedError

    def _rounded(self, scale: npt.NDArray[np.float64], dtype: torch.dtype) -> tuple[Tensor, npt.NDArray[np.intp]]:
        """Return the scales clamped and rounded to the dtype, and the indices of the blocks whose scale underflows to zero."""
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
        """Return the bytes of the bit-packed quantisation indices, which follow the scales in the body."""
        return payload.body[self._scale_size(payload.size, payload.dtype) :]
