"""The encoding of `Arraywise` on NumPy arrays: which rows and blocks it sends, and the bytes that it writes and parses.

A payload's body has these fields:

    indices of unquantised arrays | mask of non-zero rows | entries outside blocks | unquantised arrays | block norms | planes

Arrays and rotation blocks without a non-zero row are omitted. Below one bit, all this describes the folded arrays, and their
subspace comes first. docs/reference/wire-format.md has the details.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import WORD, Blocks, Piece, blocks_of
from flwr_robustcomp.compressors.arraywise.folding import MOST_FOLDS, Folding, Subspace
from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats, Integers, Mask, read_mask, write_mask
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, rotate
from flwr_robustcomp.ops.norms import array_norm, total, wide_squares
from flwr_robustcomp.ops.planes import encode, level_norms

Planes = npt.NDArray[np.uint64]
"""The bit planes of a vector quantised to b bits, one packed bitmap per bit: shape (b, coordinates / 64)."""


def _quantise_by_size(y: Floats, bits: int, sizes: list[int], *, least_error: bool) -> tuple[Planes, Doubles]:
    """Like `planes.encode`, whose time grows with each change of the block size. So the blocks are sorted for it."""
    descending = sorted(sizes, reverse=True)
    if sizes == descending:
        planes, norms = encode(y, sizes, bits, least_error=least_error)
        return planes.view(np.uint64), norms
    lengths = np.array(sizes)
    blocks, words = (np.argsort(-keys, kind="stable") for keys in (lengths, lengths.repeat(lengths // WORD)))
    planes, norms = encode(y.reshape(-1, WORD)[words].ravel(), descending, bits, least_error=least_error)
    return planes.view(np.uint64).take(words.argsort(), axis=1), norms[blocks.argsort()]


FOLDED_MARK = 255
"""The mark in a folded payload's header, in the place of its bits."""

QUIET = 1e-4
"""A row of an update is sent as zero if its mean square is below this fraction of its neighbouring rows'."""

_PEAKS = (1e-20, 1e30)
"""An array whose largest magnitude is outside this range is sent exactly: its rotation could overflow or lose precision."""

_GROWTH = 2 * math.sqrt(MAX_BLOCK)
"""After quantisation, a rotation block's l2 norm is at most this many times the largest magnitude in the input."""


