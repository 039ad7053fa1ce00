"""`NonZeros`, a wrapper that preserves exact zeros: it sends the support and compresses only the non-zero entries."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Self, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._sparse import Entries, Sparsified, sparse_products
from flwr_robustcomp.compressors.base import Composed, Compressor, Scalars, ShapeAware
from flwr_robustcomp.compressors.coding.bits import pack_bits, packed_size, unpack_bits, view_bytes
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.nested import UnknownInner, check_length, no_scalars
from flwr_robustcomp.compressors.coding.support import Shape, largest_support, read_support, write_support
from flwr_robustcomp.compressors.coding.values import as_numpy, as_view
from flwr_robustcomp.compressors.columns import (
    Columns,
    Reader,
    SignCounts,
    Signs,
    aligned,
    among_zeros,
    decoded_products,
    dense_products,
    entries_reader,
    sign_products,
)
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.compressors.sign import L1Sign
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class OneSupport:
    """A group of vectors with the same support (set of non-zero positions).

    Attributes
    ----------
    chosen : sequence of int
        The indices of the group's vectors among all payloads.
    mask : numpy.ndarray of bool, shape (d,), or None
        The support; None for all coordinates.
    entries : Columns
        The vectors restricted to the support.
    """

    chosen: Sequence[int]
    mask: npt.NDArray[np.bool_] | None
    entries: Columns


def joined(payloads: Sequence[Payload], rows: Callable[[Sequence[Payload]], Tensor], groups: Iterable[OneSupport]) -> Columns:
    """Merge groups of updates, each with its own support, into one view for coordinate-wise aggregation.

    If all vectors share a support, the result covers only that support. Otherwise it covers all coordinates: as ternary bitmaps
    if each vector is signs times one scale, else as dense rows decoded by ``rows``. Vectors in no group are zero.
    """
    rest = iter(groups)  # one mask at a time is in memory
    first = list(itertools.islice(rest, 1))
    if first and len(first[0].chosen) == len(payloads):
        return first[0].entries if first[0].mask is None else _behind(first[0].entries, first[0].mask)
    d = payloads[0].size
    return Columns(payloads, d, rows, signs=signs_among_zeros(itertools.chain(first, rest), len(payloads), d))


def _behind(entries: Columns, mask: npt.NDArray[np.bool_]) -> Columns:
    """Return a copy of ``entries`` (updates cut down to ``mask``) that scatters its aggregate into a full-length vector."""

    def to_model(vector: Tensor) -> Tensor:
        dense = torch.zeros(mask.size, dtype=vector.dtype, device="cpu")
        dense[torch.from_numpy(np.flatnonzero(mask))] = entries.in_model(vector)
        return dense

    return replace(entries, to_model=to_model)


def signs_among_zeros(groups: Iterable[OneSupport], m: int, d: int) -> Signs | None:
    """Expand m sign vectors, grouped by their non-zero positions, into bit-packed ternary vectors of length d.

    Returns None unless every vector consists of unrotated signs times a single scale.
    """
    zeros = bytes(packed_size(d))
    scales, plus, minus = np.zeros((m, 1)), [zeros] * m, [zeros] * m
    for group in groups:
        signs = group.entries.signs
        if signs is None or group.entries.to_model is not None or len(signs.sizes) > 1:
            return None
        places = None if group.mask is None else np.flatnonzero(group.mask)
        for i, scale, positive, negative in zip(group.chosen, signs.scales, signs.plus, _minus(signs), strict=True):
            scales[i], plus[i], minus[i] = scale, _spread(positive, places, d), _spread(negative, places, d)
    return Signs(scales, (d,), plus, minus)


def after_signs(rows: Iterable[npt.NDArray[np.floating]], signs: Signs) -> Signs:
    """Bit-pack the ternary vectors ``rows`` (entries -c, 0 or c), and return them followed by the vectors in ``signs``."""
    scales, plus, minus = zip(*(([np.abs(row).max()], pack_bits(row > 0), pack_bits(row < 0)) for row in rows), strict=True)
    return Signs(np.concatenate([scales, signs.scales]), signs.sizes, [*plus, *signs.plus], [*minus, *_minus(signs)])


def _minus(signs: Signs) -> Sequence[bytes]:
    if signs.minus is not None:
        return signs.minus
    everywhere = view_bytes(pack_bits(np.ones(sum(signs.sizes), np.bool_)))
    return [(view_bytes(plus) ^ everywhere).tobytes() for plus in signs.plus]


def _spread(bitmap: bytes, places: npt.NDArray[np.intp] | None, d: int) -> bytes:
    if places is None:
        return bitmap
    bits = np.zeros(d, np.bool_)
    bits[places] = unpack_bits(bitmap, places.size)
    return pack_bits(bits)


_LENGTH = "<I"
_COUNTED = 4096
"""For random access into a payload, the count of preceding non-zero entries is tabulated every this many coordinates."""

_Group = tuple[list[int], npt.NDArray[np.bool_] | None, Compressor, list[Payload]]


@dataclass(frozen=True)
class NonZeros(Composed, ShapeAware):
    """Preserve exact zeros: compress only the non-zero entries with an inner compressor, and send their positions.

    Client mods and strategies wrap it around every compressor that would turn zeros into non-zeros (`keeping_zeros`). Otherwise
    sign(0) = +1 would move a frozen layer, and a rotation would spread trained layers into frozen ones.

    Parameters
    ----------
    values : Compressor
        The compressor of the n non-zero entries, which it gets as one vector.
    shapes : sequence of tuple of int
        Shapes of the concatenated arrays, which make all-zero rows and columns cheap. By default it is one array.

    Notes
    -----
    *Guarantee.* ||Q(x) - x|| is that of ``values`` on the n <= d entries. So delta is the worst that ``values`` has for any
    length up to d. For every compressor here, that is its delta at length d.

    *Trust.* A client chooses its support, but gains no influence by it: its zeros count in the mean with its usual weight, as
    in a dense update. It can concentrate its norm in a few entries, as with top-k, and filters see that norm.

    *Wire.* The codec is ``non-zeros+`` and that of ``values``. The header is the support's size in bytes as u32, then the inner
    header. The body is the support, then the inner body. A vector without zeros is sent as a plain payload of ``values``, and a
    zero vector has a zeroed inner header and no inner body. An inner `TopK` or `SparseTernary` keeps as many entries as it
    would of d, at most all. `RandomK` keeps at most ``k``, or its ``ratio`` of n. The decoder enforces a canonical support, and
    applies the checks of ``values`` to the n entries.

    An array of D entries whose first dimension is r is a matrix of r rows if 1 < r < D, and otherwise one row. The support
    starts with two bits per array: 0 if it has no zeros, 1 if it has only zeros, and 2 if it has some. If any array has form 2,
    four sets follow, each spanning all such arrays in order:

    1. The all-zero rows and columns, among each matrix's rows and then its columns. Later sets ignore them.
    2. The *holed* rows, in which over a sixteenth of the remaining entries are zero.
    3. The zeros of the other rows, row by row.
    4. The zeros of the holed rows.

    A set of k out of N starts with k, in ``ceil(bit_length(N) / 8)`` bytes. If k > 0, the size of its positions follows, in
    enough bytes to hold the size of their fixed form plus one, and then the entropy-coded positions
    (docs/reference/wire-format.md).

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import L1Sign, NonZeros
    >>> Q = NonZeros(L1Sign())
    >>> Q.decompress(Q.compress(torch.tensor([0.0, 1.0, -3.0, 0.0])))
    tensor([ 0.,  2., -2.,  0.])
    """

    values: Compressor = field(default_factory=L1Sign)
    shapes: tuple[Shape, ...] = ()

    name: ClassVar[str] = "non-zeros"
    version: ClassVar[int] = 2
    keeps_zeros: ClassVar[bool] = True
    exact_size = False  # the more zeros, the fewer bytes

    def __post_init__(self) -> None:
        allowed = "a compressor of vectors that is not one of non-zeros itself"
        q = self.values
        simple = isinstance(q, Compressor) and not q.wants_matrices and not isinstance(q, NonZeros)
        require(simple, "values", q, allowed)

    @property
    def unbiased(self) -> bool:
        """Whether the inner compressor is unbiased."""
        return self.values.unbiased

    def for_round(self, round_: int) -> Self:
        """Return this wrapper with its inner compressor set to the given round."""
        return self._with("values", self.values.for_round(round_))

    def for_shapes(self, shapes: Sequence[Sequence[int]]) -> Self:
        """Return this wrapper for a concatenation of arrays with these shapes."""
        return self._with("shapes", tuple(map(tuple, shapes)))

    def delta(self, d: int) -> float | None:
        """Return the inner compressor's contraction factor for d entries, or None if it has none. Wrapping preserves it."""
        return self.values.delta(d)

    def omega(self, d: int) -> float | None:
        """Return the inner compressor's variance factor for d entries, or None if unknown. Wrapping preserves it."""
        return self.values.omega(d)

    def check_size(self, d: int) -> None:
        """Raise ValueError if d coordinates are too few for the inner compressor."""
        self.values.check_size(d)

    # -- wire identity ----------------------------------------------------------------------------------------------------

    @property
    def codec(self) -> str:
        """The codec name on the wire: ``non-zeros+`` followed by the inner compressor's codec."""
        return f"{self.name}+{self.values.codec}"

    @property
    def header(self) -> str:  # type: ignore[override]
        """The header's `struct` format: the byte length of the support, then the inner compressor's header."""
        return _LENGTH + self.values.header[1:]

    @classmethod
    def header_of(cls, inner: Sequence[type[Compressor]]) -> str:
        """Return the header's `struct` format, given the inner compressor classes."""
        return _LENGTH + inner[0].header_of(inner[1:])[1:] if inner else _LENGTH

    @property
    def plain(self) -> Compressor:
        """The inner compressor. A vector without zeros is sent in its format, unwrapped."""
        return self.values

    @classmethod
    def from_payload(cls, scalars: Scalars, body: bytes, inner: Sequence[type[Compressor]]) -> Self:
        """Reconstruct the wrapper from a payload. A zero vector's payload has no inner settings, so it wraps a placeholder."""
        if not inner:
            raise WireError(f"{cls.name!r} is always composed with another compressor")
        if not any(scalars[1:]) and len(body) == scalars[0]:
            return cls(UnknownInner(inner))
        return cls(inner[0].from_payload(scalars[1:], body[int(scalars[0]) :], inner[1:]))

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the largest body size in bytes: the encoded non-zero positions plus the inner compressor's body."""
        return largest_support(self._arrays(tuple(shape))) + self.values.largest_body_size(math.prod(shape), dtype)

    # -- packing ----------------------------------------------------------------------------------------------------------

    def adopted(self, payload: Payload) -> Payload:
        """Wrap a payload of the inner compressor as a `NonZeros` payload with full support."""
        return Payload(payload.shape, payload.dtype, (0, *payload.scalars), payload.body)

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the inner compressor and the unwrapped payload if no entry is zero; otherwise ``self`` and the payload."""
        if payload.scalars[0]:
            return self, payload
        return self.values, Payload(payload.shape, payload.dtype, payload.scalars[1:], payload.body)

    def check(self, payload: Payload) -> None:
        """Validate that the support is canonically encoded, then validate the inner payload of the non-zero entries."""
        length = int(payload.scalars[0])
        if length > len(payload.body):
            raise WireError(f"the support must be at most {len(payload.body)} bytes, got {length}")
        count = (inner := self._inner(payload)).size
        if length and count == payload.size:
            raise WireError("a vector without zeros is sent without a support")
        if not count:
            if any(inner.scalars) or inner.body:
                raise WireError("a zero vector is sent without values")
            return
        fitted = self._fitted(count, payload.size)
        check_length(fitted, inner)
        fitted.check(inner)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the decoded vector's norm, computed by the inner compressor from the non-zero entries."""
        count = (inner := self._inner(payload)).size
        return self._fitted(count, payload.size).norm(inner, order) if count else 0.0

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return the inner compressor's lower and upper bounds on the original vector's norm; (0, 0) for a zero vector."""
        inner = self._inner(payload)
        return self._fitted(inner.size, payload.size).norm_bounds(inner, order) if inner.size else (0.0, 0.0)

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. Entries outside the support count as zeros."""
        inner = self._inner(payload)
        inner_counts = self._fitted(inner.size, payload.size).sign_counts(inner) if inner.size else (0, 0, 0)
        return among_zeros(inner_counts, payload.size)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum to ``out``. The inner compressor sums each group of payloads with equal support in one call."""
        for chosen, mask, q, inner in self._groups(payloads):
            scale = [weights[i] for i in chosen]
            part = out if mask is None else torch.zeros(inner[0].size, dtype=out.dtype, device="cpu")
            q.accumulate(part, inner, scale)
            if mask is not None:
                out.numpy()[mask] += part.numpy()

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix; with ``chosen``, an estimate from those runs of 64 coordinates.

        Decoding is avoided where possible, mainly if most payloads share their non-zero positions.
        """
        if not payloads:
            return np.zeros((0, 0))
        support, usual = max(self._by_support(payloads).items(), key=lambda group: len(group[1]))
        if len(usual) == len(payloads) and (chosen is None or not support):  # a sketch's runs are of all coordinates
            products = [q.inner_products(inner, chosen) for _, _, q, inner in self._groups(payloads)]
            return products[0] if products else np.zeros((len(payloads), len(payloads)))
        if isinstance(self.values, Sparsified):
            return sparse_products(self._entries, payloads, [self.values.kept(p.size) for p in payloads], chosen)
        if 2 * len(usual) <= len(payloads) or chosen is not None:
            return self._among_zeros(payloads, chosen)
        odd, gram = sorted(set(range(len(payloads))) - set(usual)), np.zeros((len(payloads), len(payloads)))
        for _, mask, q, inner in self._groups([payloads[i] for i in usual]):  # none if they are zero
            if (columns := q.columns(inner)).signs is None:
                gram = decoded_products(functools.partial(self._rows_on, mask, support), payloads, columns.size)
            elif not q.flat:
                return mixed_products(self, payloads, usual)
            else:
                signs = after_signs((as_numpy(self._rows_on(mask, support, [payloads[i]])[0]) for i in odd), columns.signs)
                gram[np.ix_(odd + usual, odd + usual)] = sign_products(signs, rows=len(odd))
                gram[np.ix_(usual, usual)] = q.inner_products(inner)
        gram[np.ix_(odd, odd)] = self._among_zeros([payloads[i] for i in odd], None)
        return gram

    def _among_zeros(self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None) -> npt.NDArray[np.float64]:
        """Return the Gram matrix of the decoded vectors, zeros included; scaled signs need no decoding.

        If ``chosen`` is given, it selects runs of 64 coordinates, from which the matrix is estimated.
        """
        signs = signs_among_zeros(self._columns(payloads), len(payloads), payloads[0].size)
        return dense_products(self.decompress_rows, payloads, chosen) if signs is None else sign_products(signs, chosen)

    def _rows_on(self, mask: npt.NDArray[np.bool_] | None, support: bytes, payloads: Sequence[Payload]) -> Tensor:
        """Decode k payloads at the n positions in ``mask`` (None: all), shape (k, n). ``support`` is the serialised mask."""

        def row(payload: Payload) -> Tensor:
            if payload.body[: int(payload.scalars[0])] == support:
                inner = self._inner(payload)
                return self._fitted(inner.size, payload.size).decode(inner)
            return self.decode(payload) if mask is None else self.decode(payload)[torch.from_numpy(np.flatnonzero(mask))]

        return torch.stack([row(payload) for payload in payloads])

    def _entries(self, payload: Payload) -> Entries:
        """Return (positions in the full vector, values) of the kept entries. The inner compressor must be a sparsifier."""
        for _, mask, q, (inner,) in self._groups([payload]):
            positions, values = cast("Sparsified", q).entries(inner)
            return positions if mask is None else np.flatnonzero(mask)[positions], values
        return np.zeros(0, np.int64), np.zeros(0, np.float32)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return each payload's inner product with x. The inner compressor computes it with x restricted to the support."""
        products = np.zeros(len(payloads))
        for chosen, mask, q, inner in self._groups(payloads):
            products[chosen] = q.dot(inner, x if mask is None else x[torch.from_numpy(np.flatnonzero(mask))])
        return products

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return a view for coordinate-wise aggregation. If all payloads have the same support, it covers only that."""
        return joined(payloads, self.decompress_rows, self._columns(payloads))

    def reader(self, payload: Payload) -> Reader | None:
        """Return a function that decodes a coordinate range; None if the inner compressor can only decode whole vectors."""
        inner, d = self._inner(payload), payload.size
        if not inner.size or isinstance(self.values, Sparsified):
            return entries_reader(*self._entries(payload))
        entries, mask = self._fitted(inner.size, d).reader(inner), self._mask(payload)
        if entries is None or mask is None:
            return entries
        bitmap = pack_bits(mask)
        counts = np.add.reduceat(np.bitwise_count(view_bytes(bitmap)), np.arange(0, len(bitmap), _COUNTED // 8), dtype=np.int64)
        before = np.append(0, np.cumsum(counts))

        def read(start: int, stop: int) -> npt.NDArray[np.floating]:
            first, last = int(before[start // _COUNTED]), int(before[-(-stop // _COUNTED)])
            out: Floats = np.zeros(stop - start, np.float64 if payload.dtype == torch.float64 else np.float32)
            if first < last:
                out[unpack_bits(bitmap[start // 8 : packed_size(stop)], out.size).view(np.bool_)] = entries(first, last)
            return out

        return aligned(read, _COUNTED, d)

    def _columns(self, payloads: Sequence[Payload]) -> Iterator[OneSupport]:
        return (OneSupport(chosen, mask, q.columns(inner)) for chosen, mask, q, inner in self._groups(payloads))

    def compress_rows(self, x: Tensor, rngs: Sequence[np.random.Generator | None]) -> list[Payload]:
        """Compress k tensors. Those without zeros go to the inner compressor as one batch, and the rest one by one."""
        if not x.numel():
            return super().compress_rows(x, rngs)
        full = torch.from_numpy((as_numpy(x.detach().cpu().reshape(len(x), -1)) != 0).all(axis=1))
        if not full.any():
            return super().compress_rows(x, rngs)
        rows, zero_free = x if full.all() else x[full], full.tolist()
        together = iter(self.values.compress_rows(rows, list(itertools.compress(rngs, zero_free))))
        return [self.adopted(next(together)) if zero_free[i] else self.compress(x[i], rng) for i, rng in enumerate(rngs)]

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decode k payloads into rows, shape (k, d). Payloads with equal support are decoded as one batch."""
        if not any(payload.scalars[0] for payload in payloads):  # none of them has a zero
            return self.values.decompress_rows([self.sent_as(payload)[1] for payload in payloads])
        rows = torch.zeros(len(payloads), payloads[0].size, dtype=payloads[0].dtype, device="cpu")
        for chosen, mask, q, inner in self._groups(payloads):
            for i, row in zip(chosen, as_view(q.decompress_rows(inner)), strict=True):
                as_view(rows)[i][slice(None) if mask is None else mask] = row
        return rows

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Subtract each Q(x) from its row in place. With a sparse inner compressor, only the kept entries are touched."""
        if isinstance(self.values, Sparsified):
            for row, (positions, values) in zip(rows, map(self._entries, payloads), strict=True):
                row[torch.tensor(positions, device="cpu")] -= torch.tensor(values, device="cpu")
        else:
            super().subtract(rows, payloads)

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode the positions of the non-zero entries, and compress these entries with the inner compressor."""
        flat = array.reshape(-1)
        mask = as_numpy(flat) != 0
        if (count := int(np.count_nonzero(mask))) == (d := mask.size):
            inner = self.values.compress(array, rng)
            return (0, *inner.scalars), inner.body
        support = write_support(mask, self._arrays(tuple(array.shape)))
        if not count:
            return (len(support), *no_scalars(self.values)), support
        inner = self._fitted(count, d).compress(torch.from_numpy(as_numpy(flat)[mask]).to(flat.dtype), rng)
        return (len(support), *inner.scalars), support + inner.body

    def decode(self, payload: Payload) -> Tensor:
        """Decode the non-zero entries, and scatter them onto the support."""
        return self.decompress_rows([payload])[0]

    def _mask(self, payload: Payload) -> npt.NDArray[np.bool_] | None:
        """Return the support as a boolean mask; None if no entry is zero."""
        length = int(payload.scalars[0])
        return read_support(bytes(payload.body[:length]), self._arrays(payload.shape)) if length else None

    def _inner(self, payload: Payload) -> Payload:
        """Return the inner compressor's payload, which holds the non-zero entries."""
        if not payload.scalars[0]:
            return Payload(payload.shape, payload.dtype, payload.scalars[1:], payload.body)
        if "shape" not in payload.notes:
            payload.notes["shape"] = (int(np.count_nonzero(cast("npt.NDArray[np.bool_]", self._mask(payload)))),)
        length, *scalars = payload.scalars
        return Payload(cast("Shape", payload.notes["shape"]), payload.dtype, tuple(scalars), payload.body[int(length) :])

    def _by_support(self, payloads: Sequence[Payload]) -> dict[bytes, list[int]]:
        """Group the payloads' indices by their encoded support, keeping the input order."""
        groups: dict[bytes, list[int]] = {}
        for i, payload in enumerate(payloads):
            groups.setdefault(bytes(payload.body[: int(payload.scalars[0])]), []).append(i)
        return groups

    def _groups(self, payloads: Sequence[Payload]) -> Iterator[_Group]:
        """Yield (payload indices, support mask, inner compressor, inner payloads) for each distinct non-empty support."""
        for chosen in self._by_support(payloads).values():
            first, inner = payloads[chosen[0]], [self._inner(payloads[i]) for i in chosen]
            if inner[0].size:
                yield chosen, self._mask(first), self._fitted(inner[0].size, first.size), inner

    def _fitted(self, count: int, d: int) -> Compressor:
        return self.values if count == d else self.values.for_part(count, d)

    def _arrays(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the model's array shapes if ``shape`` is that of the flattened model; otherwise ``(shape,)``."""
        whole = len(shape) == 1 and self.shapes and sum(map(math.prod, self.shapes)) == shape[0]
        return self.shapes if whole else (shape,)


def mixed_products(compressor: Compressor, payloads: Sequence[Payload], usual: Sequence[int]) -> npt.NDArray[np.float64]:
    """Return the Gram matrix of m payloads in mixed formats.

    The payloads at the indices ``usual`` have the same format and are not decoded. Each other payload costs two decodings and m
    inner products.
    """
    odd = sorted(set(range(len(payloads))) - set(usual))
    packed, gram = [payloads[i] for i in usual], np.empty((len(payloads), len(payloads)))
    gram[np.ix_(usual, usual)] = compressor.inner_products(packed)
    gram[np.ix_(odd, odd)] = dense_products(compressor.decompress_rows, [payloads[i] for i in odd], None)
    for i in odd:
        gram[i, usual] = gram[usual, i] = compressor.dot(packed, compressor.decode(payloads[i]))
    return gram
