"""DRIVE: one bit per coordinate in a randomly rotated basis."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._rotated import ScaledBlocks
from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.coding.bits import (
    check_padding,
    choose_by_bits,
    packed_size,
    set_codes,
    unpack_bits,
    view_bytes,
)
from flwr_robustcomp.compressors.coding.values import values_to_bytes
from flwr_robustcomp.compressors.columns import Columns, Signs, sign_products
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.hadamard import (
    MAX_BLOCK,
    block_sizes,
    runs_of_blocks,
    unrotate,
)
from flwr_robustcomp.ops.norms import array_norm, magnitudes, squares
from flwr_robustcomp.ops.signs import accumulate_block_signs, sign_dots

if TYPE_CHECKING:
    from torch import Tensor


Floats = npt.NDArray[np.floating]


@dataclass(frozen=True)
class Drive(ScaledBlocks):
    """Rotate, keep the sign of each coordinate and one scale for each block of the rotation (Vargaftik et al. 2021).

    Parameters
    ----------
    rotate : bool
        Without rotation the whole vector is one block, and the default scale makes this `L1Sign`.
    unbiased_scale : bool
        Send the update at its full length, with more noise, instead of with the least error.
    seed : int
        Rotation seed in [0, 2**64), equal on all nodes.

    Notes
    -----
    For a block x of B coordinates with y = R x, Q(x) = R^T (c sign(y)), and ||Q(x) - x||^2 = ||x||^2 - 2 c ||y||_1 + c^2 B.

    *Least error:* c = ||y||_1 / B leaves ||x||^2 - ||y||_1^2 / B, so delta = ||y||_1^2 / (B ||x||^2), and over the blocks the
    errors add up. For every x, delta >= 1/2 in expectation over R's random signs s_i: y_j = sum_i +-s_i x_i / sqrt(B) is a
    Rademacher sum, so E|y_j| >= ||x|| / sqrt(2 B) (Khintchine's inequality with Szarek's constant, 1976), E||y||_1 >= sqrt(B/2)
    ||x||, and by Jensen E||y||_1^2 >= B ||x||^2 / 2. For large B and no dominant entry, y is near Gaussian and delta near 2/pi.
    A scaled sign without rotation guarantees only 1/d.

    *Unbiased scale:* c = ||x||^2 / ||y||_1 makes <Q(x), x> = ||x||^2, and with a uniformly random rotation E Q(x) = x
    (Vargaftik et al. 2021, Theorem 3). That is not so with a Hadamard rotation: for B = 2 and x = (2, 1), the first entry alone
    decides the signs of y, so the second coordinate of Q(x) is always zero. `unbiased` is therefore False, and ||Q(x) - x||^2 =
    (B ||x||^2 / ||y||_1^2 - 1) ||x||^2 gives no delta: for two equal entries, the error is as long as x.

    *With error feedback,* the least-error scale sends about 2/pi of an update at once and the rest later. The unbiased scale
    sends all of it, with more noise. It needs fewer rounds early in training, but the noise weakens the defences.

    Wire: the header is u64 seed, u32 round, and u8 rotate + 2 unbiased_scale. The body is one scale per block in the model's
    dtype, then d bits, 1 for y >= 0. A rotated coordinate decodes to its block's scale with the bit's sign.
    docs/reference/wire-format.md specifies the blocks and the rotation; without rotation there is one block, and y = x. Updates
    with zeros travel as `NonZeros`.

    The scale embeds ||y||_1 or ||x||^2 / ||y||_1. The decoder enforces the configured seed, the current round, the flags, zero
    padding, scales that are finite and non-negative, bits that are all set in a block of scale zero, and entries that do not
    overflow. An honest client could send any such payload, since y = c sign(y) has ||y||_1 / B = ||y||^2 / ||y||_1 = c. With
    rotation, it always accepts the unbiased scale.

    The unbiased scale is more vulnerable to label attacks on non-IID data.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Drive
    >>> spike = torch.tensor([4.0, 0.0, 0.0, 0.0])
    >>> round(Drive().measured_delta(spike), 3), round(Drive(rotate=False).measured_delta(spike), 3)
    (1.0, 0.25)
    """

    rotate: bool = True
    unbiased_scale: bool = False

    name: ClassVar[str] = "drive"
    header: ClassVar[str] = "<QIB"

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Drive:
        """Reconstruct the compressor from the seed, round and flags in a header."""
        seed, round_, word = map(int, scalars)
        return cls(rotate=bool(word & 1), unbiased_scale=bool(word & 2), seed=seed).for_round(round_)

    def with_scale(self, *, unbiased: bool) -> Drive:
        """Return this compressor with ``unbiased_scale`` set to ``unbiased``, keeping its round."""
        return self if unbiased == self.unbiased_scale else replaced(self, unbiased_scale=unbiased).for_round(self.round_)

    @property
    def projects(self) -> bool:  # type: ignore[override]
        """Whether Q(x) is an orthogonal projection of x, which holds unless ``unbiased_scale`` is set."""
        return not self.unbiased_scale

    @property
    def pointwise(self) -> bool:
        """Whether the compression error bound holds always, not just in expectation. True only without rotation."""
        return not self.rotate

    def delta(self, d: int) -> float | None:
        """Return the contraction factor: 1/2 in expectation with rotation, 1/d without; None with the unbiased scale."""
        if d == 1:
            return 1.0
        if self.unbiased_scale:
            return None
        return 0.5 if self.rotate else 1.0 / d

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes: one scale per block and d sign bits."""
        return self._scale_size(d, dtype) + packed_size(d)

    def check(self, payload: Payload) -> None:
        """Validate the header, the padding and the scales. A block with a zero scale must have only positive signs."""
        self._check_header(payload, self._sender_of(payload)._word, "rotate + 2 unbiased_scale")
        check_padding(payload.body, payload.size)
        scales, sizes = self._scales(payload), self._lengths(payload.size)
        least, most = float(scales.min()), float(scales.max())
        if not most < math.inf or (least <= 0 and np.signbit(scales).any()):
            raise WireError("scales must be finite and non-negative")
        if least == 0 and not self._all_positive(payload, scales == 0):
            raise WireError("a zero scale comes with positive signs only")
        if most * payload.size > torch.finfo(payload.dtype).max:  # which bounds the norm and every entry
            with np.errstate(over="ignore"):  # what overflows is refused
                self._check_range(payload, float((scales * np.sqrt(sizes)).max()) if self.rotate else 0.0)

    def _sender_of(self, payload: Payload) -> Drive:
        """Return the compressor that may have sent a payload. A rarely sampled node switches to the unbiased scale."""
        has_switched = self.rotate and bool(int(payload.scalars[2]) & 2)
        return self.with_scale(unbiased=True) if has_switched else self

    def _all_positive(self, payload: Payload, blocks: npt.NDArray[np.bool_]) -> bool:
        """Whether every sign bit is set in the blocks that ``blocks`` selects."""
        full = payload.size // MAX_BLOCK if self.rotate else 0
        packed, rest = np.split(view_bytes(self._codes_of(payload)), [full * MAX_BLOCK // 8])
        bits = np.unpackbits(rest, count=payload.size - full * MAX_BLOCK, bitorder="little")
        in_rest = np.repeat(blocks[full:], self._sizes(payload.size)[full:])
        return bool(packed.reshape(full, MAX_BLOCK // 8)[blocks[:full]].min(initial=0xFF) == 0xFF and bits[in_rest].all())

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the decoded vector's norm, from the block scales alone. With rotation, orders other than 2 need decoding."""
        if order != 2 and self.rotate:
            return super().norm(payload, order)
        scales, sizes = self._scales(payload), self._lengths(payload.size)
        return array_norm(scales * sizes ** (0.0 if order == math.inf else 1.0 / order), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return lower and upper bounds on the norm of the uncompressed vector x, derived from the block scales.

        A rotated block y of size B has the scale ||y||_1 / B, or ||y||^2 / ||y||_1 if unbiased. ||y||_1 / ||y||_2 lies in
        [1, sqrt(B)], and an entry of x is a sum of the y_j with factors +-1/sqrt(B).
        """
        low, high = _BOUNDS[self.rotate, self._sender_of(payload).unbiased_scale][order]
        scales, sizes = self._scales(payload), self._lengths(payload.size)
        with np.errstate(over="ignore"):  # the upper bound may be infinite
            return array_norm(scales * sizes**low, order), array_norm(scales * sizes**high, order)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add weighted, scaled signs straight from the bits in the rotated basis, and rotate back once."""
        if not payloads:
            return
        scales = np.stack([self._scales(p) for p in payloads]) * np.array(weights, np.float64)[:, None]  # (m, blocks)
        bitmaps = [memoryview(self._codes_of(p)) for p in payloads]
        for part, blocks in self._parts(payloads[0].size):
            if not scales[:, blocks].any():
                continue
            total: Floats = np.zeros(part.stop - part.start, out.numpy().dtype)
            signs = [cast("bytes", bitmap[part.start // 8 : packed_size(part.stop)]) for bitmap in bitmaps]
            accumulate_block_signs(total, Bitmaps.of_bytes(signs), scales[:, blocks], self._sizes(total.size))
            if self.rotate:
                unrotate(total, self.seed, self.round_, first=part.start, out=total)
            out[part] += torch.from_numpy(total)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix from the sign bits: per block, both scales times (size - 2 * Hamming distance).

        ``chosen``, if given, indexes runs of 64 coordinates, from which the matrix is estimated.
        """
        return sign_products(self._signs(payloads), chosen) if payloads else np.zeros((0, 0))

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the payloads as `Columns` of signs and scales in the rotated basis, for coordinate-wise aggregation."""
        to_model = self._to_model if self.rotate else None
        return replace(super().columns(payloads), signs=self._signs(payloads), to_model=to_model)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return each payload's inner product with x, computed from the sign bits and the rotated x."""
        if not payloads:
            return np.zeros(0)
        bitmaps = [self._codes_of(p) for p in payloads]
        scales = np.stack([self._scales(p) for p in payloads])  # (m, blocks)
        signs = sign_dots(Bitmaps.of_bytes(bitmaps), self._widely_rotated(x), self._sizes(x.numel()))
        return np.asarray((scales * signs).sum(axis=1))

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode the rotated signs and one scale per block. With rotation, it works on a million coordinates at a time."""
        d = flat.numel()
        bitmap, scale = np.empty(packed_size(d), np.uint8), np.empty(len(self._sizes(d)))
        for part, blocks in self._parts(d):
            bitmap[part.start // 8 : packed_size(part.stop)], scale[blocks] = self._encode_part(flat[part], part.start)
        scales, underflowed = self._rounded(scale, flat.dtype)
        for block in underflowed:  # a zero scale requires positive signs; error feedback, if on, keeps the whole block
            start = self._starts(d)[block]
            set_codes(bitmap, start, start + self._sizes(d)[block])
        return (self.seed, self.round_, self._word), values_to_bytes(scales) + bitmap.tobytes()

    def _signs(self, payloads: Sequence[Payload]) -> Signs:
        scales = np.stack([self._scales(p) for p in payloads])
        return Signs(scales, self._sizes(payloads[0].size), [self._codes_of(p) for p in payloads])

    def _encode_part(self, flat: Tensor, first: int) -> tuple[npt.NDArray[np.uint8], npt.NDArray[np.float64]]:
        """Rotate ``flat``, a slice of the update at offset ``first``; return its bit-packed signs and its block scales."""
        sizes = self._sizes(flat.numel())
        y = self._rotate_in(flat, first)
        sums = _block_sums(magnitudes, y, sizes)
        bitmap = np.packbits(y >= 0, bitorder="little")
        if not self.unbiased_scale:
            return bitmap, np.divide(sums, sizes)
        # ||y||^2 / ||y||_1 as ||y||_1 times the squares of the shares, which cannot overflow.
        shares = y / np.repeat(np.where(sums > 0, sums, 1.0), sizes)
        return bitmap, np.multiply(sums, _block_sums(squares, shares, sizes))

    def _decode_part(self, out: Floats, payload: Payload, first: int, factors: Floats) -> None:
        start = self._scale_size(payload.size, payload.dtype) + first // 8
        bitmap = view_bytes(payload.body, start)[: packed_size(out.size)]
        signs = np.array([-1, 1], out.dtype)
        choose_by_bits(out, cast("bytes", bitmap.data), signs if self.rotate else signs * factors)
        if self.rotate:
            unrotate(out, self.seed, self.round_, first=first, factors=factors, out=out)

    def _levels(self, payload: Payload) -> Floats:
        signs = self._bits(payload).view(np.int8) * np.int8(2) - np.int8(1)
        return signs.astype(np.float64 if payload.dtype == torch.float64 else np.float32)

    def _rotate(self, x: Floats, first: int = 0) -> Floats:
        return super()._rotate(x, first) if self.rotate else x

    def _rotate_out(self, y: Floats, out: Floats | None = None) -> Floats:
        return super()._rotate_out(y, out) if self.rotate else y

    def _parts(self, d: int) -> Iterator[tuple[slice, slice]]:
        return super()._parts(d) if self.rotate else iter([(slice(0, d), slice(0, 1))])

    def _sizes(self, d: int) -> tuple[int, ...]:
        return super()._sizes(d) if self.rotate else (d,)

    def _lengths(self, d: int) -> npt.NDArray[np.float64]:
        return _block_lengths(d) if self.rotate else np.array([d], np.float64)

    def _bits(self, payload: Payload) -> npt.NDArray[np.uint8]:
        return unpack_bits(self._codes_of(payload), payload.size)

    @property
    def _word(self) -> int:
        return self.rotate | self.unbiased_scale << 1


def _block_sums(of: Callable[[Floats], npt.NDArray[np.float64]], y: Floats, sizes: Sequence[int]) -> npt.NDArray[np.float64]:
    """Split y into consecutive blocks of these ``sizes``, and reduce each with ``of``, a row-wise l1 or squared l2 norm."""
    return np.concatenate([of(y[part].reshape(count, -1)) for _, part, count in runs_of_blocks(sizes, most=len(sizes))])


@functools.lru_cache(maxsize=256)
def _block_lengths(d: int) -> npt.NDArray[np.float64]:
    return np.array(block_sizes(d), np.float64)


_BOUNDS: dict[tuple[bool, bool], dict[float, tuple[float, float]]] = {
    (True, False): {1: (0.5, 1.5), 2: (0.5, 1.0), math.inf: (0.0, 0.5)},
    (True, True): {1: (0.0, 1.0), 2: (0.0, 0.5), math.inf: (-0.5, 0.5)},
    (False, False): {1: (1.0, 1.0), 2: (0.5, 1.0), math.inf: (0.0, 1.0)},
    (False, True): {1: (0.0, 1.0), 2: (0.0, 0.5), math.inf: (0.0, 0.5)},
}
"""Exponents for bounding a block's original q-norm from its size B and scale c: c B^low <= ||x||_q <= c B^high.

Look up (low, high) by the compressor's settings (rotate, unbiased_scale), then by q.
"""
