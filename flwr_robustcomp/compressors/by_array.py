"""Per-array norms, weighted sums and coordinate-clipped sums of compressed updates, for any compressor.

A sum is a list of `ArraySum`s, one for each array of the model.

Norms and sums decode one payload at a time, and none of `Arraywise`. Clipping decodes all, slice by slice.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import accumulate, compress, pairwise
from statistics import median
from typing import cast

import numpy as np
from torch import Tensor

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise import Arraywise, queries
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.folding import Folding, Shapes, Subspace
from flwr_robustcomp.compressors.arraywise.windows import DecodedWindows, Windows
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats, Integers, Mask
from flwr_robustcomp.compressors.coding.values import BAND, Values, as_numpy, as_tensor, narrowed, widened
from flwr_robustcomp.compressors.columns import Reader, decoded_rows, fits_a_block, read_rounded
from flwr_robustcomp.compressors.identity import Identity
from flwr_robustcomp.compressors.payload import Payload, dtype_name, working_name
from flwr_robustcomp.ops.clipping import ClippedSum
from flwr_robustcomp.ops.norms import array_norm

DOUBLINGS = 3

FLOOR = 1 / 3
"""Minimum half-width of the range to which a coordinate is clipped, as a fraction of its array's typical entry magnitude.

It is about the rounding error of 2-bit quantisation.
"""

_SAMPLED_FROM = 2.0
"""Smallest `Clipping.margin` (range-widening factor) at which a sample of coordinates first tests if clipping cuts too much.

