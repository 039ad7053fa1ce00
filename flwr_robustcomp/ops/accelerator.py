"""The only place that chooses between a C kernel and portable code, and the only one that handles addresses.

Each public name here decorates the portable function whose arguments it takes. The kernel runs if the library is in use, the
first argument is NumPy's, and the function here does not return ``NotImplemented``. Both give the same bits.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.kernels.library import NUMPY, Kernel, address, in_parts, in_use, kernel
from flwr_robustcomp.ops.namespace import Doubles, Floats, Integers, Mask, is_numpy
from flwr_robustcomp.randomness import signs_seed

if TYPE_CHECKING:
    from flwr_robustcomp.ops.bitmaps import Bitmaps
    from flwr_robustcomp.ops.clipping import ClippedSum, PackedWindow
    from flwr_robustcomp.ops.folding import StripSigns, Way
    from flwr_robustcomp.ops.planes import PackedBlocks
    from flwr_robustcomp.ops.signs import Pieces

Operation = TypeVar("Operation", bound=Callable[..., Any])
Bytes = npt.NDArray[np.uint8]
Levels = npt.NDArray[np.int16]

# These numbers are those of the C sources.
_BLOCK = 4096  # the coordinates of a full block
_MOST_BITS = 3  # the planes whose rotated sums fit 16 bits
_SORTED_TILE = 16  # the coordinates that are clipped at once
_SORTED_GROUP = 16  # the vectors that are sorted in registers
_GRAM_TILE = 3  # the rows and columns of a tile of the Gram matrix
_GRAM_ROOM = 4 * _BLOCK // 64  # its scratch words for each vector
_SEGMENT = 1 << 14  # the levels of a segment of rANS


def _accelerates(native: Callable[..., Any]) -> Callable[[Operation], Operation]:
    """Turn a function that calls a kernel into a decorator of the portable function with the same arguments."""

    def decorate(portable: Operation) -> Operation:
        @functools.wraps(portable)
        def operation(first: Any, *others: Any) -> Any:
            if in_use() != NUMPY and is_numpy(first):
                result = native(first, *others)
                if result is not NotImplemented:
                    return result
            return portable(first, *others)

        return cast("Operation", operation)

    return decorate


def _kernel_for(name: str, x: Floats) -> Kernel:
    return kernel(f"{name}_f{8 * x.itemsize}")


def _pointers(bitmaps: Bitmaps) -> npt.NDArray[np.uintp]:
    """Return the address of each bitmap. The table lives as long as they do."""
    pointers: npt.NDArray[np.uintp] | None = bitmaps.notes.get("pointers")
    if pointers is None:
        if bitmaps.members:
            pointers = np.concatenate([*map(_pointers, bitmaps.members)])
        elif bitmaps.source is None:
            pointers = np.array([*map(address, bitmaps.buffers)], np.uintp)
        else:
            pointers = _pointers(bitmaps.source)[bitmaps.owners] + bitmaps.offsets.view(np.uintp)
        bitmaps.notes["pointers"] = pointers
    return pointers


# -- rotation and folding ------------------------------------------------------------------------------------------------------


@_accelerates
def rotate(x: Floats, out: Floats, seed: int, round_: int, first: int) -> None:
    """Accelerate `hadamard.rotate`."""
    for index in _vectors(x):
        _by_blocks(_kernel_for("rotate", x), signs_seed(seed, round_), first, (out[index], _BLOCK), (x[index], _BLOCK))


@_accelerates
def unrotate(y: Floats, out: Floats, factors: Floats | None, seed: int, round_: int, first: int) -> None:
    """Accelerate `hadamard.unrotate`."""
    for index in _vectors(y):
        arrays = (out[index], _BLOCK), (y[index], _BLOCK), (None if factors is None else factors[index], 1)
        _by_blocks(_kernel_for("unrotate", y), signs_seed(seed, round_), first, *arrays)


def _vectors(x: Floats, dimensions: int = 1) -> Sequence[tuple[int, ...]]:
    """Return the index of each node in an array whose last ``dimensions`` are those of one node."""
    return [()] if x.ndim == dimensions else [*np.ndindex(x.shape[:-dimensions])]


def _by_blocks(call: Kernel, seed: int, first: int, *arrays: tuple[Floats | None, int]) -> None:
    """Call a kernel of rotation.c, in threads if that pays. Each array, or None, comes with its entries for a full block."""
    d = cast("Floats", arrays[0][0]).size
    places = [(0, 0) if array is None else (address(array), n * array.itemsize) for array, n in arrays]

    def work(start: int, stop: int) -> None:
        block = start // _BLOCK
        call(*(place + block * step for place, step in places), stop - start, first + start, seed)

    in_parts(work, d, steps=4 * d, unit=_BLOCK)


@_accelerates
def add_strips(matrix: Floats, folded: Floats, signs: StripSigns, way: Way) -> None:
    """Accelerate `folding.add_strips`."""
    seed = signs_seed(signs.seed, signs.draw)
    draws = np.array([(seed, flips) for flips in signs.flips], np.uint64)
    sides = (*matrix.shape[-2:], folded.shape[-1])
    for index in _vectors(matrix, dimensions=2):
        _kernel_for("add_folded", matrix)(*map(address, (matrix[index], folded[index], draws)), len(draws), *sides, way)


# -- planes --------------------------------------------------------------------------------------------------------------------


@_accelerates
def round_to_planes(rows: Floats, factors: Floats, planes: Bytes) -> None:
    """Accelerate the rounding of `planes.encode`."""
    pointers = map(address, (planes[0], rows, factors))
    _kernel_for("round_to_planes", rows)(*pointers, *rows.shape, len(planes), planes.strides[0] // 8)


@_accelerates
def level_norms(planes: Bytes, sizes: Integers) -> Doubles:
    """Accelerate `planes.level_norms`."""
    sums = np.empty(sizes.size)
    kernel("level_squares")(address(sums), address(planes), len(planes), planes.shape[1] // 8, address(sizes), sizes.size)
    return np.sqrt(sums)


def _table(packed: PackedBlocks) -> int:
    """Return the address of a table of each vector's planes, shape (m, bits), which has zeros for a vector without any."""
    m = len(packed.scales)
    if packed.planes is not None and len(packed.rows) == m:
        return address(_pointers(packed.planes))
    if "table" not in packed.notes:
        packed.notes["table"] = table = np.zeros((m, packed.bits), np.uintp)
        if packed.planes is not None:
            table[packed.rows] = _pointers(packed.planes).reshape(-1, packed.bits)
    return address(packed.notes["table"])


