"""A compact encoding of an update's support (its non-zero entries) that exploits structured zeros.

A frozen array is all zeros, an embedding has a zero row for each unseen token, an input that is always zero gives a zero
column, and a rarely active unit has many zeros in its row. So each array is viewed as a matrix with one row per index of its
first axis; a vector is one row. An array's *form* says whether *all*, *none* or *some* of its entries are non-zero. For the
form *some*, the all-zero rows and columns are listed, and so are the remaining zeros, called *exceptions*. Rows in which more
than one entry in sixteen is an exception are called *holed*, and their exceptions are listed separately. The layout is:

    forms, 2 bits per array | all-zero rows and columns | holed rows | exceptions in other rows | exceptions in holed rows

The last four fields are present only if an array has the form *some*, and each covers all such arrays. A field is a count of
minimal width, then indices encoded by `positions`. Each support has exactly one valid encoding.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator, Sequence

import cachetools
import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import (
    check_padding,
    pack_uints,
    packed_size,
    unpack_uints,
)
from flwr_robustcomp.compressors.coding.positions import largest_size, read_positions, write_positions
from flwr_robustcomp.errors import WireError

Shape = tuple[int, ...]
Mask = npt.NDArray[np.bool_]

_ALL, _NONE, _SOME = 0, 1, 2
_FORM_BITS = 2
_HOLED = 16

_MASKS = cachetools.LRUCache[object, Mask](2**26, getsizeof=lambda mask: mask.nbytes + 400)
"""Up to 64 MiB of decoded masks. Their keys are not counted: an encoding takes bits where its mask takes bytes."""


def write_support(mask: Mask, shapes: Sequence[Shape]) -> bytes:
    """Encode an update's support in at most `largest_support` bytes.

    ``mask``, shape (d,), is True at the non-zero entries. It is the concatenation of non-empty arrays of these ``shapes``.
    """
    parts = list(_parts(mask, shapes))
    forms = [_ALL if part.all() else _SOME if part.any() else _NONE for part in parts]
    head = pack_uints(np.array(forms, np.uint32), _FORM_BITS)
    some = [part for part, form in zip(parts, forms, strict=True) if form == _SOME]
    if not some:
        return head
    sides = [_sides(part) for part in some]
    left = np.concatenate([part[np.outer(*side)] for part, side in zip(some, sides, strict=True)])
    lengths = _lengths(sides)
    holed = _holed(left, lengths)
    within = np.repeat(holed, lengths)
    gone = [_flags(some, sides), ~holed, left[~within], left[within]]
    return head + b"".join(map(_write_gone, gone))


def largest_support(shapes: Sequence[Shape]) -> int:
    """Return the maximum byte size that `write_support` produces for arrays of these shapes."""
    d = sum(map(math.prod, shapes))
    rows = sum(_matrix(shape)[0] for shape in shapes)
    sides = sum(sum(_matrix(shape)) for shape in shapes if _matrix(shape)[0] > 1)
    # The two sets of exceptions cover d entries together; the second adds two counts, a form byte and a padding byte.
    return packed_size(len(shapes), _FORM_BITS) + sum(map(_largest_gone, (sides, rows, d))) + 2 * _number(d) + 2


@cachetools.cached(_MASKS, lock=threading.Lock())
def read_support(data: bytes, shapes: tuple[Shape, ...]) -> Mask:
    """Decode an update's support as a read-only mask of its non-zero entries, shape (d,).

    Recent results are cached, since each payload is read several times and many nodes send the same support. Raises `WireError`
    unless the encoding is canonical. Allocates at most O(d) memory.
    """
    rest = _Reader(data)
    forms = rest.uints(len(shapes), _FORM_BITS)
    if (forms > _SOME).any():
        raise WireError(f"forms of arrays must be 0, 1 or 2, got {int(forms.max())}")
    mask = np.zeros(sum(map(math.prod, shapes)), np.bool_)
    parts = list(_parts(mask, shapes))
    for part, form in zip(parts, forms, strict=True):
        part[:] = form == _ALL
    if some := [part for part, form in zip(parts, forms, strict=True) if form == _SOME]:
        _fill(some, rest)
    rest.end()
    mask.setflags(write=False)
    return mask


def _fill(some: Sequence[Mask], rest: _Reader) -> None:
    """Decode which entries are non-zero in the arrays that have both zero and non-zero entries.

    ``some`` holds one boolean matrix per such array, and is filled in place. ``rest`` reads the remaining encoded bytes.
    """
    sides = _split(rest.left(sum(sum(part.shape) for part in some if len(part) > 1)), some)
    if not all(rows.any() and columns.any() for rows, columns in sides):
        raise WireError("an array of form 2 must have entries that are not zero")
    lengths = _lengths(sides)
    holed = ~rest.left(lengths.size)
    within = np.repeat(holed, lengths)
    left = np.empty(within.size, np.bool_)
    for entries in (~within, within):
        left[entries] = rest.left(int(np.count_nonzero(entries)))
    if not np.array_equal(_holed(left, lengths), holed):
        raise WireError(f"holed rows must be those with more than one exception in {_HOLED} entries")
    stops = np.cumsum([int(rows.sum()) * int(columns.sum()) for rows, columns in sides])
    for part, (rows, columns), values in zip(some, sides, np.split(left, stops[:-1]), strict=True):
        part[np.outer(rows, columns)] = values
        matrix_sides = _sides(part)
        if (
            part.all()
            or not part.any()
            or not (np.array_equal(matrix_sides[0], rows) and np.array_equal(matrix_sides[1], columns))
        ):
            raise WireError("rows and columns of an array must be those that are not zero throughout, and not all of it")


class _Reader:
    """A sequential parser of an encoded support (the positions of an update's non-zero entries), from `write_support`."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def uints(self, count: int, width: int) -> npt.NDArray[np.uint32]:
        data = self._take(packed_size(count, width))
        check_padding(data, count * width)
        return unpack_uints(data, count, width)

    def left(self, n: int) -> Mask:
        """Read the next encoded set of indices below n, and return a mask of n entries that is False at those indices."""
        left = np.ones(n, np.bool_)
        count = self._whole(n)
        if count > n:
            raise WireError(f"zeros must be at most {n}, got {count}")
        if count:
            size = self._whole(largest_size(count, n, "entropy"))
            left[read_positions(self._take(size), count, n, "entropy")] = False
        return left

    def _whole(self, most: int) -> int:
        """Read the next unsigned integer, which takes as many bytes as the value ``most`` needs; its range is not checked."""
        size = _number(most)
        return int(unpack_uints(self._take(size), 1, 8 * size)[0]) if size else 0

    def end(self) -> None:
        if self._data:
            raise WireError(f"{len(self._data)} bytes too many")

    def _take(self, size: int) -> bytes:
        if len(self._data) < size:
            raise WireError("truncated support")
        taken, self._data = self._data[:size], self._data[size:]
        return taken


def _write_gone(left: Mask) -> bytes:
    """Encode where the mask ``left`` is False, as: the number of such indices, their encoded size in bytes, the indices."""
    gone = np.flatnonzero(~left)
    number = gone.size.to_bytes(_number(left.size), "little")
    if not gone.size:
        return number
    data = write_positions(gone, left.size, "entropy")
    return number + len(data).to_bytes(_number(largest_size(gone.size, left.size, "entropy")), "little") + data


def _largest_gone(n: int) -> int:
    """Return the most bytes that `_write_gone` needs to encode the False entries of a mask of n entries."""
    most = largest_size(n, n, "entropy") if n else 0
    return _number(n) + _number(most) + most


def _number(n: int) -> int:
    """Return the number of bytes needed for an integer in [0, n]."""
    return packed_size(n.bit_length())


def _lengths(sides: Sequence[tuple[Mask, Mask]]) -> npt.NDArray[np.intp]:
    """Return the length of each row, over several matrices, once their all-zero rows and columns are removed.

    ``sides`` holds two masks per matrix: of its non-zero rows, and of its non-zero columns.
    """
    return np.concatenate([np.full(int(rows.sum()), int(columns.sum())) for rows, columns in sides])


def _holed(left: Mask, lengths: npt.NDArray[np.intp]) -> Mask:
    """Flag the rows in which more than 1 entry in 16 is False. ``left`` holds all rows end to end, of these ``lengths``."""
    starts = np.cumsum(lengths) - lengths
    return np.asarray(_HOLED * np.add.reduceat(~left, starts, dtype=np.intp) > lengths)


def _flags(some: Sequence[Mask], sides: Sequence[tuple[Mask, Mask]]) -> Mask:
    """Concatenate ``sides``, the masks of non-zero rows and columns of each matrix in ``some``; skip single-row matrices."""
    masks = [flags for part, side in zip(some, sides, strict=True) if len(part) > 1 for flags in side]
    return np.concatenate(masks) if masks else np.zeros(0, np.bool_)


def _matrix(shape: Shape) -> tuple[int, int]:
    """Return the (rows, columns) of an array flattened after its first axis; a vector or single column becomes one row."""
    d = math.prod(shape)
    n = shape[0] if len(shape) > 1 and 1 < shape[0] < d else 1
    return n, d // n


def _parts(mask: Mask, shapes: Sequence[Shape]) -> Iterator[Mask]:
    """Split a flat mask over arrays of these ``shapes``, and yield each array's slice as a 2-D view."""
    start = 0
    for shape in shapes:
        stop = start + math.prod(shape)
        yield mask[start:stop].reshape(_matrix(shape))
        start = stop


def _sides(part: Mask) -> tuple[Mask, Mask]:
    """Return masks of the rows and of the columns that contain a True. For a single-row matrix both masks are all True."""
    n, c = part.shape
    if n == 1:
        return np.ones(1, np.bool_), np.ones(c, np.bool_)
    return np.asarray(part.any(axis=1)), np.asarray(part.any(axis=0))


def _split(bits: Mask, some: Sequence[Mask]) -> list[tuple[Mask, Mask]]:
    """Split the concatenated masks ``bits`` into a (row mask, column mask) pair for each matrix in ``some``.

    A matrix with one row takes nothing from ``bits``, and gets masks that are all True.
    """
    sides, start = [], 0
    for part in some:
        n, c = part.shape
        if n == 1:
            sides.append(_sides(part))
        else:
            sides.append((bits[start : start + n], bits[start + n : start + n + c]))
            start += n + c
    return sides
