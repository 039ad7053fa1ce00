"""One bit for each coordinate: plain signs (C_normless) and signs scaled by the mean magnitude (C_norm)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.bits import choose_by_bits, pack_bits, packed_size, padding_is_zero
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_numpy, check_scale, is_finite, round_to
from flwr_robustcomp.compressors.ops.columns import Columns, Reader, Signs, aligned
from flwr_robustcomp.compressors.ops.norms import magnitudes
from flwr_robustcomp.compressors.ops.products import widened
from flwr_robustcomp.compressors.ops.signs import SignCounts, accumulate_signs, bitmap_counts, sign_dots, sign_products
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, Payload, dtype_name, torch_dtype, working_name
from flwr_robustcomp.errors import WireError

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "L1Sign",
    "Sign",
    "check_padding",
    "finite_rows",
    "pack_signs",
    "packed_dots",
    "packed_products",
    "packed_signs",
    "sign_rows",
]


def pack_signs(flat: Tensor) -> bytes:
    """Pack the signs of a vector, shape (d,), one bit each."""
    # sign(0) = +1: a third symbol would cost log2(3) bits for each entry, zero or not. `NonZeros` pays for zeros alone.
    return pack_bits(as_numpy(flat) >= 0)


def packed_signs(payloads: Sequence[Payload], scales: npt.NDArray[np.float64]) -> Signs:
    """Return packed signs with a scale each, shape (m,)."""
    return Signs(scales[:, None], (payloads[0].size,), [p.body for p in payloads])


def packed_products(
    payloads: Sequence[Payload], scales: npt.NDArray[np.float64], chosen: npt.NDArray[np.intp] | None
) -> npt.NDArray[np.float64]:
    """Return the inner products of packed signs with a scale each, shape (m, m), whole or sketched."""
    return sign_products(packed_signs(payloads, scales), chosen) if payloads else np.zeros((0, 0))


def packed_dots(payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
    """Return <s_i, x> of packed signs, shape (m,)."""
    return sign_dots([p.body for p in payloads], widened(x), [x.numel()])[:, 0]


def check_padding(payload: Payload) -> None:
    """Raise `WireError` unless the bits beyond the last coordinate are zero."""
    if not padding_is_zero(payload.body, payload.size):
        raise WireError("padding bits must be zero")


def finite_rows(x: Tensor) -> Tensor | None:
    """Return k tensors as rows, shape (k, d), or None unless all can be compressed."""
    if not x.numel() or dtype_name(x.dtype) not in DTYPE_NAMES:
        return None
    rows = x.detach().reshape(len(x), -1).cpu()
    return rows if is_finite(rows.reshape(-1)) else None


def sign_rows(payloads: Sequence[Payload], scales: Sequence[float]) -> Tensor:
    """Return k vectors of packed signs, shape (k, d), as -c and +c in their dtype, given a scale c that is exact in it."""
    rows = torch.empty(len(payloads), payloads[0].size, dtype=payloads[0].dtype)
    same_size = torch_dtype(f"int{8 * rows.element_size()}")  # which numpy knows for every dtype
    pairs = torch.tensor([[-c, c] for c in scales], dtype=torch.float64).to(rows.dtype).view(same_size).numpy()
    for row, payload, pair in zip(rows.view(same_size).numpy(), payloads, pairs, strict=True):
        choose_by_bits(row, payload.body, pair)
    return rows


def _reader(payload: Payload, scale: float) -> Reader:
    pair = np.array([-scale, scale], working_name(dtype_name(payload.dtype)))

    def read(start: int, stop: int) -> Floats:
        choose_by_bits(out := np.empty(stop - start, pair.dtype), payload.body[start // 8 : packed_size(stop)], pair)
        return out

    return aligned(read, 8, payload.size)


@dataclass(frozen=True)
class Sign(Compressor):
    """Q(x) = sign(x), with sign(0) = +1.

    Parameters
    ----------
    plus_zero : bool
        Send zeros as +1, as the paper does. By default zeros stay zero (`NonZeros`).

    Notes
    -----
    C_normless: the magnitude of x is lost, ||Q(x)||_2 = sqrt(d) for every x, so Algorithm 2 cannot use it. No delta holds for
    every x (take x small): it is not a contraction on its own. Source: Bernstein et al. 2018. The decoder enforces exact
    length and zero padding; every bitmap is in the image.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Sign
    >>> Q = Sign()
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0])))
    tensor([ 1., -1.])
    """

    plus_zero: bool = False

    name: ClassVar[str] = "sign"
    embeds_norm: ClassVar[bool] = False
    flat: ClassVar[bool] = True
    exact_decode = True

    @property
    def wants_non_zeros(self) -> bool:
        """Whether zeros are to stay zero."""
        return not self.plus_zero

    def delta(self, d: int) -> None:
        """Return None: ||sign(x) - x|| is bounded by no multiple of ||x||."""
        return None

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return ceil(d / 8)."""
        return packed_size(d)

    def check(self, payload: Payload) -> None:
        """Ask for zero padding."""
        check_padding(payload)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return d**(1/q): every entry is +-1."""
        return 1.0 if order == math.inf else payload.size ** (1.0 / order)

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Count the bits."""
        return bitmap_counts(payload.body, payload.size)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add weighted signs straight from the bits; see `sign_sums.accumulate_signs`."""
        if payloads:
            accumulate_signs(out.numpy(), [p.body for p in payloads], np.asarray(weights, np.float64))

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return d - 2 Hamming distances, straight from the bits."""
        return packed_products(payloads, np.ones(len(payloads)), chosen)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the signs."""
        return replace(super().columns(payloads), signs=packed_signs(payloads, np.ones(len(payloads))))

    def reader(self, payload: Payload) -> Reader:
        """Read the bytes of a range."""
        return _reader(payload, 1.0)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return <s_i, x>, straight from the bits."""
        return packed_dots(payloads, x)

    def compress_rows(self, x: Tensor, rngs: Sequence[np.random.Generator | None]) -> list[Payload]:
        """Compress k tensors with one pass over the matrix."""
        rows = finite_rows(x)
        if rows is None:
            return super().compress_rows(x, rngs)  # which names the fault
        shape = tuple(x.shape[1:])
        return [Payload(shape, x.dtype, (), pack_bits(row >= 0)) for row in as_numpy(rows)]

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decompress k payloads with one pass over the matrix."""
        return sign_rows(payloads, [1.0] * len(payloads))

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack the signs."""
        return (), pack_signs(flat)

    def decode(self, payload: Payload) -> Tensor:
        """Return the signs."""
        return sign_rows([payload], [1.0])[0]


