"""`PackedUpdates`, which decodes a round's updates a few blocks at a time.

Each round has its own rotation, so these cosines cannot come from the packed bits. The updates are decoded a few blocks at a
time, and a large model only in a sample of its blocks. Folded updates are compared as they are folded: the signs that two
rounds share stand for all, and the others only add a little noise.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import NamedTuple, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.folding import Folding, Shapes, Subspace
from flwr_robustcomp.compressors.arraywise.queries import Products, Witnesses
from flwr_robustcomp.compressors.arraywise.windows import DecodedWindows, Windows
from flwr_robustcomp.compressors.by_array import PackedArrays
from flwr_robustcomp.compressors.coding.masks import Floats, Integers
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.ops.hadamard import MAX_BLOCK

_ENTRIES = 1 << 18
"""About so many entries, over all updates, are decoded at a time. They fit a core's cache."""

_BATCH = _ENTRIES // MAX_BLOCK
"""The most updates that are decoded together."""


class Stratum(NamedTuple):
    """Ranges of coordinates within one array. Each coordinate stands for ``weight`` of that array's."""

    array: int
    ranges: Sequence[slice]
    weight: float = 1.0


@dataclass(frozen=True, eq=False)
class PackedUpdates:
    """The payloads of m updates, one for each span, and the ``factors`` (m, arrays) by which their arrays are scaled."""

    layout: Layout
    spans: Sequence[Span]
    payloads: Sequence[Sequence[Payload]]
    factors: Matrix

    def __len__(self) -> int:
        return len(self.payloads)

    @property
    def folding(self) -> Folding:
        """The updates' folding. They are decoded only to its coordinates, so strata are those of its folded shapes."""
        return folding_of(self.layout, self.spans, self.payloads[0])

    @property
    def _dtype(self) -> np.dtype[np.floating]:
        return np.dtype(f"f{self.layout.working_dtype.itemsize}")

    def take(self, rows: npt.NDArray[np.intp]) -> PackedUpdates:
        """Return the updates at these rows."""
        return replace(self, payloads=[self.payloads[row] for row in rows.tolist()], factors=self.factors[rows])

    def batches(self, width: int = MAX_BLOCK) -> list[PackedUpdates]:
        """Split the updates, in order, into parts that fit the cache if ``width`` entries of each are decoded."""
        size = max(1, _ENTRIES // width)
        return [self.take(rows) for rows in np.array_split(np.arange(len(self)), math.ceil(len(self) / size))]

    def decoded(self, strata: Sequence[Stratum]) -> Iterator[Floats]:
        """Yield the updates' values in each range of each stratum, shape (m, n)."""
        for windows, array, ranges in self._by_stratum(strata):
            yield from windows.at(array, ranges)

    def multipliers(self, strata: Sequence[Stratum]) -> Iterator[Callable[[Witnesses], Products]]:
        """Yield a function for each range of each stratum, which multiplies updates of `Arraywise` with witnesses there."""
        for windows, array, ranges in self._by_stratum(strata):
            yield from cast("Windows", windows).multipliers(array, ranges)

    def _by_stratum(self, strata: Sequence[Stratum]) -> Iterator[tuple[Windows | DecodedWindows, int, Sequence[slice]]]:
        """Yield the decoder of each stratum's span, the index of its array within that span, and its ranges."""
        whole = self.spans[0].name is None
        for index, span in enumerate(self.spans):
            arrays = slice(0, len(self.layout.shapes)) if whole else slice(index, index + 1)
            if not any(arrays.start <= stratum.array < arrays.stop for stratum in strata):
                continue
            packed = PackedArrays(span.compressor, [payloads[index] for payloads in self.payloads], self.layout.shapes[arrays])
            windows = packed.windows(self.factors[:, arrays], self._dtype, strict=True)
            for stratum in strata:
                if arrays.start <= stratum.array < arrays.stop:
                    yield windows, stratum.array - arrays.start, stratum.ranges

    def sources(self, places: Mapping[int, Integers]) -> list[tuple[Stratum, Integers, Floats]]:
        """For each array of `decoded_at`, return the ranges to decode, the places' columns in them all, and their factors."""
        folding = self.folding
        sources = []
        for array, in_array in places.items():
            folded, factors = folding.sources(array, in_array)
            stratum, columns = _located(folding.folded_shapes, array, folded)
            sources.append((stratum, columns, factors))
        return sources

    def decoded_at(self, places: Mapping[int, Integers]) -> Floats:
        """Return the updates' unfolded values at ascending ``places`` of some arrays, by ascending index; shape (m, n)."""
        sources = self.sources(places)
        reader = self.decoded([stratum for stratum, _, _ in sources])
        folded, parts = self.folding.arrays, []
        for stratum, columns, factors in sources:
            edges = [*accumulate((part.stop - part.start for part in stratum.ranges), initial=0)]
            values = np.empty((len(self), edges[-1]), self._dtype)
            for start, stop in pairwise(edges):
                values[:, start:stop] = next(reader)
            if stratum.array in folded or len(columns) < edges[-1]:
                values = values.take(columns, axis=1)
                values *= factors
            parts.append(values)
        return np.concatenate(parts, axis=1)

    def decoded_rows(self, rows: Mapping[int, range]) -> Iterator[Floats]:
        """Yield the updates' values in consecutive ``rows`` of some arrays, by ascending index, shape (m, rows, columns)."""
        shapes = self.layout.shapes
        widths = {array: math.prod(shapes[array][1:]) for array in rows}
        strata = [_covering(shapes, array, rows[array].start * n, rows[array].stop * n) for array, n in widths.items()]
        reader = self.decoded(strata)
        for array, ranges, _ in strata:
            values = np.concatenate([next(reader) for _ in ranges], axis=1)
            start = rows[array].start * widths[array] - ranges[0].start
            stop = start + len(rows[array]) * widths[array]
            yield values[:, start:stop].reshape(len(self), -1, widths[array])

    def decoded_columns(self, columns: Mapping[int, range]) -> Iterator[Floats]:
        """Like `decoded_rows`, for the transposed arrays: ``columns`` index the last axis. It decodes each array whole."""
        shapes = self.layout.shapes
        whole = self.decoded_rows({array: range(shapes[array][0]) for array in columns})
        for array, values in zip(columns, whole, strict=True):
            yield values.reshape(len(self), -1, shapes[array][-1]).swapaxes(1, 2).take(columns[array], axis=1)


def folding_of(layout: Layout, spans: Sequence[Span], payloads: Sequence[Payload]) -> Folding:
    """Return the folding of one update. It changes nothing unless the round is below one bit."""
    if len(payloads) != 1:  # only a whole model is folded
        return Folding(layout.shapes, 0, Subspace())
    return PackedArrays(spans[0].compressor, payloads, layout.shapes).folding


def _covering(shapes: Shapes, array: int, start: int, stop: int) -> Stratum:
    """Return the whole blocks, and the tail if need be, that hold an array's entries from ``start`` to ``stop``."""
    blocks = blocks_of(shapes)
    first_block = start - start % MAX_BLOCK
    end_block = stop + -stop % MAX_BLOCK
    ranges = []
    offset = 0
    for piece in blocks.pieces_of[array]:
        if offset < stop and start < offset + piece.size:
            ranges.append(slice(max(offset, first_block), min(offset + piece.size, end_block)))
        offset += piece.size
    if offset < stop:
        ranges.append(slice(offset, math.prod(shapes[array])))
    return Stratum(array, ranges)


def _located(shapes: Shapes, array: int, places: Integers) -> tuple[Stratum, Integers]:
    """Return the blocks, and the tail if need be, that hold some places of an array; and where these are in them all."""
    body = int(blocks_of(shapes).bodies.lengths[array])
    edges = np.unique([*range(0, body, MAX_BLOCK), body, math.prod(shapes[array])])
    blocks = edges.searchsorted(places, side="right") - 1
    is_read = np.bincount(blocks, minlength=len(edges) - 1) > 0
    skipped = np.cumsum(np.diff(edges) * ~is_read)
    ranges = map(slice, edges[:-1][is_read].tolist(), edges[1:][is_read].tolist())
    return Stratum(array, [*ranges]), places - skipped[blocks]


def draw_blocks(shapes: Shapes, moving: npt.NDArray[np.bool_], size: int, rng: np.random.Generator, m: int) -> list[Stratum]:
    """Draw about ``size`` coordinates of the ``moving`` arrays, or take all if there are no more, to be read from m updates.

    Every such array gives at least one block, and its entries outside the blocks.
    """
    blocks = blocks_of(shapes)
    share = size / blocks.bodies.lengths[moving].sum().clip(min=1)
    width = MAX_BLOCK
    if share >= 1:
        width *= max(1, _ENTRIES // (m * MAX_BLOCK))
    strata = []
    for array in np.flatnonzero(moving).tolist():
        body = int(blocks.bodies.lengths[array])
        starts: list[int] = []
        for piece in blocks.pieces_of[array]:
            first = piece.coordinates.start - int(blocks.edges[array])
            starts += range(first, first + piece.size, width)
        if starts:
            drawn = np.sort(rng.permutation(len(starts))[: math.ceil(share * len(starts))])
            edges = [*starts, body]
            strata.append(Stratum(array, [slice(edges[i], edges[i + 1]) for i in drawn], len(starts) / len(drawn)))
        if blocks.tails.lengths[array]:
            strata.append(Stratum(array, [slice(body, math.prod(shapes[array]))]))
    return strata


def cosines_with_witnesses(
    rounds: Sequence[PackedUpdates], witnesses: npt.NDArray[np.intp], strata: Sequence[Stratum]
) -> list[Matrix]:
    """Return the cosines of each round's updates, shape (m, w), with the first round's updates at the rows ``witnesses``."""
    if max(map(len, rounds)) <= _BATCH:
        return _cosines(rounds, witnesses, strata)
    if all(isinstance(span.compressor, Arraywise) for updates in rounds for span in updates.spans):
        return _packed_cosines(rounds, witnesses, strata)
    batches = [batch for updates in rounds for batch in updates.batches()]
    _, *by_batch = _cosines([rounds[0].take(witnesses), *batches], np.arange(len(witnesses)), strata)
    ends = np.cumsum([len(updates) for updates in rounds])
    return np.split(np.concatenate(by_batch), ends[:-1])


@np.errstate(all="ignore")  # an update that overflows as it is decoded gets cosines of zero
def _cosines(rounds: Sequence[PackedUpdates], witnesses: npt.NDArray[np.intp], strata: Sequence[Stratum]) -> list[Matrix]:
    readers = [updates.decoded(strata) for updates in rounds]
    products = [np.zeros((len(updates), len(witnesses))) for updates in rounds]
    squares = [np.zeros(len(updates)) for updates in rounds]
    overlaps = _overlaps(rounds)
    for array, _, weight in (stratum for stratum in strata for _ in stratum.ranges):
        for index, reader in enumerate(readers):
            values = next(reader)  # (m, n)
            if index == 0:
                witness_values = values[witnesses].T  # (n, w)
            products[index] += weight / overlaps[index][array] * (values @ witness_values)
            squares[index] += weight * np.einsum("ij,ij->i", values, values)
            del values  # so that only one round's values are in memory
    return _normalised(products, squares, witnesses)


@np.errstate(all="ignore")  # as above
def _packed_cosines(
    rounds: Sequence[PackedUpdates], witnesses: npt.NDArray[np.intp], strata: Sequence[Stratum]
) -> list[Matrix]:
    """Like `_cosines`, for many updates of `Arraywise`. Only the witnesses are decoded, and rounded to 16 bits."""
    by_range = [stratum for stratum in strata for _ in stratum.ranges]
    overlaps = _overlaps(rounds)
    witness_values = rounds[0].take(witnesses).decoded(strata)
    multipliers = [updates.multipliers(strata) for updates in rounds]
    products = [np.zeros((len(updates), len(witnesses))) for updates in rounds]
    squares = [np.zeros(len(updates)) for updates in rounds]
    for (array, _, weight), in_range in zip(by_range, map(Witnesses, witness_values), strict=True):
        for index, of_round in enumerate(multipliers):
            multiply = next(of_round)
            dots, range_squares = multiply(in_range)
            products[index] += weight / overlaps[index][array] * dots
            squares[index] += weight * range_squares
    return _normalised(products, squares, witnesses)


def _overlaps(rounds: Sequence[PackedUpdates]) -> list[list[float]]:
    return [rounds[0].folding.overlaps(updates.folding).tolist() for updates in rounds]


def _normalised(products: Sequence[Matrix], squares: Sequence[Matrix], witnesses: npt.NDArray[np.intp]) -> list[Matrix]:
    """Return the cosines for each round's products with the witnesses, given the updates' squared norms."""
    norm_products = [np.sqrt(np.outer(of_round, squares[0][witnesses])) for of_round in squares]
    return [np.nan_to_num(cosines).clip(-1, 1) for cosines in map(np.divide, products, norm_products)]