@_accelerates
def decode(out: Floats, packed: PackedBlocks, start: int) -> None:
    """Accelerate `planes.decode`."""
    m, n = out.shape
    if len(packed.rows) < m:
        is_zero = np.ones(m, np.bool_)
        is_zero[packed.rows] = False
        out[is_zero] = 0
    pointers = address(out), _table(packed), address(packed.scales)
    seed = signs_seed(packed.seed, packed.round_)
    _kernel_for("unpack_planes", out)(*pointers, m, packed.bits, packed.scales.shape[1], start, n, packed.first, seed)


@_accelerates
def integer_products(integers: Levels, packed: PackedBlocks, start: int) -> Any:
    """Accelerate `planes.integer_products`."""
    if packed.bits > _MOST_BITS:
        return NotImplemented
    m = len(packed.scales)
    dots = np.empty((m, len(integers)), np.int32)
    squares = np.empty(m, np.int32)
    pointers = address(dots), address(squares), _table(packed), address(integers)
    kernel("dot_planes")(*pointers, m, len(integers), packed.bits, start, packed.first, signs_seed(packed.seed, packed.round_))
    return dots.astype(np.float64), squares.astype(np.float64)


# -- the clipped sum -----------------------------------------------------------------------------------------------------------


def _clipping_arguments(total: ClippedSum) -> tuple[int, ...]:
    """Return the arguments that both kernels of a sum share, with scratch memory that lives as long as the sum."""
    if not total.notes:
        m = total.weights.size
        padded_count = 1 << (m - 1).bit_length()  # the kernel sorts the two halves of a power of two
        half = max(_SORTED_GROUP, padded_count // 2)
        keys = np.empty((2 * half + 1, _SORTED_TILE), total.weights.dtype)
        lanes = np.empty((*total.sums.shape, _SORTED_TILE), total.weights.dtype)
        pointers = map(address, (total.sums, keys, lanes, total.weights, total.unclipped, total.limits))
        total.notes.update(scratch=(keys, lanes), arguments=(*pointers, m, half, total.trim))
    return cast("tuple[int, ...]", total.notes["arguments"])


@_accelerates
def clip_rows(out: Floats, values: Floats, exempt: Mask, total: ClippedSum) -> Floats:
    """Accelerate `ClippedSum.write` for dense values."""
    bounds = np.empty((2, out.size), out.dtype)
    pointers = map(address, (out, exempt, bounds))
    _kernel_for("clipped_sum", out)(*pointers, *_clipping_arguments(total), address(values), out.size)
    return bounds


@_accelerates
def clip_packed(out: Floats, window: PackedWindow, exempt: Mask, total: ClippedSum) -> Any:
    """Accelerate `ClippedSum.write` for packed values, which the kernel decodes as it clips."""
    packed = window.packed
    if packed.bits > _MOST_BITS:
        return NotImplemented
    bounds = np.empty((2, out.size), out.dtype)
    pointers = map(address, (out, exempt, bounds))
    rows = address(window.room), _table(packed), address(packed.scales), address(window.touched)
    sizes = packed.bits, packed.scales.shape[1], window.start, out.size, window.room.shape[1]
    rotation = packed.first, signs_seed(packed.seed, packed.round_)
    _kernel_for("clipped_planes", out)(*pointers, *_clipping_arguments(total), *rows, *sizes, *rotation)
    return bounds


# -- signs ---------------------------------------------------------------------------------------------------------------------


@_accelerates
def add_signs(out: Floats, bitmaps: Bitmaps, weights: Floats, ends: Integers) -> Any:
    """Accelerate `signs.accumulate_block_signs`."""
    if not out.flags.c_contiguous:
        return NotImplemented
    add = _kernel_for("add_signs", out)
    target = address(out)
    arguments = address(_pointers(bitmaps)), len(bitmaps), address(weights), address(ends), ends.size
    in_parts(lambda start, stop: add(target, start, stop, *arguments), out.size, steps=out.size * len(bitmaps) // 8)
    return None


@_accelerates
def piece_dots(x: Doubles, bitmaps: Bitmaps, pieces: Pieces) -> Doubles:
    """Accelerate `signs.sign_dots`."""
    m = len(bitmaps)
    dots = np.zeros((len(pieces), m))
    dot = kernel("dot_signs")
    arguments = address(_pointers(bitmaps)), m, address(x), address(pieces.starts)
    in_parts(lambda first, last: dot(address(dots), first, last, *arguments), len(pieces), steps=m * x.size // 4, unit=1)
    return dots


@_accelerates
def integer_dots(x: Levels, bitmaps: Bitmaps, sizes: Integers) -> Doubles:
    """Accelerate `signs.rounded_dots`."""
    dots = np.empty((len(bitmaps), sizes.size), np.int32)
    kernel("dot_signs_short")(address(dots), address(_pointers(bitmaps)), len(bitmaps), address(x), address(sizes), sizes.size)
    return dots.astype(np.float64)


@_accelerates
def upper_gram(plus: Bitmaps, minus: Bitmaps | None, scales: Doubles, pieces: Pieces, wanted: int) -> Doubles:
    """Accelerate `signs.gram`."""
    m = len(plus)
    products = np.zeros((m, m))
    multiply = kernel("multiply_signs")
    bodies = address(_pointers(plus)), None if minus is None else address(_pointers(minus))
    tables = [address(array) for array in (scales, pieces.starts, pieces.blocks)]
    rows = -(-m // _GRAM_TILE)

    def work(first: int, last: int) -> None:
        room = np.empty(rows * _GRAM_TILE * _GRAM_ROOM + 8, np.int64)
        cache_line = address(room) + -address(room) % 64
        multiply(address(products), first, last, *bodies, m, *tables, len(pieces), cache_line, _GRAM_ROOM)

    tiles = sum(rows - row for row in range(-(-wanted // _GRAM_TILE)))
    in_parts(work, tiles, steps=m * m // 2 * (int(pieces.starts[-1]) // 64), unit=1)
    return products


# -- norms, runs and casts -----------------------------------------------------------------------------------------------------


@_accelerates
def row_sums(rows: Floats, power: int, wide: bool) -> Any:
    """Accelerate the sums of `norms`."""
    if not rows.flags.c_contiguous:
        return NotImplemented
    k, d = rows.shape
    sums = np.empty(k)
    parts = np.empty(d // 64 + 64)
    name = ("wide_" if wide else "") + ("magnitudes" if power == 1 else "squares")
    _kernel_for(name, rows)(address(sums), address(parts), address(rows), k, d)
    return sums


@_accelerates
def short_squares(x: Floats) -> Any:
    """Accelerate `norms.array_norm` of a short vector."""
    if x.itemsize < 4 or not x.flags.c_contiguous:
        return NotImplemented
    result = np.empty(1)
    _kernel_for("folded_squares", x)(address(result), address(x), x.size)
    return float(result[0])


@_accelerates
def largest(x: Floats) -> Any:
    """Accelerate the max norm."""
    if not x.flags.c_contiguous:
        return NotImplemented
    result = np.zeros(1, x.dtype)
    _kernel_for("largest", x)(address(result), address(x), x.size, x.size)
    return float(result[0])


@_accelerates
def copy_runs(target: Floats, to: Integers, source: Floats | None, from_: Integers, lengths: Integers) -> None:
    """Accelerate the methods of `runs.Runs`."""
    pointers = (None if array is None else address(array) for array in (target, to, source, from_, lengths))
    kernel("copy_runs")(*pointers, to.size, target.itemsize)


@_accelerates
def any_in_runs(x: Floats, starts: Integers, lengths: Integers) -> Mask:
    """Accelerate `runs.any_in_runs`."""
    touched = np.empty(lengths.size, np.bool_)
    _kernel_for("any_in_runs", x)(*map(address, (touched, x, starts, lengths)), lengths.size)
    return touched


@_accelerates
def cast_bfloat16(values: npt.NDArray[Any], dtype: np.dtype[Any]) -> Any:
    """Accelerate the casts between bfloat16 and float32. NumPy casts a short array sooner than a kernel can be called."""
    if values.size <= _BLOCK or not values.flags.c_contiguous:
        return NotImplemented
    out = np.empty(values.shape, dtype)
    call = kernel("round_to_bfloat16" if dtype.itemsize == 2 else "widen_bfloat16")
    call(address(out.view(np.uint8)), address(values.view(np.uint8)), values.size)
    return out


# -- entropy coding ------------------------------------------------------------------------------------------------------------


@_accelerates
def write_gaps(index: Integers, d: int, r: int, words: Any) -> bytes:
    """Accelerate the encoding of positions with the ``words`` of a Tunstall code."""
    index = np.ascontiguousarray(index, np.int64)
    k = index.size
    most_bits = k + (d - k >> r)
    string = np.zeros((most_bits + 7) // 8, np.uint8)
    high = np.empty(most_bits // words.shortest + 1, np.uint8)
    low = np.empty((k * r + 7) // 8, np.uint8)
    table = address(words.codes), words.longest
    size = kernel("write_gaps")(address(index), k, r, address(string), string.size, *table, address(high), address(low))
    return high[:size].tobytes() + low.tobytes()


@_accelerates
def read_gaps(data: Bytes, size: int, k: int, d: int, r: int, words: Any) -> Integers | None:
    """Accelerate the decoding of positions."""
    index = np.empty(k, np.int64)
    is_valid = kernel("read_gaps")(address(data), size, r, address(words.entries), k, d, address(index))
    return index if is_valid else None


@_accelerates
def make_words(frequencies: npt.NDArray[np.uint16], words: Any) -> None:
    """Accelerate the building of the tables of the rANS model ``words``."""
    low = np.array(words.low, np.int16)
    kernel("make_words")(address(words.memory), address(words.nodes), address(frequencies), frequencies.size, address(low))


@_accelerates
def write_segments(levels: Levels, words: Any) -> tuple[bytes, Integers]:
    """Accelerate rANS encoding."""
    levels = np.ascontiguousarray(levels, np.int16)
    sizes = np.zeros(-(-levels.size // _SEGMENT), np.int64)
    out = np.empty(2 * levels.size + 16 * sizes.size, np.uint8)
    low = np.array(words.low, np.int16)
    model = address(low), address(words.memory), address(words.nodes)
    kernel("write_words")(address(out), address(sizes), address(levels), levels.size, *model)
    return out[: int(sizes.sum())].tobytes(), sizes


@_accelerates
def read_segments(data: Bytes, ends: Integers, d: int, words: Any) -> Levels | None:
    """Accelerate rANS decoding."""
    out = np.empty(d, np.int16)
    read = kernel("read_words")
    source = [*map(address, (words.memory, data, ends))]
    are_valid: list[int] = []
    in_parts(lambda start, stop: are_valid.append(read(address(out), start, stop, *source)), d, steps=10 * d, unit=_SEGMENT)
    return out if all(are_valid) else None