@dataclass(frozen=True)
class L1Sign(Compressor):
    """Q(x) = (||x||_1 / d) sign(x), sign(0) = +1: the paper's own choice, its l1-QSGD (sections 3 and 7).

    Parameters
    ----------
    plus_zero : bool
        Send zeros as +1, as the paper does. By default zeros stay zero (`NonZeros`).

    Notes
    -----
    Q(x) is the projection of x onto the line through sign(x): ||Q(x) - x||^2 = ||x||^2 - ||x||_1^2 / d, so
    delta(x) = ||x||_1^2 / (d ||x||_2^2) (Karimireddy et al. 2019, Lemma 8), at least 1/d for every x and equal to it for a
    single spike; about 2/pi = 0.64 for Gaussian x.

    C_norm: the scale s embeds ||x||_1 = s d. The decoder enforces exact length, zero padding, a scale that is finite,
    non-negative and exact in the dtype, and all bits set when the scale is zero. Any such payload is Q of itself.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import L1Sign
    >>> Q = L1Sign()
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0])))
    tensor([ 1.5000, -1.5000])
    """

    plus_zero: bool = False

    name: ClassVar[str] = "l1-sign"
    flat: ClassVar[bool] = True
    header: ClassVar[str] = "<d"
    projects: ClassVar[bool] = True
    exact_decode = True

    @property
    def wants_non_zeros(self) -> bool:
        """Whether zeros are to stay zero."""
        return not self.plus_zero

    def delta(self, d: int) -> float:
        """Return 1/d, attained by a vector with a single non-zero entry."""
        return 1.0 / d

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return ceil(d / 8)."""
        return packed_size(d)

    def check(self, payload: Payload) -> None:
        """Ask for zero padding, an admissible scale, and positive signs where the scale is zero."""
        check_padding(payload)
        (scale,) = payload.scalars
        check_scale(scale, payload.dtype)
        if not math.isfinite(self.norm(payload, 1)):
            raise WireError(f"the norm overflows, got a scale of {scale!r}")
        if scale == 0 and payload.body != pack_bits(np.ones(payload.size, np.bool_)):
            raise WireError("a zero scale comes with positive signs only")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return s * d**(1/q)."""
        (scale,) = payload.scalars
        return scale if order == math.inf else scale * payload.size ** (1.0 / order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return the norms of the flattest and the most spiked x with ||x||_1 = s d.

        ||x||_1 = s d is known; ||x||_2 lies in [s sqrt(d), s d] and ||x||_inf in [s, s d], the left ends for x = Q(x), the
        right ends for a single spike.
        """
        (scale,) = payload.scalars
        return self.norm(payload, order), scale * payload.size

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Count the bits; where the scale is zero, all entries are."""
        return bitmap_counts(payload.body, payload.size) if payload.scalars[0] else (0, payload.size, 0)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add weighted, scaled signs straight from the bits; see `sign_sums.accumulate_signs`."""
        if payloads:
            scaled = np.array([w * p.scalars[0] for w, p in zip(weights, payloads, strict=True)], np.float64)
            accumulate_signs(out.numpy(), [p.body for p in payloads], scaled)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return s_i s_j (d - 2 Hamming distances), straight from the bits."""
        return packed_products(payloads, self._scales(payloads), chosen)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the signs and scales."""
        return replace(super().columns(payloads), signs=packed_signs(payloads, self._scales(payloads)))

    def reader(self, payload: Payload) -> Reader:
        """Read the bytes of a range."""
        return _reader(payload, payload.scalars[0])

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return s_i <sign_i, x>, straight from the bits."""
        return self._scales(payloads) * packed_dots(payloads, x)

    def compress_rows(self, x: Tensor, rngs: Sequence[np.random.Generator | None]) -> list[Payload]:
        """Compress k tensors with one pass over the matrix."""
        if not x.numel() or dtype_name(x.dtype) not in DTYPE_NAMES:
            return super().compress_rows(x, rngs)  # which names the fault
        dense = as_numpy(x.detach().reshape(len(x), -1).cpu())
        means = magnitudes(dense) / dense.shape[1]
        scales = [round_to(float(mean), x.dtype) for mean in means]
        if not np.isfinite(means).all() or min(scales) == 0:  # x is not finite, or cannot be scaled like this
            return super().compress_rows(x, rngs)
        shape = tuple(x.shape[1:])
        return [Payload(shape, x.dtype, (s,), pack_bits(row >= 0)) for s, row in zip(scales, dense, strict=True)]

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decompress k payloads with one pass over the matrix."""
        return sign_rows(payloads, [p.scalars[0] for p in payloads])

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack the signs and the mean magnitude."""
        scale = round_to(float(magnitudes(as_numpy(flat)[None])[0] / flat.numel()), flat.dtype)
        # A mean magnitude that rounds to zero in the dtype sends nothing; error feedback, where on, keeps it all.
        return (scale,), pack_signs(flat if scale > 0 else torch.zeros_like(flat))

    def decode(self, payload: Payload) -> Tensor:
        """Return the signs times the mean magnitude."""
        return sign_rows([payload], payload.scalars)[0]

    def _scales(self, payloads: Sequence[Payload]) -> npt.NDArray[np.float64]:
        return np.array([p.scalars[0] for p in payloads], np.float64)
