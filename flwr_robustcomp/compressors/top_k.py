"""Top-k sparsification: keep the k entries of largest magnitude."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._sparse import Sparsified, check_sparsity, check_values, largest_entries
from flwr_robustcomp.compressors.base import Composed, Compressor, Scalars
from flwr_robustcomp.compressors.coding.nested import nest, nested_compressor, unnest
from flwr_robustcomp.compressors.coding.positions import Coding, check_coding, largest_size, read_positions, write_positions
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.identity import Identity
from flwr_robustcomp.compressors.ops.columns import SignCounts, among_zeros
from flwr_robustcomp.compressors.ops.sparse import Entries
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["TopK"]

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
