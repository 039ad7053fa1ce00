"""Sparse ternary compression: the positions and signs of the k largest entries, and one magnitude."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._sparse import Sparsified, check_sparsity, largest_entries
from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.coding.bits import pack_bits, packed_size, padding_is_zero, unpack_bits
from flwr_robustcomp.compressors.coding.positions import Coding, check_coding, largest_size, read_positions, write_positions
from flwr_robustcomp.compressors.coding.values import as_numpy, check_scale, round_to
from flwr_robustcomp.compressors.ops.columns import SignCounts
from flwr_robustcomp.compressors.ops.sparse import Entries, sparse_products
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["SparseTernary"]

_HEAD = struct.Struct("<II")  # positive signs, and the bytes that the signs take


@dataclass(frozen=True)
class SparseTernary(Sparsified):
    """Keep the k largest entries, and send only their positions, signs and mean magnitude mu (Sattler et al. 2019).

    Parameters
    ----------
    k : int, optional
        Number of entries kept, in [1, d].
    ratio : float, optional
        Share of entries kept, in (0, 1], rounded up. Exactly one of ``k`` and ``ratio`` is given.
    coding : {"entropy", "fixed"}
        Positions and signs near their entropy, or in forms of known size.

    Notes
    -----
    ||Q(x) - x||^2 = ||x||^2 - S^2 / k with S the summed magnitude of the kept entries, so delta(x) = S^2 / (k ||x||^2), at
    least min(k/d, 1/k) for every x: let m be the smallest kept magnitude and Y = S - k m. Then ||x||^2 <= d m^2 + 2 m Y + Y^2,
    as the kept magnitudes exceed m by Y in total and no other entry exceeds m, while S^2 = k^2 m^2 + 2 k m Y + Y^2: term by
    term, S^2 / (k ||x||^2) >= min(k/d, 1, 1/k). The mean mu embeds the l1 norm of what is kept.

    Wire: the header is u32 k, u8 coding (1 for "entropy"), and mu as f64, rounded to the dtype. The body is the signs, then the
    positions, coded as in docs/reference/wire-format.md. Fixed signs are k bits, 1 for positive. Entropy-coded signs are the
    u32 count of positive entries, a u32 size in bytes, and that many bytes with the positions of the positive entries among the
    k; the size is 0 if there are none.

    The decoder enforces the configured k and coding, canonical codes, and a mu that is finite, non-negative and exact in the
    dtype. An honest client could send any such payload with mu > 0. With mu = 0, the positions must be the first k and the
    signs positive.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import SparseTernary
    >>> Q = SparseTernary(k=2)
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0, 0.5])))
    tensor([ 1.5000, -1.5000,  0.0000])
    """

    k: int | None = None
    ratio: float | None = None
    coding: Coding = "entropy"

    name: ClassVar[str] = "sparse-ternary"
    version: ClassVar[int] = 2
    header: ClassVar[str] = "<IBd"
    projects: ClassVar[bool] = True
    exact_decode = True

    def __post_init__(self) -> None:
        check_sparsity(type(self).__name__, self.k, self.ratio)
        check_coding(self.coding)

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> SparseTernary:
        """Reconstruct the compressor from k and the coding in a header."""
        return cls(k=int(scalars[0]), coding="entropy" if scalars[1] else "fixed")

    @property
    def exact_size(self) -> bool:  # type: ignore[override]
        """Whether every body has exactly `body_size` bytes, which holds for the "fixed" coding."""
        return self.coding == "fixed"

    def for_part(self, count: int, d: int) -> SparseTernary:
        """Return the compressor to use when only ``count`` of d entries are compressed: the same k, capped at ``count``."""
        return self._with("k", min(self.kept(d), count))._with("ratio", None)

    def delta(self, d: int) -> float:
        """Return the contraction factor min(k/d, 1/k), which holds for every vector."""
        k = self.kept(d)
        return min(k / d, 1 / k)

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the bytes of the kept entries' signs and positions; an upper bound with entropy coding."""
        k = self.kept(d)
        return (
            largest_size(k, k, self.coding) + largest_size(k, d, self.coding) + (_HEAD.size if self.coding == "entropy" else 0)
        )

    def check(self, payload: Payload) -> None:
        """Validate k, the coding and the mean magnitude, and that the signs and positions are canonically encoded."""
        k, coding, scale = payload.scalars
        if (k, coding) != (self.kept(payload.size), self.coding == "entropy"):
            wanted = (self.kept(payload.size), int(self.coding == "entropy"))
            raise WireError(f"k and form must be {wanted}, as configured, got {(k, coding)}")
        check_scale(scale, payload.dtype)
        if not math.isfinite(scale * payload.size):
            raise WireError(f"the scale of {payload.size} entries must leave their norms finite, got {scale!r}")
        positions, positive = self._read(payload)
        if scale == 0 and (positions[-1] != k - 1 or not positive.all()):
            raise WireError("a zero magnitude comes with the first positions and positive signs only")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q, which is the mean magnitude times k^(1/q)."""
        root = 1.0 if order == math.inf else self.kept(payload.size) ** (1.0 / order)
        return float(payload.scalars[2]) * root

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on the original vector's norm, given that no dropped entry exceeds the kept ones' mean magnitude."""
        scale, k, d = float(payload.scalars[2]), self.kept(payload.size), payload.size
        total = scale * k
        if order == 1:
            return total, scale * d
        if order == 2:
            return scale * math.sqrt(k), math.hypot(total, scale * math.sqrt(d - k))
        return scale, total

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. With a zero mean magnitude, all entries are zero."""
        kept = self.kept(payload.size) if payload.scalars[2] else 0
        positive = int(self._read(payload)[1].sum()) if kept else 0
        return kept - positive, payload.size - kept, positive

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix, from exact sums of sign products. ``chosen`` picks runs of 64 entries for an estimate."""
        scales = np.array([float(p.scalars[2]) for p in payloads])
        signs = sparse_products(self._signed, payloads, [self.kept(p.size) for p in payloads], chosen)
        return np.outer(scales, scales) * signs

    def entries(self, payload: Payload) -> Entries:
        """Return the kept positions and their values, each a sign times the mean magnitude."""
        positions, signs = self._signed(payload)
        return positions, signs * float(payload.scalars[2])  # exact: mu is a number of the dtype

    def _signed(self, payload: Payload) -> Entries:
        """Return the kept positions and their signs, as +-1 in working precision."""
        positions, positive = self._read(payload)
        dtype = np.float64 if payload.dtype == torch.float64 else np.float32
        signs: npt.NDArray[np.floating] = np.where(positive, dtype(1), dtype(-1))
        return positions, signs

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack the positions and signs of the k largest entries, and their mean magnitude."""
        x = as_numpy(flat)
        k, form = self.kept(x.size), int(self.coding == "entropy")
        positions = largest_entries(x, k)
        kept = x[positions]
        scale = round_to(float(np.abs(kept).mean(dtype=np.float64)), flat.dtype)
        if scale == 0:
            return (k, form, 0.0), self._body(np.arange(k), np.ones(k, np.bool_), x.size)
        return (k, form, scale), self._body(positions, kept >= 0, x.size)

    def _body(self, positions: npt.NDArray[np.int64], positive: npt.NDArray[np.bool_], d: int) -> bytes:
        return self._signs(positive) + write_positions(positions, d, self.coding)

    def _signs(self, positive: npt.NDArray[np.bool_]) -> bytes:
        if self.coding == "fixed":
            return pack_bits(positive)
        places = np.flatnonzero(positive)
        signs = write_positions(places, positive.size, self.coding) if places.size else b""
        return _HEAD.pack(places.size, len(signs)) + signs

    def _read(self, payload: Payload) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
        """Return the positions and which of their signs are positive, each of shape (k,)."""
        d, body = payload.size, payload.body
        k = self.kept(d)
        if self.coding == "fixed":
            stop = packed_size(k)
            if len(body) < stop or not padding_is_zero(body[:stop], k):
                raise WireError("signs are truncated, or padding bits are not zero")
            positive = unpack_bits(body[:stop], k).astype(np.bool_)
        else:
            if len(body) < _HEAD.size:
                raise WireError("truncated signs")
            count, length = _HEAD.unpack_from(body)
            stop = _HEAD.size + length
            if count > k or len(body) < stop or (length and not count):
                raise WireError("truncated or over-long signs")
            positive = np.zeros(k, np.bool_)
            if count:
                positive[read_positions(body[_HEAD.size : stop], count, k, self.coding)] = True
        return read_positions(body[stop:], k, d, self.coding), positive
