"""One-bit compressors: plain signs, which lose the update's magnitude, and signs scaled by its mean magnitude."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.bits import check_padding, choose_by_bits, pack_bits, packed_size
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_numpy, check_scale, round_to
from flwr_robustcomp.compressors.columns import (
    Columns,
    Reader,
    SignCounts,
    Signs,
    aligned,
    as_doubles,
    bitmap_counts,
    sign_products,
)
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, Payload, dtype_name, torch_dtype, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.norms import magnitudes
from flwr_robustcomp.ops.signs import accumulate_signs, sign_dots

if TYPE_CHECKING:
    from torch import Tensor


def pack_signs(flat: Tensor) -> bytes:
    """Pack the signs of a vector, shape (d,), one bit each."""
    # sign(0) = +1: a third symbol would cost log2(3) bits for each entry, zero or not. `NonZeros` pays for zeros alone.
    return pack_bits(as_numpy(flat) >= 0)


@dataclass(frozen=True)
class _ScaledSigns(Compressor):
    """Base class of Q(x) = s sign(x), with one scale s per vector. Sums and inner products use the packed bits directly."""

    plus_zero: bool = False

    flat: ClassVar[bool] = True
    exact_decode = True

    @abstractmethod
    def _scalars(self, mean: float, dtype: torch.dtype) -> Scalars:
        """Return the header scalars for a vector with this mean magnitude: the scale, or an empty tuple if it is always 1."""

    @property
    def wants_non_zeros(self) -> bool:
        """Whether to wrap this compressor in `NonZeros`, so that zeros stay zero. False if it is set to send zeros as +1."""
        return not self.plus_zero

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return ceil(d / 8) bytes, one bit per coordinate."""
        return packed_size(d)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q, which is the scale times d**(1/q)."""
        scale = self._scale(payload)
        return scale if order == math.inf else scale * payload.size ** (1.0 / order)

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. With a zero scale, all entries are zero."""
        return bitmap_counts(payload.body, payload.size) if self._scale(payload) else (0, payload.size, 0)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the payloads' weighted sum to ``out``, directly from their sign bits and scales."""
        accumulate_signs(out.numpy(), [p.body for p in payloads], self._scales(payloads) * weights)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix from the sign bits: s_i s_j (d - 2 Hamming distance) for scales s.

        ``chosen``, if given, indexes runs of 64 coordinates, from which the matrix is estimated.
        """
        return sign_products(self._signs(payloads), chosen) if payloads else np.zeros((0, 0))

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the payloads as `Columns` of packed signs and scales, for coordinate-wise aggregation."""
        return replace(super().columns(payloads), signs=self._signs(payloads))

    def reader(self, payload: Payload) -> Reader:
        """Return a function that decodes a coordinate range from its sign bits."""
        pair = (self._scales([payload]) * [-1, 1]).astype(working_name(dtype_name(payload.dtype)))

        def read(start: int, stop: int) -> Floats:
            choose_by_bits(out := np.empty(stop - start, pair.dtype), payload.body[start // 8 : packed_size(stop)], pair)
            return out

        return aligned(read, 8, payload.size)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return each payload's inner product with x, computed from the sign bits."""
        if not payloads:
            return np.zeros(0)
        bitmaps = Bitmaps.of_bytes([p.body for p in payloads])
        return self._scales(payloads) * sign_dots(bitmaps, as_doubles(x), [x.numel()])[:, 0]

    def compress_rows(self, x: Tensor, rngs: Sequence[np.random.Generator | None]) -> list[Payload]:
        """Compress a batch of k tensors, shape (k, ...), into k payloads in one vectorised pass."""
        if not x.numel() or dtype_name(x.dtype) not in DTYPE_NAMES:
            return super().compress_rows(x, rngs)  # which raises the specific error
        dense = as_numpy(x.detach().reshape(len(x), -1).cpu())
        means = magnitudes(dense) / dense.shape[1]
        headers = [self._scalars(mean, x.dtype) for mean in means.tolist()]
        if not np.isfinite(means).all() or (0.0,) in headers:  # x is not finite, or cannot be scaled like this
            return super().compress_rows(x, rngs)
        shape, dtype, bitmaps = tuple(x.shape[1:]), x.dtype, np.packbits(dense >= 0, axis=1, bitorder="little")
        return [Payload(shape, dtype, scalars, bitmap.tobytes()) for scalars, bitmap in zip(headers, bitmaps, strict=True)]

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decode k payloads into the rows of a matrix, shape (k, d), in one vectorised pass."""
        return _sign_rows(payloads, self._scales(payloads))

    def decode(self, payload: Payload) -> Tensor:
        """Return the signs times the scale."""
        return _sign_rows([payload], self._scales([payload]))[0]

    def _scale(self, payload: Payload) -> float:
        return 1.0

    def _scales(self, payloads: Sequence[Payload]) -> npt.NDArray[np.float64]:
        return np.array([*map(self._scale, payloads)], np.float64)

    def _signs(self, payloads: Sequence[Payload]) -> Signs:
        return Signs(self._scales(payloads)[:, None], (payloads[0].size,), [p.body for p in payloads])


def _sign_rows(payloads: Sequence[Payload], scales: npt.NDArray[np.float64]) -> Tensor:
    """Decode k sign payloads into rows of +-scale, shape (k, d). The scales must be exactly representable in their dtype."""
    rows = torch.empty(len(payloads), payloads[0].size, dtype=payloads[0].dtype, device="cpu")
    same_size = torch_dtype(f"int{8 * rows.element_size()}")  # which numpy knows for every dtype
    pairs = torch.from_numpy(scales[:, None] * [-1, 1]).to(rows.dtype).view(same_size).numpy()
    for row, payload, pair in zip(rows.view(same_size).numpy(), payloads, pairs, strict=True):
        choose_by_bits(row, payload.body, pair)
    return rows


@dataclass(frozen=True)
class Sign(_ScaledSigns):
    """Send only the sign of each coordinate: Q(x) = sign(x).

    Parameters
    ----------
    plus_zero : bool
        Send zeros as +1, as the paper does. By default zeros stay zero (`NonZeros`).

    Notes
    -----
    The magnitude of x is lost (the paper's class C_normless): ||Q(x)||_2 = sqrt(d) for every x. So Algorithm 2, which trims by
    that norm, cannot use it. It is no contraction, as the relative error is unbounded for small x. Source: Bernstein et al.
    2018.

    Wire: no header; the body is d bits, 1 for x >= 0. Every bitmap of the exact length and with zero padding is a valid
    payload.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Sign
    >>> Q = Sign()
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0])))
    tensor([ 1., -1.])
    """

    name: ClassVar[str] = "sign"
    embeds_norm: ClassVar[bool] = False

    def delta(self, d: int) -> None:
        """Return None, for no contraction factor: ||sign(x) - x|| is bounded by no multiple of ||x||."""
        return None

    def check(self, payload: Payload) -> None:
        """Raise `WireError` unless the padding bits are zero."""
        check_padding(payload.body, payload.size)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack the signs."""
        return (), pack_signs(flat)

    def _scalars(self, mean: float, dtype: torch.dtype) -> Scalars:
        return ()


