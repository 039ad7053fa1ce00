"""The sparsifiers: top-k, random-k and sparse ternary compression."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Self, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._sparse import (
    Entries,
    Sparsified,
    check_sparsity,
    check_values,
    largest_entries,
    sparse_products,
)
from flwr_robustcomp.compressors.base import Composed, Compressor, Scalars
from flwr_robustcomp.compressors.coding.bits import pack_bits, packed_size, padding_is_zero, unpack_bits
from flwr_robustcomp.compressors.coding.nested import nest, nested_compressor, unnest
from flwr_robustcomp.compressors.coding.positions import Coding, check_coding, largest_size, read_positions, write_positions
from flwr_robustcomp.compressors.coding.values import (
    as_numpy,
    check_finite,
    check_scale,
    round_to,
    values_from_bytes,
    values_to_bytes,
)
from flwr_robustcomp.compressors.columns import SignCounts, among_zeros, dense_counts
from flwr_robustcomp.compressors.identity import Identity
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.randomness import hashed_places, signs_seed

if TYPE_CHECKING:
    from torch import Tensor


_LENGTH = struct.Struct("<I")
_CODINGS: dict[bool, Coding] = {False: "fixed", True: "entropy"}


@dataclass(frozen=True)
class TopK(Composed, Sparsified):
    """Keep the k entries of largest magnitude. k is a count or a fraction of d.

    Parameters
    ----------
    k : int, optional
        Number of entries kept, in [1, d].
    ratio : float, optional
        Share of entries kept, in (0, 1], rounded up. Exactly one of ``k`` and ``ratio`` is given.
    values : Compressor
        The compressor of the kept entries.
    coding : {"entropy", "fixed"}
        Positions near log2 C(d, k) bits, or in a form of known size that is faster to write and to read.

    Notes
    -----
    delta = k/d for every x (Stich et al. 2018, Lemma A.1), times the delta of ``values`` on k entries: with x_S the kept part,
    Q(x) lies in the same k places and ||Q(x) - x||^2 = ||x - x_S||^2 + ||Q(x_S) - x_S||^2 <= ||x||^2 - delta_values ||x_S||^2.
    The kept entries carry the norm of x implicitly (the paper's section 3), unless ``values`` discards it.

    Wire: the header is u32 k and u8 coding, which is 1 for "entropy". The body of ``top-k`` is the positions, coded as in
    docs/reference/wire-format.md, then the k values by ascending position. If ``values`` compresses, the codec is ``top-k+``
    and that of ``values``. Its body is the positions' size in bytes as u32, the positions, and the header and body of
    ``values`` on the k entries.

    The decoder enforces the configured k and coding, canonical positions, and what ``values`` enforces. An honest client could
    send any such payload, as it has at most k non-zeros.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import TopK
    >>> Q = TopK(k=1)
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0, 0.5])))
    tensor([ 0., -2.,  0.])
    """

    k: int | None = None
    ratio: float | None = None
    values: Compressor = field(default_factory=Identity)
    coding: Coding = "entropy"

    name: ClassVar[str] = "top-k"
    version: ClassVar[int] = 3
    header: ClassVar[str] = "<IB"

    def __post_init__(self) -> None:
        check_sparsity(type(self).__name__, self.k, self.ratio)
        check_values(self.values)
        check_coding(self.coding)

    @property
    def codec(self) -> str:
        """The codec name on the wire: ``top-k``, followed by ``+`` and the codec of the kept entries if they are compressed."""
        return f"{self.name}+{self.values.codec}" if self._composed else self.name

    @property
    def exact_size(self) -> bool:  # type: ignore[override]
        """Whether the body size is constant. That needs "fixed" position coding and a fixed-size encoding of the values."""
        return self.coding == "fixed" and self.values.exact_size

    @property
    def keeps_zeros(self) -> bool:  # type: ignore[override]
        """Whether zeros stay zero. That depends on the compressor of the k kept entries, as these can include zeros."""
        return self.values.keeps_zeros

    @classmethod
    def from_payload(cls, scalars: Scalars, body: bytes, inner: Sequence[type[Compressor]]) -> TopK:
        """Reconstruct the compressor: k and the coding from the header, and the inner compressor ``values`` from the body."""
        k, coding = int(scalars[0]), _CODINGS[bool(scalars[1])]
        if not inner:
            return cls(k=k, coding=coding)
        if len(body) < _LENGTH.size:
            raise WireError("truncated positions")
        start = _LENGTH.size + int(_LENGTH.unpack_from(body)[0])
        return cls(k=k, values=nested_compressor(body[start:], inner), coding=coding)

    @property
    def _composed(self) -> bool:
        return not isinstance(self.values, Identity)

    def for_round(self, round_: int) -> TopK:
        """Return this compressor with its inner compressor, which encodes the kept values, set to the given round."""
        return self._with("values", self.values.for_round(round_))

    def for_part(self, count: int, d: int) -> TopK:
        """Return the compressor to use when only ``count`` of d entries are compressed: the same k, capped at ``count``."""
        k = min(self.kept(d), count)
        fitted = self._with("k", k)._with("ratio", None)
        if isinstance(self.values, Sparsified):
            return fitted._with("values", self.values._capped(k))
        return fitted

    def delta(self, d: int) -> float | None:
        """Return the contraction factor: k/d times the inner compressor's factor for k entries; None if it has none."""
        k = self.kept(d)
        inner = self.values.delta(k)
        return None if inner is None else k / d * inner

    def check_size(self, d: int) -> None:
        """Raise ValueError if k exceeds d, or if k entries are too few for the inner compressor ``values``."""
        super().check_size(d)
        self.values.check_size(self.kept(d))

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the bytes of positions and values."""
        k = self.kept(d)
        length = _LENGTH.size if self._composed else 0
        return length + largest_size(k, d, self.coding) + self.values.encoded_size(k, dtype)

    def largest_body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the largest body size in bytes over all vectors of up to d coordinates."""
        k = self.kept(d)
        return self.body_size(d, dtype) - self.values.body_size(k, dtype) + self.values.largest_body_size(k, dtype)

    def check(self, payload: Payload) -> None:
        """Validate k and the coding, that the positions are canonically encoded, and the inner payload of the kept values."""
        wanted = (self.kept(payload.size), int(self.coding == "entropy"))
        if payload.scalars != wanted:
            raise WireError(f"k and coding must be {wanted}, as configured, got {payload.scalars}")
        positions, inner = self._parts(payload)
        read_positions(positions, wanted[0], payload.size, self.coding)
        self.values.check(inner)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q from the k values alone."""
        return self.values.norm(self._inner(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on the original vector's norm, given that no dropped entry exceeds the smallest kept magnitude."""
        low, high = self.values.norm_bounds(self._inner(payload), order)
        if order == math.inf:
            return low, high
        k = self.kept(payload.size)
        if isinstance(self.values, Identity):
            smallest = float(self.values.decompress(self._inner(payload)).abs().min())
        else:
            smallest = high / k ** (1.0 / order)  # the smallest of k entries is at most their mean in the norm's sense
        rest = smallest * (payload.size - k) ** (1.0 / order)
        return low, high + rest if order == 1 else math.hypot(high, rest)

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. Dropped entries count as zeros."""
        return among_zeros(self.values.sign_counts(self._inner(payload)), payload.size)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode the positions of the k largest entries, and compress their values with the inner compressor."""
        d, k = flat.numel(), self.kept(flat.numel())
        index = largest_entries(as_numpy(flat), k)
        return (k, int(self.coding == "entropy")), self._body(
            index, d, self.values.compress(flat[torch.from_numpy(index)], rng)
        )

    def _body(self, index: npt.NDArray[np.int64], d: int, values: Payload) -> bytes:
        positions = write_positions(index, d, self.coding)
        return (_LENGTH.pack(len(positions)) if self._composed else b"") + positions + nest(values, self.values)

    def entries(self, payload: Payload) -> Entries:
        """Return the kept positions and their values, decoded by the inner compressor ``values``."""
        positions, inner = self._parts(payload)
        values = as_numpy(self.values.decompress(inner))
        return read_positions(positions, values.size, payload.size, self.coding), values

    def _inner(self, payload: Payload) -> Payload:
        """Return the payload of the k kept entries."""
        return self._parts(payload)[1]

    def _parts(self, payload: Payload) -> tuple[bytes, Payload]:
        """Return the bytes of the positions, and the payload of the k kept entries."""
        body, k, start = payload.body, self.kept(payload.size), 0
        if not self._composed:
            stop = max(0, len(body) - k * payload.dtype.itemsize)
        elif len(body) < _LENGTH.size:
            raise WireError("truncated positions")
        else:
            start = _LENGTH.size
            stop = start + int(_LENGTH.unpack_from(body)[0])
        return body[start:stop], unnest(body[stop:], self.values, (k,), payload.dtype)