That saves time. Smaller margins, as for IID data, skip it, since they seldom have to grow.
"""


def array_norms(compressor: Compressor, payload: Payload, shapes: Shapes) -> Doubles:
    """Return the l2 norm of each model array in a compressed update. ``shapes`` lists the arrays."""
    if isinstance(compressor, Arraywise):
        return compressor.array_norms(payload)
    if len(shapes) == 1:
        return np.array([compressor.norm(payload)])
    return np.array([*map(array_norm, _arrays(_values(compressor, payload), shapes))])


def split_sum(total: Floats, shapes: Shapes) -> list[ArraySum]:
    """Return the arrays of a sum that is held whole, without copying or rounding them."""
    whole = Folding(shapes, 0, Subspace())
    return [
        ArraySum(whole, array, dtype_name(total.dtype)).hold(entries) for array, entries in enumerate(_arrays(total, shapes))
    ]


def has_ranges(compressor: Compressor) -> bool:
    """Whether coordinate clipping works with this compressor. It clips only coordinates where most updates are non-zero.

    A sparsifier qualifies only if it keeps over half of the entries, or the same positions on all nodes. Otherwise an attacker
    can pick unclipped positions.
    """
    q = compressor.plain or compressor
    return not q.sparse or bool(getattr(q, "shared", False)) or (getattr(q, "ratio", None) or 0) > 0.5


@dataclass(frozen=True)
class Clipping:
    """Settings for clipping each coordinate to the range of the updates' values, less the ``trim`` highest and lowest.

    ``margin`` is the initial factor that widens this range (`ClippedSum`). At 1, clipping removes up to a third of an honest
    array's l1 norm, and at 2 far less. If more than ``trim`` updates lose over ``tolerance`` / margin^2 of that norm, the
    extremes are taken for honest signal, such as rare classes. The array is then clipped anew with twice the margin, up to
    `DOUBLINGS` times.

    A margin cannot widen a range of almost zero width, as in a row that most nodes change only by weight decay. So ranges have
    a minimum width (`FLOOR`). In an unquantised array, tiny entries may matter, so this minimum applies only after the first
    margin has cut too much.
    """

    trim: int
    margin: float
    tolerance: float = 0.4
    draw: int = 0  # chooses the sample on which a margin is tested first
    stage: str = "coordinate-limit"  # the name in reports
    exempt: frozenset[int] = frozenset()  # the indices of the arrays that are summed as they are

    def allows(self, shares: Doubles, margin: float) -> bool:
        """Whether clipping was mild enough: at most ``trim`` updates lost over ``tolerance`` / margin^2 of their l1 norm.

        ``shares``, shape (m,), is the fraction that each update kept with the clipping range widened by the factor ``margin``.
        """
        return bool(1 - np.sort(shares)[self.trim] <= self.tolerance / margin**2)


@dataclass(frozen=True)
class PackedArrays:
    """The payloads of m updates with the same array shapes, to be summed with per-array weights or coordinate clipping."""

    compressor: Compressor
    payloads: Sequence[Payload]
    shapes: Shapes

    @cached_property
    def folding(self) -> Folding:
        """The folding that all payloads share. `windows` decodes no further than to its coordinates."""
        if isinstance(self.compressor, Arraywise):
            return self.compressor.form(self.payloads[0]).folding
        return Folding(self.shapes, 0, Subspace())

    @cached_property
    def _edges(self) -> list[int]:
        return list(accumulate(map(math.prod, self.shapes), initial=0))

    @cached_property
    def _dtype(self) -> str:
        return dtype_name(self.payloads[0].dtype)

    def add(self, out: Tensor, weights: Doubles) -> None:
        """Add the weighted sum of the payloads to ``out``. ``weights`` has shape (m, arrays)."""
        if isinstance(self.compressor, Arraywise):
            self.compressor.accumulate(out, self.payloads, weights)
            return
        uniform = (weights == weights[:, :1]).all(axis=1)
        if uniform.any():  # these need no decoding
            self.compressor.accumulate(out, list(compress(self.payloads, uniform)), weights[uniform, 0].tolist())
        for payload, row in zip(compress(self.payloads, ~uniform), weights[~uniform].tolist(), strict=True):
            decoded = _arrays(_values(self.compressor, payload), self.shapes)
            for total, values, weight in zip(_arrays(out.numpy(), self.shapes), decoded, row, strict=True):
                total += weight * values

    @property
    def sums_by_array(self) -> bool:
        """Whether `weighted` needs no whole vector: all payloads have one `Arraywise` form, and no subclass sums otherwise."""
        q = self.compressor
        return isinstance(q, Arraywise) and type(q).accumulate is Arraywise.accumulate and q.have_one_form(self.payloads)

    def weighted(self, weights: Doubles, dtype: np.dtype[np.floating]) -> list[ArraySum]:
        """Return the weighted sum of the payloads, array by array. ``weights`` has shape (m, arrays)."""
        counted = np.flatnonzero(weights.any(axis=1)).tolist()
        if counted and self.sums_by_array:
            q = cast("Arraywise", self.compressor)
            stack = q.stack([self.payloads[i] for i in counted])
            sum_of = queries.FoldedSum(stack, weights[counted], dtype).of
            return [ArraySum(self.folding, array, self._dtype, partial(sum_of, array)) for array in range(len(self.shapes))]
        total = np.zeros(blocks_of(self.shapes).edges[-1], dtype)
        self.add(as_tensor(total), weights)
        return split_sum(total, self.shapes)

    def clipped(
        self,
        factors: Doubles,
        weights: Doubles,
        unclipped: Mask,
        clipping: Clipping,
        dtype: np.dtype[np.floating],
        bounds: Floats | None = None,
    ) -> tuple[list[ArraySum], Doubles]:
        """Scale each update's arrays by ``factors`` (m, arrays), clip each coordinate, and return the weighted sum by array.

        ``unclipped`` marks exempt updates. ``bounds``, zeros of shape (2, d), receives each coordinate's range. The
        second result has shape (2, m, arrays): the fraction of the l1 norm that is left, then the relative l2 error.
        """
        folding = self.folding
        folded_bounds = bounds
        if bounds is not None and folding.arrays:
            folded_bounds = np.zeros((2, folding.dimension), dtype)
        windows = self.windows(factors, dtype)
        edges = blocks_of(folding.folded_shapes).edges.tolist()

        def zeros(array: int) -> Floats:
            return np.zeros(edges[array + 1] - edges[array], dtype)

        def sum_into(array: int, total: Floats, ranges: Floats | None = None) -> tuple[Floats, Doubles]:
            return total, _write_array(total, edges[array], ranges, windows, weights.astype(dtype), unclipped, clipping, array)

        def again(array: int) -> Floats:
            return sum_into(array, zeros(array))[0]

        arrays = range(len(self.shapes))
        steps = len(self.payloads) * edges[-1]
        results = kernels.streamed(partial(sum_into, ranges=folded_bounds), arrays, steps, room=zeros)
        sums = [ArraySum(folding, array, self._dtype, partial(again, array)) for array in arrays]
        losses = []
        for summed, (total, lost) in zip(sums, results, strict=True):
            summed.hold(total)
            losses.append(lost)
        if bounds is not None and folded_bounds is not None and folding.arrays:  # a negative sign swaps the ends of a range
            low, high = map(folding.unfold, folded_bounds)
            np.minimum(low, high, out=bounds[0])
            np.maximum(low, high, out=bounds[1])
        return sums, np.array(losses).transpose(1, 2, 0)

    def decode(self, out: Floats, index: int, array: int, weight: float = 1.0, *, as_summed: bool = False) -> None:
        """Decode one array of the payload at ``index``, times ``weight``, into ``out``.

        ``as_summed`` leaves its quantisation noise in the rows that any of the payloads changes, as `clipped` does.
        """
        q, payload = self.compressor, self.payloads[index]
        if isinstance(q, Arraywise) and _decodes_as_arraywise(q):
            vector = q.coded(payload)
            queries.decode_array(q.form(payload), out, vector, array, self._touched if as_summed else vector.rows, weight)
        elif len(self.shapes) == 1:
            out[:] = as_numpy(q.decompress(payload)).ravel()
            out *= weight
        else:
            out[:] = self._range_readers[index](*self._edges[array : array + 2])
            out *= weight

    @cached_property
    def _range_readers(self) -> list[Reader]:
        return _readers(self.compressor, self.payloads, frugal=True)

    @cached_property
    def _touched(self) -> Mask | None:
        return queries.touched_rows([cast("Arraywise", self.compressor).coded(payload) for payload in self.payloads])

    def windows(self, factors: Doubles, dtype: np.dtype[np.floating], *, strict: bool = False) -> Windows | DecodedWindows:
        """Return a decoder of all payloads side by side, scaled by ``factors`` (m, arrays).

        With ``strict``, an entry that a compressor has rounded to zero counts as untouched.
        """
        q, payloads = self.compressor, self.payloads
        if not isinstance(q, Arraywise):
            inner = q.plain or q
            rounded = inner.randomized and inner.keeps_zeros and not inner.sparse  # zero is one of its levels
            return DecodedWindows(blocks_of(self.shapes), _readers(q, payloads), factors, dtype, rounded=rounded and not strict)
        return Windows(q.stack(payloads), factors, dtype)


def _write_array(
    total: Floats,
    start: int,
    bounds: Floats | None,
    windows: Windows | DecodedWindows,
    weights: Floats,
    unclipped: Mask,
    clipping: Clipping,
    array: int,
) -> Doubles:
    """Write the coordinate-clipped weighted sum of m updates into ``total``, for the model array at index ``array``.

    That array begins at the coordinate ``start``. The clipping range is widened while it cuts off too much. ``windows``
    decodes the updates, ``unclipped`` marks the exempt ones, and ``bounds``, if given, gets each coordinate's range.

    Returns shape (2, m): the fraction of each update's l1 norm that is left, then its relative l2 clipping error.
    """
    if array in clipping.exempt:
        clipping = replace(clipping, trim=0)
    margins = [clipping.margin * 2.0**doubling for doubling in range(DOUBLINGS + 1)]
    floor = FLOOR * median(windows.quantised[:, array].tolist())
    sample = partial(windows.sample, draw=clipping.draw)
    with np.errstate(all="ignore"):  # a strategy refuses a step that is not finite
        for margin in [*margins, widest := margins[-1]]:
            for read in (sample, windows.of) if clipping.margin >= _SAMPLED_FROM and margin < widest else (windows.of,):
                summed = ClippedSum(weights, unclipped, clipping.trim, margin, floor)
                for window in read(array):
                    out = total[window.coordinates.start - start : window.coordinates.stop - start]
                    ranges = summed.write(out, window.values, window.rare)
                    if bounds is not None:
                        bounds[:, window.coordinates] = ranges
                if not (enough := clipping.allows(summed.shares(), margin)):
                    break
            if enough:
                break
            used, floor = floor, max(floor, FLOOR * median(summed.typical().tolist()))
            if margin == widest and floor <= 2 * used:  # else the samples have missed the rows that move
                break
    return np.array([summed.shares(), summed.cuts()])


def _decodes_as_arraywise(compressor: Arraywise) -> bool:
    """Whether no subclass has changed the decoding."""
    cls = type(compressor)
    return cls.decode is Arraywise.decode and cls.decompress is Arraywise.decompress


def _values(compressor: Compressor, payload: Payload) -> Floats:
    """Return the decoded vector in working precision; a view of the payload if it is uncompressed."""
    if type(compressor) is Identity:
        return compressor.reader(payload)(0, payload.size)
    return as_numpy(compressor.decode(payload))


def _readers(compressor: Compressor, payloads: Sequence[Payload], *, frugal: bool = False) -> list[Reader]:
    """Return a range-decoding function per payload.

    Payloads that lack random access are decoded up front. So are small ones, which is faster, unless ``frugal`` is set.
    """
    at_once = not frugal and fits_a_block(payloads) and type(compressor) is not Identity
    readers = [None if at_once else compressor.reader(payload) for payload in payloads]
    whole = [payload for payload, read in zip(payloads, readers, strict=True) if read is None]
    rows = iter(decoded_rows(lambda payload: compressor.decompress(payload).reshape(-1), whole))
    return [
        partial(_sliced, next(rows)) if read is None else partial(read_rounded, read, payload.dtype)
        for read, payload in zip(readers, payloads, strict=True)
    ]


def _sliced(row: Floats, start: int, stop: int) -> Floats:
    return row[start:stop]


def _arrays(flat: Floats, shapes: Shapes) -> list[Floats]:
    return [flat[start:stop] for start, stop in pairwise(accumulate(map(math.prod, shapes), initial=0))]


# -- one array of a sum --------------------------------------------------------------------------------------------------------


class ArraySum:
    """The sum in the array at an index, held in the coordinates of a folding.

    A large one is rounded to the model's ``dtype``, as each of its updates was. ``compute`` returns the coordinates as a new
    vector, whenever they are needed and not held. A sum without it never lets go of those that it has been given to `hold`.
    """

    def __init__(self, folding: Folding, array: int, dtype: str, compute: Callable[[], Floats] | None = None) -> None:
        self._folding = folding
        self._array = array
        self._dtype = dtype
        self._compute = compute
        self._held: Values | None = None

    def hold(self, folded: Floats) -> ArraySum:
        """Keep these coordinates, which nobody may write to from now on, and return the sum."""
        self._held = narrowed(folded, self._dtype) if folded.size > BAND else folded
        return self

    @property
    def _values(self) -> Values:
        if self._held is None and self._compute is not None:
            self.hold(self._compute())
        return cast("Values", self._held)

    @property
    def size(self) -> int:
        """The number of entries."""
        return math.prod(self._folding.shapes[self._array])

    @property
    def folded(self) -> Floats:
        """The coordinates, which must not be written to. Their norm is that of the entries."""
        return widened(self._values)

    @property
    def entries(self) -> Floats:
        """The flat entries, which must not be written to."""
        return self._unfolded() if self._array in self._folding.arrays else self.folded

    def _unfolded(self, room: Floats | None = None) -> Floats:
        folded = self.folded
        entries = room if room is not None and room.dtype == folded.dtype else np.empty(self.size, folded.dtype)
        self._folding.write_unfolded_array(entries, folded, self._array)
        return entries

    def within(self, folding: Folding, array: int) -> Floats:
        """Return the coordinates that the entries have as the array at an index of any folding. Do not write to them."""
        if array in folding.arrays and folding == self._folding:
            return self.folded
        return folding.fold_array(self.entries, array)

    def at(self, places: Integers) -> Floats:
        """Return the entries at some ascending places."""
        sources, factors = self._folding.sources(self._array, places)
        return widened(self._values[sources]) * factors

    def take(self, room: Floats | None = None) -> Floats:
        """Return the entries as a vector to write to, which may be the ``room``.

        If they are not folded and can be computed again, they are no longer held.
        """
        if self._array in self._folding.arrays:
            return self._unfolded(room)
        if self._compute is None:
            return self._values.astype(working_name(self._dtype))
        entries = self.entries
        self._let_go()
        return entries

    @np.errstate(over="ignore", invalid="ignore")  # a strategy refuses a step that is not finite
    def plus(self, other: ArraySum) -> ArraySum:
        """Return the total of two sums in the coordinates of this one. It takes the place of what the ``other`` holds."""
        total = self.folded + other.within(self._folding, self._array)
        other._let_go()
        return ArraySum(self._folding, self._array, self._dtype).hold(total)

    def lasting(self) -> ArraySum:
        """Keep the coordinates for good, without the updates that they came from, and return the sum."""
        self._held = self._values
        self._compute = None
        return self

    def _let_go(self) -> None:
        if self._compute is not None:
            self._held = None