@dataclass(frozen=True)
class L1Sign(_ScaledSigns):
    """Send the signs and the mean magnitude: Q(x) = (||x||_1 / d) sign(x), the paper's l1-QSGD (sections 3 and 7).

    Parameters
    ----------
    plus_zero : bool
        Send zeros as +1, as the paper does. By default zeros stay zero (`NonZeros`).

    Notes
    -----
    With sign(0) = +1, Q(x) is the projection of x onto the line through sign(x): ||Q(x) - x||^2 = ||x||^2 - ||x||_1^2 / d, so
    delta(x) = ||x||_1^2 / (d ||x||_2^2) (Karimireddy et al. 2019, Lemma 8), at least 1/d for every x and equal to it for a
    single spike; about 2/pi = 0.64 for Gaussian x.

    Wire: the header is the mean magnitude s as f64, rounded to the dtype. The body is that of `Sign`.

    The scale s embeds the norm: ||x||_1 = s d. The decoder enforces exact length, zero padding, a scale that is finite,
    non-negative and exact in the dtype, and all bits set when the scale is zero. An honest client could send any such payload.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import L1Sign
    >>> Q = L1Sign()
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0])))
    tensor([ 1.5000, -1.5000])
    """

    name: ClassVar[str] = "l1-sign"
    header: ClassVar[str] = "<d"
    projects: ClassVar[bool] = True

    def delta(self, d: int) -> float:
        """Return the worst-case contraction factor 1/d, attained by a vector with a single non-zero entry."""
        return 1.0 / d

    def check(self, payload: Payload) -> None:
        """Validate the padding and the scale. A zero scale must come with only positive signs."""
        check_padding(payload.body, payload.size)
        (scale,) = payload.scalars
        check_scale(scale, payload.dtype)
        if not math.isfinite(self.norm(payload, 1)):
            raise WireError(f"the norm overflows, got a scale of {scale!r}")
        if scale == 0 and payload.body != pack_bits(np.ones(payload.size, np.bool_)):
            raise WireError("a zero scale comes with positive signs only")

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on ||x||_q, given that ||x||_1 = s d for the scale s.

        ||x||_2 lies in [s sqrt(d), s d] and ||x||_inf in [s, s d]. x = Q(x) attains the lower bounds, a single spike the upper.
        """
        (scale,) = payload.scalars
        return self.norm(payload, order), scale * payload.size

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack the signs and the mean magnitude."""
        scale = round_to(float(magnitudes(as_numpy(flat)[None])[0] / flat.numel()), flat.dtype)
        # A mean magnitude that rounds to zero in the dtype sends nothing; error feedback, where on, keeps it all.
        return (scale,), pack_signs(flat if scale > 0 else torch.zeros_like(flat))

    def _scalars(self, mean: float, dtype: torch.dtype) -> Scalars:
        return (round_to(mean, dtype),)

    def _scale(self, payload: Payload) -> float:
        return payload.scalars[0]