@dataclass(frozen=True)
class RandomK(Sparsified):
    """Keep k entries chosen uniformly at random. k is a count or a fraction of d.

    Parameters
    ----------
    k : int, optional
        Number of entries kept, in [1, d].
    ratio : float, optional
        Share of entries kept, in (0, 1], rounded up. Exactly one of ``k`` and ``ratio`` is given.
    unbiased : bool
        Multiply the kept entries by d/k, so that E[Q(x)] = x. That form is no contraction unless k > d/2.
    shared : bool
        Let all nodes of a round keep the same entries, which follow from ``seed`` and the round.
    seed : int
        Seed of the shared mask, in [0, 2**64), equal on all nodes.

    Attributes
    ----------
    round_ : int
        The server round, set only by `for_round`; 0 outside rounds.

    Notes
    -----
    delta = k/d in expectation (Stich et al. 2018, Lemma A.1). With ``unbiased``, E||Q(x) - x||^2 = (d/k - 1) ||x||^2, hence
    delta = 2 - d/k where that is positive. E||Q(x)||^2 is proportional to ||x||^2, so Q counts as embedding the norm.

    Wire: the header is u32 k, u8 unbiased, and u64 seed. The body is the k entries of x by ascending position,
    unscaled. The positions are the first k distinct values of ``((mix(seed, i) >> 32) * d) >> 32`` for i = 1, 2, ..., where
    mix(seed, i) is output i of splitmix64. If 2 k > d, they are all but the first d - k such values.

    The decoder enforces the configured k and finite values, as an honest client could send any seed and values. With ``shared``
    it enforces the seed of the round too: a sender then chooses values and nothing else, and payloads differ only as the
    updates do.

    Examples
    --------
    >>> import numpy as np
    >>> import torch
    >>> from flwr_robustcomp import RandomK
    >>> Q = RandomK(k=1, unbiased=True)
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0]), np.random.default_rng(0)))
    tensor([ 0., -4.])
    """

    k: int | None = None
    ratio: float | None = None
    unbiased: bool = False
    shared: bool = False
    seed: int = 0
    round_: int = field(default=0, init=False)

    name: ClassVar[str] = "random-k"
    version: ClassVar[int] = 2
    header: ClassVar[str] = "<IBQ"
    exact_decode = True
    keeps_zeros: ClassVar[bool] = True

    @property
    def randomized(self) -> bool:  # type: ignore[override]
        """Whether compression needs a random generator. It does not if all nodes derive the same positions from a seed."""
        return not self.shared

    @property
    def pointwise(self) -> bool:
        """False: the compression error bound (`delta`) holds only in expectation over the random positions."""
        return False

    @property
    def projects(self) -> bool:  # type: ignore[override]
        """Whether Q(x) is an orthogonal projection of x, which holds unless ``unbiased`` rescales the kept entries."""
        return not self.unbiased

    def __post_init__(self) -> None:
        check_sparsity(type(self).__name__, self.k, self.ratio)
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")
        require(self.shared or self.seed == 0, "seed", self.seed, "0 unless the choice is shared")

    def for_round(self, round_: int) -> Self:
        """Return a copy that keeps this round's positions if all nodes share them (``shared``); otherwise ``self``."""
        return self._with("round_", round_) if self.shared else self

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> RandomK:
        """Reconstruct the compressor from k and the ``unbiased`` flag in a header."""
        return cls(k=int(scalars[0]), unbiased=bool(scalars[1]))

    def delta(self, d: int) -> float | None:
        """Return the expected contraction factor k/d. If ``unbiased``, it is 2 - d/k, or None if that is not positive."""
        k = self.kept(d)
        if not self.unbiased:
            return k / d
        return 2 - d / k if 2 * k > d else None

    def omega(self, d: int) -> float:
        """Return the variance factor d/k - 1 of the unbiased form."""
        return d / self.kept(d) - 1

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return k times the size of an entry."""
        return self.kept(d) * dtype.itemsize

    def check(self, payload: Payload) -> None:
        """Validate k, the form and any shared seed, and that the values stay finite after scaling."""
        k, form, seed = payload.scalars
        if (k, form) != (self.kept(payload.size), self.unbiased):
            wanted = (self.kept(payload.size), int(self.unbiased))
            raise WireError(f"k and form must be {wanted}, as configured, got {(k, form)}")
        if self.shared and seed != self._shared_seed:
            raise WireError(f"seed must be {self._shared_seed}, that of round {self.round_}, got {seed}")
        check_finite(self._values(payload))

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q from the k values alone."""
        return vector_norm(self._values(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on the original vector's norm: (norm of the kept entries, infinity), as the rest is unknown."""
        return vector_norm(values_from_bytes(payload.body, payload.dtype), order), float("inf")

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. Dropped entries count as zeros."""
        return among_zeros(dense_counts(self._values(payload)), payload.size)

    def entries(self, payload: Payload) -> Entries:
        """Return the kept positions, regenerated from the payload's seed, and their values."""
        k, _, seed = map(int, payload.scalars)
        return drawn_positions(seed, k, payload.size), as_numpy(self._values(payload))

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Draw a seed, and pack the values at the k positions that follow from it."""
        seed = self._shared_seed
        if not self.shared:
            seed = int(cast(np.random.Generator, rng).integers(0, 2**64, dtype=np.uint64))
        k = self.kept(flat.numel())
        positions = torch.from_numpy(drawn_positions(seed, k, flat.numel()))
        return (k, int(self.unbiased), seed), values_to_bytes(flat[positions])

    @property
    def _shared_seed(self) -> int:
        return signs_seed(self.seed, self.round_)

    def _values(self, payload: Payload) -> Tensor:
        values = values_from_bytes(payload.body, payload.dtype)
        return values.mul_(payload.size / self.kept(payload.size)) if self.unbiased else values


def drawn_positions(seed: int, k: int, d: int) -> npt.NDArray[np.int64]:
    """Sample k distinct positions in [0, d) uniformly from a 64-bit seed, in O(k log k). The result is ascending.

    They are the first k distinct values of `randomness.hashed_places`. For k > d / 2, the d - k dropped positions are sampled.
    """
    if 2 * k > d:
        left = np.ones(d, np.bool_)
        left[drawn_positions(seed, d - k, d)] = False
        return np.flatnonzero(left).astype(np.int64, copy=False)
    places, drawn = hashed_places(seed, d, 0), 0
    while missing := k - places.size:
        places = np.sort(np.concatenate([places, hashed_places(seed, d, missing, drawn)]))
        places = places[np.append(True, places[1:] != places[:-1])]
        drawn += missing
    return places.astype(np.int64)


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