@dataclass(frozen=True, eq=False)
class Coded:
    """A parsed `Arraywise` payload. Its large fields are views of the payload's bytes.

    Attributes
    ----------
    blocks : Blocks
        The model's partition into blocks.
    rows : numpy.ndarray of bool, or None
        The mask of the touched (non-zero) rows; None for all.
    tails : numpy.ndarray
        The exact entries outside the blocks (`Blocks.tails`), concatenated.
    exact : dict of int to numpy.ndarray
        The unquantised arrays without their tails, by ascending array index.
    sent : numpy.ndarray of bool, shape (blocks,)
        The mask of the quantised blocks.
    norms, planes : numpy.ndarray
        The l2 norms of the quantised blocks, and their levels as one bitmap per bit.
    """

    blocks: Blocks
    rows: Mask | None
    tails: Floats
    exact: dict[int, Floats]
    sent: Mask
    norms: Floats
    planes: Planes

    def values(self, piece: Piece) -> Floats | None:
        """Return the entries in ``piece``, a slice of one array, if that array was sent unquantised; otherwise None."""
        body = self.exact.get(piece.array)
        if body is None:
            return None
        start = piece.coordinates.start - self.blocks.edges[piece.array]
        return body[start : start + piece.size]

    def planes_of(self, piece: Piece) -> Bitmaps:
        """Return the planes of all blocks of a piece, with zeros for those that are not quantised."""
        bits, words = self.planes.shape
        start, stop = self.piece_offsets[piece.number : piece.number + 2].tolist()
        if stop - start == piece.size // WORD:
            offsets = np.arange(8 * start, 8 * bits * words, 8 * words)
            return self.buffer.parts(np.zeros(bits, np.int64), offsets, piece.size // 8)
        planes = np.zeros((bits, piece.size // WORD), np.uint64)
        self.copy_planes(planes, piece)
        return Bitmaps([*planes.view(np.uint8)])

    @functools.cached_property
    def buffer(self) -> Bitmaps:
        """The `planes` end to end."""
        return Bitmaps([self.planes.reshape(-1).view(np.uint8)])

    def copy_planes(self, out: Planes, piece: Piece) -> None:
        """Copy the bitmaps of the quantised blocks of a piece to their places in ``out``, shape (bits, the piece's words)."""
        start, stop = self.piece_offsets[piece.number : piece.number + 2]
        sent_words = self.sent[piece.blocks].repeat(self.blocks.words[piece.blocks])
        for target, plane in zip(out, self.planes, strict=True):
            target[sent_words] = plane[start:stop]

    @functools.cached_property
    def norm(self) -> float:
        """The decoded vector's l2 norm, taken before the quantisation noise is cleared from rows that were all zero."""
        return math.hypot(array_norm(self.tails), array_norm(self.norms), *self.exact_norms)

    @functools.cached_property
    def exact_norms(self) -> list[float]:
        """The l2 norm of each large array that was sent unquantised, without the entries past its last multiple of 64."""
        return [*map(array_norm, self.exact.values())]

    @functools.cached_property
    def piece_offsets(self) -> Integers:
        """The word of the bitmaps at which each piece begins, then their length."""
        return self.blocks.whole_offsets if self.norms.size == self.sent.size else self.blocks.piece_offsets(self.sent)

    @functools.cached_property
    def scales(self) -> Doubles:
        """The factor on each block's levels, shape (blocks,); zero for a block that is not quantised."""
        scales = np.zeros(self.sent.size)
        scales[self.sent] = self.norms / level_norms(self.planes.view(np.uint8), self.blocks.sizes[self.sent])
        return scales


@dataclass(frozen=True)
class Form:
    """Encoder and parser of `Arraywise` payloads for one model and round. Half-precision dtypes are processed as float32.

    ``bits`` is the number of planes. Blocks, pieces and parsed payloads are those of the folded arrays.
    """

    folding: Folding
    dtype: str
    bits: int
    seed: int
    round_: int
    first_block: int = 0  # its index in the whole model, if these arrays are only a part of that

    @functools.cached_property
    def blocks(self) -> Blocks:
        """The partition of the folded arrays into blocks."""
        return blocks_of(self.folding.folded_shapes)

    def fold(self, x: Floats, unbiased: Collection[int]) -> Floats:
        """Return `Folding.fold` of a vector, without overflows of the dtype. Raise ValueError if the vector is not finite."""
        folded = self.folding.fold(x, unbiased)
        largest = float(np.finfo("float16" if self.dtype == "float16" else x.dtype).max)
        if folded is x or array_norm(folded, math.inf) <= largest:
            return folded
        _finite_peak(x)
        return np.nan_to_num(folded).clip(-largest, largest)

    def rotate(self, x: Floats, piece: Piece) -> Floats:
        """Apply the round's shared Hadamard rotation to x, the slice of an array that ``piece`` describes."""
        return rotate(x, self.seed, self.round_, first=self.first_sign(piece))

    def first_sign(self, piece: Piece) -> int:
        """Return the offset of a piece among the random signs of the whole model."""
        return self.first_block * MAX_BLOCK + piece.first_sign

    def encode(self, x: Floats, exact: Collection[int] = (), *, least_error: bool = False) -> Coded:
        """Quantise a folded vector, except the arrays at the indices ``exact``. Raise ValueError if it is not finite.

        ``least_error`` selects the block scales that minimise the error, which shorten the update.
        """
        blocks = self.blocks
        rows = blocks.rows.touched(x)
        tails = blocks.tails.gather(x)
        _finite_peak(tails)

        exact_bodies = {}
        touched_arrays = blocks.touched_arrays(rows)
        for array in np.flatnonzero(touched_arrays & (blocks.bodies.lengths > 0)).tolist():
            entries = x[blocks.edges[array] : blocks.edges[array + 1]]
            first_row = blocks.rows.firsts[array]
            width = blocks.rows.lengths[first_row]
            can_rotate = _PEAKS[0] <= _finite_peak(entries) <= self._largest_norm / _GROWTH
            if not can_rotate or array in exact:
                exact_bodies[array] = entries[: blocks.bodies.lengths[array]]
            elif width < 2 * MAX_BLOCK:  # a wider row has blocks to itself
                matrix = entries.reshape(-1, width)
                rows[first_row : first_row + len(matrix)] &= ~_quiet_rows(matrix)

        marked = None if rows.all() else rows
        _, sent = blocks.touched_by(marked)
        if exact_bodies:
            sent &= ~blocks.in_arrays(list(exact_bodies))
        norms, planes = self._quantise_blocks(x, sent, least_error=least_error)
        return Coded(blocks, marked, tails, exact_bodies, sent, norms, planes)

    def encode_in_groups(
        self,
        read: Callable[[range], Floats],
        exact: Collection[int],
        unbiased: Collection[int],
        *,
        least_error: bool,
        show: Callable[[Form, Coded], None] | None = None,
    ) -> Coded:
        """Like `fold` and `encode`, for a vector that is never whole. ``read`` returns some consecutive arrays of it.

        The last arrays come first. A caller that frees them then gives memory back, which malloc does from its heap's end.
        ``show`` gets the form and the payload of each group, before the next is read.
        """
        parts = []
        for arrays, form in reversed(_parts_of(self, blocks_of(self.folding.shapes))):
            folded = form.fold(read(arrays), _within(arrays, unbiased))
            coded = form.encode(folded, _within(arrays, exact), least_error=least_error)
            if show is not None:
                show(form, coded)
            own_entries = {arrays.start + array: entries.copy() for array, entries in coded.exact.items()}
            parts.append(replace(coded, exact=own_entries) if own_entries else coded)
            del folded, coded
        return _joined(self.blocks, parts[::-1])

    def _quantise_blocks(self, x: Floats, sent: Mask, *, least_error: bool) -> tuple[Floats, Planes]:
        """Rotate and quantise the blocks of x that are ``sent``; return their norms and their bitmaps."""
        planes = [np.empty((self.bits, 0), np.uint64)]
        norms = [np.empty(0, np.float32)]
        for batch in self.blocks.batches:
            pieces = [piece for piece in batch if np.count_nonzero(sent[piece.blocks])]
            if not pieces:
                continue
            sizes = [size for piece in pieces for size in piece.sizes]
            rotated = _end_to_end([self.rotate(x[piece.coordinates], piece) for piece in pieces])
            words, lengths = _quantise_by_size(rotated, self.bits, sizes, least_error=least_error)
            wanted = _end_to_end([sent[piece.blocks] for piece in pieces])
            if np.count_nonzero(wanted) < wanted.size:
                words, lengths = words.compress(np.repeat(wanted, np.array(sizes) // WORD), axis=1), lengths[wanted]
            planes.append(words)
            norms.append(lengths.astype(np.float32))
        return np.concatenate(norms), np.concatenate(planes, axis=1)

    @property
    def parameters(self) -> tuple[int, int, int, int]:
        """The header's first fields: seed, round, bits and the number of arrays."""
        bits = FOLDED_MARK if self.folding.subspace.folds > 1 else self.bits
        return self.seed, self.round_, bits, len(self.folding.shapes)

    def write(self, coded: Coded) -> tuple[Scalars, bytes]:
        """Serialise a quantised update as (header scalars, body)."""
        mask, tails = b"", coded.tails
        if coded.rows is not None:
            mask = write_mask(coded.rows)
            tails = tails[np.repeat(self.blocks.touched_arrays(coded.rows), self.blocks.tails.lengths)]
        exact_fields = [self._narrowed(entries) for entries in (tails, *coded.exact.values())]
        fields = [*exact_fields, coded.norms.astype("<f4"), coded.planes.ravel()]
        numbers = np.array(list(coded.exact), "<u4").tobytes()
        body = b"".join([_subspace_bytes(self.folding.subspace), numbers, mask, *cast("list[bytes]", fields)])
        return (*self.parameters, len(coded.exact), len(mask)), body

    def read(self, scalars: Scalars, body: bytes) -> Coded:
        """Parse a payload whose header has these `parameters`. Raise `WireError` unless it is canonically encoded."""
        exact_count, mask_size = map(int, scalars[4:])
        blocks = self.blocks
        cursor = _Cursor(body, subspace_size(self.folding.subspace))
        numbers = cursor.take(exact_count, "<u4")
        rows = None
        if mask_size:
            rows = read_mask(cursor.take(mask_size, "u1").tobytes(), len(blocks.rows))
        arrays, sent = blocks.touched_by(rows)
        if exact_count:
            are_ascending = (numbers[1:] > numbers[:-1]).all()
            are_large = numbers.max() < arrays.size and blocks.bodies.lengths[numbers].all()
            if not (are_ascending and are_large and arrays[numbers].all()):
                raise WireError(f"exact arrays must be ascending, large and touched, got {numbers[:8].tolist()}")
            sent &= ~blocks.in_arrays(numbers)
        tails = self._take_tails(cursor, arrays)
        bodies = {array: self._take_entries(cursor, int(blocks.bodies.lengths[array])) for array in numbers.tolist()}
        words = blocks.words[sent]
        norms = cursor.take(words.size, "<f4").copy()
        planes = cursor.take(self.bits * int(words.sum()), "u8").reshape(self.bits, -1)
        if cursor.offset != len(body):
            raise WireError(f"the body must be {cursor.offset} bytes, got {len(body)}")
        # As unsigned integers, floats keep their order, and NaN and anything with a sign come after infinity.
        if norms.view("<u4").max(initial=0) > np.float32(self._largest_norm).view(np.uint32):
            raise WireError(f"block norms must be in [0, {self._largest_norm:g}]")
        if np.count_nonzero(norms) < norms.size and planes[:, np.repeat(norms == 0, words)].any():
            raise WireError("a block of norm zero must have no bit set")
        return Coded(blocks, rows, tails, bodies, sent, norms, planes)

    def _take_tails(self, cursor: _Cursor, touched_arrays: Mask) -> Floats:
        """Read the entries outside the blocks. Those of untouched arrays are not sent, and are zero."""
        if touched_arrays.all():
            return self._take_entries(cursor, self.blocks.tail_arrays.size)
        in_tails = touched_arrays[self.blocks.tail_arrays]
        entries = self._take_entries(cursor, int(np.count_nonzero(in_tails)))
        tails = np.zeros(in_tails.size, entries.dtype)
        tails[in_tails] = entries
        return tails

    @property
    def _largest_norm(self) -> float:
        """The largest block norm allowed. No entry exceeds its block's norm, so no decoded entry overflows."""
        if self.dtype == "float16":
            return float(np.finfo(np.float16).max)
        return _GROWTH * _PEAKS[1]

    def _narrowed(self, entries: Floats) -> npt.NDArray[Any]:
        if self.dtype == "bfloat16":  # the upper half of a float32
            return (entries.view(np.uint32) >> 16).astype("<u2")
        return entries.astype(self.dtype, copy=False)

    def _take_entries(self, cursor: _Cursor, count: int) -> Floats:
        if self.dtype == "bfloat16":
            return (cursor.take(count, "<u2").astype(np.uint32) << 16).view(np.float32)
        entries = cursor.take(count, self.dtype)
        if entries.itemsize > 2:
            if entries.flags.aligned:
                return entries
            return entries.copy()
        with np.errstate(invalid="ignore"):  # a signalling NaN
            return entries.astype(np.float32)


@functools.lru_cache(maxsize=4)
def _parts_of(form: Form, unfolded: Blocks) -> list[tuple[range, Form]]:
    """Return the groups of the ``unfolded`` arrays, each with the form of that part of the model."""
    parts = []
    for arrays in unfolded.groups:
        first_block = int(form.blocks.arrays.searchsorted(arrays.start))
        parts.append((arrays, replace(form, folding=form.folding.of_arrays(arrays), first_block=first_block)))
    return parts


def _within(group: range, arrays: Collection[int]) -> set[int]:
    """Return the indices that some arrays have in a group."""
    return {array - group.start for array in group if array in arrays}


def _end_to_end(parts: Sequence[npt.NDArray[Any]]) -> npt.NDArray[Any]:
    """Concatenate along the last axis. A single array is not copied."""
    return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=-1)


def _joined(blocks: Blocks, parts: Sequence[Coded]) -> Coded:
    """Join the payloads of consecutive groups of arrays. Their exact arrays already have the indices of the whole."""
    if len(parts) == 1:
        return parts[0]
    rows = np.concatenate([np.ones(len(part.blocks.rows), np.bool_) if part.rows is None else part.rows for part in parts])
    return Coded(
        blocks,
        None if rows.all() else rows,
        np.concatenate([part.tails for part in parts]),
        {array: entries for part in parts for array, entries in part.exact.items()},
        np.concatenate([part.sent for part in parts]),
        np.concatenate([part.norms for part in parts]),
        np.concatenate([part.planes for part in parts], axis=1),
    )


def subspace_size(subspace: Subspace) -> int:
    """Return the bytes that a subspace takes at the start of a payload body; none for the whole space."""
    if subspace.folds == 1:
        return 0
    return 1 + 4 * (2 + len(subspace.unfolded)) + len(subspace.by_array)


def _subspace_bytes(subspace: Subspace) -> bytes:
    if subspace.folds == 1:
        return b""
    numbers = np.array([subspace.phase, len(subspace.unfolded), *subspace.unfolded], "<u4")
    return bytes([subspace.folds]) + numbers.tobytes() + bytes(subspace.by_array)


def is_folded(scalars: Scalars) -> bool:
    """Whether a header is that of a folded payload."""
    return scalars[2] == FOLDED_MARK


def read_subspace(scalars: Scalars, body: bytes) -> Subspace:
    """Parse the subspace in which a payload lies. Raise `WireError` if it is out of range."""
    if not is_folded(scalars):
        return Subspace()
    arrays = int(scalars[3])
    cursor = _Cursor(body)
    folds = cursor.take(1, "u1").item()
    phase, count = cursor.take(2, "<u4").tolist()
    if not 2 <= folds <= MOST_FOLDS:
        raise WireError(f"folds must be in [2, {MOST_FOLDS}], got {folds}")
    if count > arrays:
        raise WireError(f"unfolded arrays must be at most {arrays}, got {count}")
    unfolded = tuple(cursor.take(count, "<u4").tolist())
    by_array = cursor.take(arrays, "u1")
    if not (arrays and 1 <= by_array.min() <= by_array.max() <= folds):
        raise WireError(f"the folds of each array must be in [1, {folds}], got {by_array[:8].tolist()}")
    return Subspace(folds, phase, unfolded, tuple(by_array.tolist()))


def exact_numbers(scalars: Scalars, body: bytes) -> list[int]:
    """Return the indices of the large arrays that a payload holds unquantised."""
    cursor = _Cursor(body, subspace_size(read_subspace(scalars, body)))
    return cast("list[int]", cursor.take(int(scalars[4]), "<u4").tolist())


def _quiet_rows(rows: Floats) -> Mask:
    """Return a mask of the rows to send as zero, because quantisation noise from larger neighbours would swamp them.

    The dead filters of a pretrained network change only by weight decay, and BatchNorm would amplify any noise in them.
    """
    energies = wide_squares(rows)
    group = MAX_BLOCK // rows.shape[1] + 2
    if energies.min() > 2 * QUIET * energies.max():  # which no mean exceeds
        return np.zeros(len(rows), np.bool_)
    means = total(energies[_neighbours(len(rows), group)]) / group
    return energies < QUIET * np.repeat(means, group)[: len(rows)]


@functools.lru_cache(maxsize=64)
def _neighbours(rows: int, group: int) -> Integers:
    """Return the indices of the rows with a column for each group. The last is filled up by reflection."""
    return np.pad(np.arange(rows), (0, -rows % group), "reflect").reshape(-1, group).T


def _finite_peak(x: Floats) -> float:
    peak = array_norm(x, math.inf)
    require(math.isfinite(peak), "x", "NaN or inf", "finite")
    return peak


@dataclass
class _Cursor:
    body: bytes
    offset: int = 0

    def take(self, count: int, dtype: str) -> npt.NDArray[Any]:
        start = self.offset
        entry = np.dtype(dtype)
        self.offset += count * entry.itemsize
        if self.offset > len(self.body):
            raise WireError(f"the body must be at least {self.offset} bytes, got {len(self.body)}")
        return np.frombuffer(self.body, entry, count, start)
