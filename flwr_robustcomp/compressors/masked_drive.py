"""`Drive` with a row mask, so that all replies share one rotated basis and rows without an update stay exactly zero."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Self, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._rotated import COMFORTABLE
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.bits import packed_size, view_bytes
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask, Runs, Segments, read_mask, write_mask
from flwr_robustcomp.compressors.coding.support import Shape
from flwr_robustcomp.compressors.coding.values import as_numpy, values_in_bytes
from flwr_robustcomp.compressors.drive import Drive
from flwr_robustcomp.compressors.eden import Eden
from flwr_robustcomp.compressors.non_zeros import AsValues
from flwr_robustcomp.compressors.ops.columns import Columns, Reader, aligned
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK, block_sizes, pack_blocks
from flwr_robustcomp.compressors.ops.norms import array_norm, squares
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["HEADER", "Mask", "MaskedDrive", "MaskedForm", "Runs", "Segments", "segments_of"]

# Coarse supports: which rows of a model's arrays an update touches.
#
# A *chunk* is `MAX_BLOCK` neighbouring coordinates, or the fewer that end a vector. A *segment* is the part of a row that lies
# in one chunk. Rows go along an array's first dimension, and an array of one dimension is one row. Both follow from the model's
# shapes alone, so all nodes and the server agree on them.


@functools.lru_cache(maxsize=128)
def segments_of(shapes: tuple[tuple[int, ...], ...]) -> Segments:
    """Split concatenated, non-empty arrays into segments, cutting at every row boundary and every `MAX_BLOCK` coordinates.

    Examples
    --------
    >>> from flwr_robustcomp.compressors.masked_drive import segments_of
    >>> segments_of(((3, 2000), (10,))).edges.tolist()
    [0, 2000, 4000, 4096, 6000, 6010]
    """
    rows, d = [], 0
    for shape in shapes:
        size = math.prod(shape)
        rows.append(np.arange(d, d + size, size // shape[0] if len(shape) > 1 else size, dtype=np.int64))
        d += size
    chunks = np.arange(0, d, MAX_BLOCK, dtype=np.int64)
    edges = np.sort(np.concatenate([*rows, chunks, [d]]), kind="stable")
    edges = edges[np.diff(edges, prepend=-1) > 0]
    return Segments(edges, np.diff(edges), edges[:-1] // MAX_BLOCK, np.searchsorted(edges, chunks))


# The packed form of `MaskedDrive`: a payload of `Drive` without the bytes of untouched rows.
#
#     header: that of Drive | bytes of the mask | whether sparse chunks travel as entries
#     body:   mask | scales of the chunks that are sent | their signs | entries of the sparse chunks
#
# The mask says which segments are touched. A chunk without any is left out. A full chunk of which at most a fifth is touched
# is *sparse*, as most of an embedding table is. Its 4096 signs would cost far more than its entries. So these entries travel
# instead, at four bits each, and the receiver computes the signs. That arithmetic is exact on every processor, so the client
# knows the server's result, and error feedback accounts for both roundings.

HEADER = Drive.header + "I?"

_SPARSE = MAX_BLOCK // 5
"""A rotation block with at most this many entries in non-zero model rows is sent as those entries, not as 4096 signs."""

_BATCH = 128
"""Number of mostly zero rotation blocks that are expanded to dense at a time: 2 MiB in float32."""

_SIGN_BYTES = MAX_BLOCK // 8

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True)
class MaskedForm:
    """Serialiser and parser of `MaskedDrive` payloads, for one set of array shapes and one round's rotation."""

    drive: Drive
    segments: Segments
    dtype: torch.dtype

    def write(self, x: Floats, touched: Mask, full: Payload) -> tuple[Scalars, bytes]:
        """Encode x with a row mask, as (header, body).

        ``full`` is x's plain `Drive` payload. ``touched`` marks the non-zero segments: model rows, cut at block boundaries.
        """
        occupancy = self.segments.occupancy(touched)
        sent, sparse = occupancy > 0, self._sparse(occupancy)
        entries = self._entries(x, touched, sparse) if sparse.size else b""
        if entries:
            sent[sparse] = False
        mask = write_mask(touched)
        tables = [table[chosen].tobytes() for table, chosen in self._tables(view_bytes(full.body), sent)]
        return (*full.scalars, len(mask), bool(entries)), b"".join([mask, *tables, entries])

    def touched(self, payload: Payload) -> Mask:
        """Parse the mask of non-zero segments (model rows, cut at block boundaries). Raise `WireError` unless canonical."""
        if (length := int(payload.scalars[3])) > len(payload.body):
            raise WireError(f"the mask must be at most {len(payload.body)} bytes, got {length}")
        return read_mask(payload.body[:length], len(self.segments))

    def expand(self, payload: Payload, touched: Mask) -> Payload:
        """Convert a masked payload to a plain `Drive` payload, not yet validated, by filling in the omitted blocks.

        ``touched`` is the payload's mask of non-zero row segments. Raises `WireError` if the body is malformed.
        """
        *scalars, length, has_entries = payload.scalars
        rest, occupancy = payload.body[int(length) :], self.segments.occupancy(touched)
        size = self.drive.body_size(payload.size, self.dtype)
        if len(rest) == size and not has_entries and occupancy.all():  # nothing is left out, so nothing is copied
            return Payload(payload.shape, self.dtype, tuple(scalars), rest)
        sent, sparse = occupancy > 0, self._sparse(occupancy)
        if has_entries:
            sent[sparse] = False
        body = self._zero_vector(size)
        tables = self._tables(body, sent)
        for table, chosen in tables:
            shape = (np.count_nonzero(chosen), table.shape[1])
            if len(rest) < (count := shape[0] * shape[1]):
                raise WireError("the chunks that the mask announces are truncated")
            table[chosen], rest = view_bytes(rest[:count]).reshape(shape), rest[count:]
        if has_entries:
            (scales, _), _, (signs, _), _ = tables
            entries = self._read_entries(rest, int(occupancy[sparse].sum()))
            for chunks, bitmaps, factors in self._signs_of(entries, touched, sparse):
                scales[chunks], signs[chunks] = np.asarray(values_in_bytes(factors)).reshape(chunks.size, -1), bitmaps
        elif len(rest):
            raise WireError(f"{len(rest)} bytes too many")
        return Payload(payload.shape, self.dtype, tuple(scalars), cast("bytes", memoryview(body.tobytes())))

    @property
    def _d(self) -> int:
        return int(self.segments.edges[-1])

    @property
    def _entry_coder(self) -> Eden:
        return Eden(bits=4, seed=self.drive.seed ^ 1).for_round(self.drive.round_)  # a rotation independent of Drive's

    @property
    def _largest_scale(self) -> float:
        return torch.finfo(self.dtype).max / math.sqrt(MAX_BLOCK)

    def _sparse(self, occupancy: Integers) -> Integers:
        full = occupancy[: self._d // MAX_BLOCK]
        return np.flatnonzero((full > 0) & (full <= _SPARSE))

    def _zero_vector(self, size: int) -> Bytes:
        """Return the `Drive` body of a zero vector: zero scales, positive signs and zero padding."""
        body = np.full(size, 0xFF, np.uint8)
        body[: size - packed_size(self._d)] = 0
        body[-1] >>= -self._d % 8
        return body

    def _tables(self, body: Bytes, sent: Mask) -> list[tuple[Bytes, Mask]]:
        """Return a `Drive` body as four (byte table, mask of table rows to send) pairs. ``sent`` marks the blocks to send.

        The tables are views, in order: the scales of the full rotation blocks, those of the vector's shorter remainder, and the
        signs of the same two parts. A table row covers one full block, or the whole remainder.
        """
        full, width = self._d // MAX_BLOCK, self.dtype.itemsize
        first_sign = len(block_sizes(self._d)) * width
        scales, signs = body[:first_sign], body[first_sign:]
        return [
            (scales[: full * width].reshape(full, width), sent[:full]),
            (scales[None, full * width :], sent[-1:]),
            (signs[: full * _SIGN_BYTES].reshape(full, _SIGN_BYTES), sent[:full]),
            (signs[None, full * _SIGN_BYTES :], sent[-1:]),
        ]

    def _entries(self, x: Floats, touched: Mask, sparse: Integers) -> bytes:
        """Encode the few non-zero rows of mostly zero blocks with 4-bit `Eden`; no bytes if their rotation could overflow.

        ``sparse`` holds the indices of these blocks, and ``touched`` marks the non-zero row segments of x.
        """
        entries = self.segments.runs(touched & np.isin(self.segments.chunks, sparse)).gather(x)
        fits = array_norm(entries) < min(COMFORTABLE[1], self._largest_scale / 2)
        return self._entry_coder.compress(torch.from_numpy(entries)).body if fits else b""

    def _read_entries(self, data: bytes, count: int) -> Floats:
        coder, dtype = self._entry_coder, working_dtype(self.dtype)
        if not count or len(data) != coder.body_size(count, dtype):
            raise WireError(f"{len(data)} bytes are not the {count} entries of the sparse chunks")
        payload = Payload((count,), dtype, (coder.seed, coder.round_, coder.bits), data)
        coder.check(payload)
        return as_numpy(coder.decode(payload))

    def _signs_of(self, entries: Floats, touched: Mask, sparse: Integers) -> Iterator[tuple[Integers, Bytes, Tensor]]:
        """Rebuild the mostly zero blocks at the indices ``sparse`` from their ``entries``, and quantise them with `Drive`.

        ``touched`` marks the row segments that the entries fill. Yields batches of (block indices, sign bitmaps, scales).
        """
        buffer = np.zeros(min(_BATCH, sparse.size) * MAX_BLOCK, entries.dtype)
        for start in range(0, sparse.size, _BATCH):
            chunks = sparse[start : start + _BATCH]
            runs = self.segments.runs_in(touched, chunks)
            runs.scatter(buffer, entries)
            bitmaps, exact = self._quantise(buffer.reshape(-1, MAX_BLOCK)[: chunks.size], chunks)
            runs.clear(buffer)
            if not exact.max() <= self._largest_scale:
                raise WireError(f"a sparse chunk overflows {self.dtype}")
            scales, entries = torch.from_numpy(exact).to(self.dtype), entries[runs.size :]
            bitmaps[as_numpy(scales) == 0] = 0xFF
            yield chunks, bitmaps, scales

    def _quantise(self, blocks: Floats, chunks: Integers) -> tuple[Bytes, npt.NDArray[np.float64]]:
        """Return the `Drive` sign bitmaps and scales of k blocks, shape (k, MAX_BLOCK), whose indices are ``chunks``."""
        with np.errstate(over="ignore", invalid="ignore"):
            bitmaps, sums = pack_blocks(blocks, chunks, self.drive.seed, self.drive.round_)
            return bitmaps, squares(blocks) / np.where(sums > 0, sums, 1.0) if self.drive.unbiased_scale else sums / MAX_BLOCK


# The payload formats, identified by their number of header scalars.
_PLAIN, _MASKED = 3, 5


@dataclass(frozen=True)
class MaskedDrive(AsValues):
    """`Drive` with a mask of the update's non-zero ("touched") rows, so that frozen rows decode to exact zeros.

    Parameters
    ----------
    values : Drive
        The inner compressor, which must rotate.
    shapes : sequence of tuple of int
        Shapes of the arrays concatenated in the vector; by default it is one array.
    either_scale : bool
        Accept both the least-error and the unbiased scale, for a server that chooses the scale itself.

    Notes
    -----
    Block boundaries depend only on the model's layout, not on the zeros. So each reply is a vector u of scaled signs in the
    round's shared basis, and norms, inner products, sums and coordinate-wise rules work on its packed bits.

    A rotation spreads its rounding error over a whole block, also over rows of zeros. Therefore a reply has a mask M of the
    rows that it touches. Alone it decodes to Q(x) = M u, and an aggregate is masked by the union of its replies' masks: a
    frozen array, and a row that no reply touched, get exact zeros. A zero inside a touched row is an ordinary value.

    *Guarantee.* M x = x, so ||M u - x|| <= ||u - x||: the mask loses nothing (`delta_of`). Filters judge the unmasked vectors
    u, which are also what is summed. Masking the sum is an orthogonal projection, so not even a forged mask can lengthen it.

    *Wire.* A *chunk* is 4096 consecutive coordinates, or the remainder. A *segment* is the part of a row within a chunk; arrays
    below two dimensions are one row. An update that touches every segment is sent as a plain `Drive` payload, and any other as
    ``masked-drive``. Its header is that of `Drive`, the mask's size in bytes as u32, and a byte that is 1 if sparse chunks
    travel as entries. The body holds:

    1. The mask of the touched segments, coded as in docs/reference/wire-format.md.
    2. The scales of `Drive`, then its signs, for the touched chunks that do not travel as entries.
    3. The touched coordinates of the sparse chunks, which are the full chunks with 1 to 819 of them, as one body of 4-bit
       `Eden` in working precision, with the seed XOR 1. The reader derives the signs and scales of `Drive` from them.

    Omitted chunks have scale zero, and untouched segments decode to zero.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.compressors.masked_drive import MaskedDrive
    >>> Q = MaskedDrive()
    >>> Q.decompress(Q.compress(torch.tensor([[1.0, 2.0, 3.0], [0.0, 0.0, 0.0]])))[1]
    tensor([0., 0., 0.])
    """

    values: Drive = field(default_factory=Drive)
    shapes: tuple[Shape, ...] = ()
    either_scale: bool = False

    name: ClassVar[str] = "masked-drive"
    header: ClassVar[str] = HEADER
    projects = False
    refuses_non_finite: ClassVar[bool] = True
    exact_size = False

    def delta(self, d: int) -> float | None:
        """Return the guaranteed contraction factor for a flat vector of d coordinates; None with the unbiased scale."""
        return self.delta_of((d,))

    def delta_of(self, shape: Sequence[int]) -> float | None:
        """Return the contraction factor: `Drive`'s, or 1/4 if this shape allows mostly zero blocks, which are quantised twice.

        First 4-bit `Eden`, a projection, loses a share e <= 0.0285 of the squared norm. Then `Drive` loses at most half of the
        rest. By the triangle inequality, the expected total loss is at most (sqrt(e) + sqrt((1 - e) / 2))^2 < 3/4.
        """
        delta, segments = self.values.delta_of(shape), self._segments(tuple(shape))
        divided = (segments.lengths[segments.chunks < math.prod(shape) // MAX_BLOCK] < MAX_BLOCK).any()
        return 0.25 if delta is not None and divided else delta

    # -- forms ------------------------------------------------------------------------------------------------------------

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Reconstruct the compressor from the `Drive` parameters in a header."""
        return cls(replace(Drive.from_scalars(scalars[:_PLAIN]), rotate=True).for_round(int(scalars[1])))

    @property
    def other_forms(self) -> tuple[Compressor, ...]:
        """The other accepted format: plain `Drive`, for updates without zero rows."""
        return (self.values,)

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the compressor whose wire format the payload uses, and the unchanged payload."""
        return (self.values if len(payload.scalars) == _PLAIN else self), payload

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the largest body size in bytes: a full `Drive` body, plus a mask bit per model row in each block."""
        return self.values.body_size_of(shape, dtype) + packed_size(len(self._segments(tuple(shape))))

    def check(self, payload: Payload) -> None:
        """Validate the row mask and the body length, then fill in the omitted blocks and apply `Drive.check`."""
        self._drive(payload).check(self._shared(payload))

    # -- one vector -------------------------------------------------------------------------------------------------------

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode with `Drive`. If parts of the update are all zero, add a mask of the non-zero rows and omit empty blocks."""
        full, x = self.values.compress(array), as_numpy(array.reshape(-1))
        touched = self._segments(full.shape).touched(x)
        return (full.scalars, full.body) if touched.all() else self._form(full).write(x, touched, full)

    def decode(self, payload: Payload) -> Tensor:
        """Decode with `Drive`, then restore exact zeros in the rows that were all zero before compression."""
        u = self.values.decode(self._shared(payload))
        return self._masked(u.to(working_dtype(u.dtype)), [payload]).to(u.dtype)

    def reader(self, payload: Payload) -> Reader | None:
        """Return a function that decodes a coordinate range; None if the inner compressor decodes only whole vectors."""
        unmasked, untouched = self.values.reader(self._shared(payload)), self._untouched([payload])
        if unmasked is None or untouched is None:
            return unmasked

        def read(start: int, stop: int) -> Floats:
            self._segments(payload.shape).runs(untouched, slice(start, stop)).clear(u := unmasked(start, stop).copy())
            return u

        return aligned(read, MAX_BLOCK, payload.size)

    def unmasked(self, payload: Payload) -> Floats:
        """Decode without clearing the quantisation noise in all-zero rows. Norms and inner products refer to this vector."""
        return as_numpy(self.values.decode(self._shared(payload)))

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Subtract each decoded payload from its update in ``rows``, in place. The residual is zero in all-zero model rows."""
        self.values.subtract(rows, [self._shared(payload) for payload in payloads])
        for row, payload in zip(rows, payloads, strict=True):
            self._masked(row, [payload])

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the decoded vector's norm, counting quantisation noise in all-zero rows, as that noise can enter a sum."""
        return self.values.norm(self._shared(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on the original vector's norm; (0, inf) if any mostly zero block was sent as entries, not signs."""
        if len(payload.scalars) == _MASKED and payload.scalars[-1]:
            return super().norm_bounds(payload, order)
        return self._drive(payload).norm_bounds(self._shared(payload), order)

    # -- the replies of a round -------------------------------------------------------------------------------------------

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum to ``out``, leaving unchanged the rows that are zero in every update of non-zero weight."""
        counted = [i for i, weight in enumerate(weights) if weight]
        if not counted:
            return
        untouched = self._untouched([payloads[i] for i in counted])
        segments, total = self._segments(payloads[0].shape), out.numpy()
        shared = [self._shared(payloads[i]) for i in counted]
        for part, summed in self.values.sums(shared, [weights[i] for i in counted], total.dtype):
            if untouched is not None:
                segments.runs(untouched, part).clear(summed)
            with np.errstate(over="ignore", invalid="ignore"):  # a strategy refuses a step that is not finite
                total[part] += summed

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix, computed from the sign bits. It includes the quantisation noise in an update's all-zero rows.

        `decode` clears that noise, so decoded vectors give other products.
        ``chosen``, if given, indexes runs of 64 coordinates, from which the matrix is estimated.
        """
        return self.values.inner_products([self._shared(payload) for payload in payloads], chosen)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return each payload's inner product with x, from its sign bits.

        Rows that the update left at zero are not masked out, so the result can differ from ``decompress(payload) @ x``.
        """
        return self.values.dot([self._shared(payload) for payload in payloads], x)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return a view for coordinate-wise aggregation, in the rotated basis."""
        shared = self.values.columns([self._shared(payload) for payload in payloads])
        return replace(shared, to_model=lambda y: self._masked(shared.in_model(y), payloads))

    # -- derived values, cached in the payload ----------------------------------------------------------------------------

    def _shared(self, payload: Payload) -> Payload:
        """Convert a payload to a plain `Drive` payload with the round's shared rotation and no row mask, and cache it."""
        if len(payload.scalars) == _PLAIN:
            return payload
        if "shared" not in payload.notes:
            payload.notes["shared"] = self._form(payload).expand(payload, self._touched(payload))
        return cast("Payload", payload.notes["shared"])

    def _touched(self, payload: Payload) -> Mask:
        if "touched" not in payload.notes:
            payload.notes["touched"] = self._form(payload).touched(payload)
        return cast("Mask", payload.notes["touched"])

    def _untouched(self, payloads: Sequence[Payload]) -> Mask | None:
        """Mark the pieces of model rows that are zero in all these updates; None if any update came without a row mask."""
        if any(len(payload.scalars) == _PLAIN for payload in payloads):
            return None
        return ~functools.reduce(np.logical_or, map(self._touched, payloads))

    def _masked(self, x: Tensor, payloads: Sequence[Payload]) -> Tensor:
        """Clear the model rows of x (float32 or float64) that none of these updates changes, in place, and return x."""
        if (untouched := self._untouched(payloads)) is not None:
            self._segments(payloads[0].shape).runs(untouched).clear(x.numpy())
        return x

    def _drive(self, payload: Payload) -> Drive:
        return self.values.with_scale(unbiased=bool(int(payload.scalars[2]) & 2)) if self.either_scale else self.values

    def _form(self, payload: Payload) -> MaskedForm:
        return MaskedForm(self._drive(payload), self._segments(payload.shape), payload.dtype)

    def _segments(self, shape: Shape) -> Segments:
        return segments_of(self.shapes if shape == self._whole else (shape,))

    @functools.cached_property
    def _whole(self) -> Shape:
        return (sum(map(math.prod, self.shapes)),)
