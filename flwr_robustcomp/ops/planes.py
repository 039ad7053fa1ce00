"""Encoding and decoding of rotated blocks as bit planes.

The quantiser is uniform, and its 2^b levels are sums of signs: q = s_0 + 2 s_1 + ... + 2^(b-1) s_(b-1). Each s_k is stored as
a bitmap, a *plane*. So the operations on packed signs also give sums and inner products of several bits. At two bits, uniform
levels have 1 % more error than Lloyd-Max levels.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, runs_of_blocks, unrotate
from flwr_robustcomp.ops.namespace import (
    Array,
    Doubles,
    Floats,
    Integers,
    astype,
    count_bits,
    namespace,
    pack_bits,
    to_device,
    to_host,
    unpack_bits,
)
from flwr_robustcomp.ops.norms import magnitudes, squares

STEPS = {1: 1.5958, 2: 0.9957, 3: 0.5860, 4: 0.3352}
"""Uniform quantiser step that minimises the squared error of a standard normal variable, by bit width (Max 1960)."""


_MAX_GAIN = 1.75
"""A quantised block's scale is at most this many times the scale that minimises its error.

At one bit, not shrinking the update takes a factor of pi/2. With a factor of 2, the compressor would not be a contraction.
"""


_NEGLIGIBLE = 1e-35
"""A block is sent as zero if its root mean square is below this, since normalising it could overflow float32."""


GAIN = 64.0
"""The root of `MAX_BLOCK`. A full block's levels, rotated back, are integers over this."""

_ENTRIES = 1 << 18
"""About so many entries are decoded at a time."""


def encode(y: Array, sizes: Sequence[int], bits: int, *, least_error: bool) -> tuple[Array, Doubles]:
    """Quantise rotated blocks to levels q, overwriting y. Return q as planes, shape (bits, d / 8), and each norm ||c q||.

    y holds blocks of these ``sizes`` end to end, which are multiples of 64. They are independent, so they may be those of many
    nodes. The default scale c = ||y||^2 / <y, q> gives <c q, y> = ||y||^2, so the update is not shrunk (Vargaftik et al. 2022).
    With ``least_error``, c = <y, q> / ||q||^2.
    """
    xp = namespace(y)
    lengths = np.array(sizes, np.int64)
    planes = xp.empty((bits, len(y) // 8), dtype=xp.uint8, device=y.device)
    runs = [(first, part, y[part].reshape(count, -1)) for first, part, count in runs_of_blocks(sizes, most=len(sizes))]
    energies = np.concatenate([squares(rows) for _, _, rows in runs])
    spread = np.sqrt(energies / lengths)
    factors = (1 / (STEPS[bits] * np.maximum(spread, _NEGLIGIBLE))).astype(f"f{y.itemsize}")
    for first, part, rows in runs:
        _round_to_planes(rows, factors[first : first + len(rows)], planes[:, part.start // 8 : part.stop // 8])
    products = 2 * np.concatenate([magnitudes(rows) for _, _, rows in runs]) * (spread > _NEGLIGIBLE)
    if np.count_nonzero(products) < products.size:
        planes[:, to_device(np.repeat(products == 0, lengths // 8), y)] = 0
    projections = products / level_norms(planes, lengths)
    if least_error:
        return planes, projections
    return planes, np.minimum(energies / np.where(products > 0, projections, 1.0), _MAX_GAIN * projections)


@accelerator.round_to_planes
def _round_to_planes(rows: Array, factors: Floats, planes: Array) -> None:
    """Round each block in ``rows``, times its factor, to odd integer levels q, and store q in ``planes``.

    ``rows`` is multiplied by q / 2 in place, from which the caller gets each block's inner product with its levels.
    """
    xp = namespace(rows)
    half = 2 ** (len(planes) - 1)
    cells = xp.clip(xp.floor(rows * to_device(factors, rows)[:, None]), -half, half - 1)
    codes = astype(cells, xp.int8).reshape(-1) + half
    for k in range(len(planes)):
        planes[k] = pack_bits(codes & (1 << k))
    rows *= cells + 0.5


@accelerator.level_norms
def level_norms(planes: Array, sizes: Integers) -> Doubles:
    """Return the l2 norm of each block's integer levels, for contiguous ``planes`` of blocks of these ``sizes``."""
    first_words = (np.cumsum(sizes) - sizes) // 64
    total = sizes * (2 ** len(planes) - 1) ** 2
    for j, k in itertools.combinations(range(len(planes)), 2):
        distances = np.add.reduceat(to_host(count_bits(planes[j] ^ planes[k])), first_words, dtype=np.uint16)
        total -= distances.astype(np.int64) << (j + k + 2)
    return np.asarray(np.sqrt(total))


def worst_error(bits: int) -> float:
    """Return an upper bound on any vector's relative squared quantisation error, in expectation over the rotation.

    Let e be the error at the best block scale. At up to G = `_MAX_GAIN` times that scale, the error is at most G e. For one bit
    E[e] <= 1/2, as for `Drive`. Otherwise let z be a rotated entry of variance 1, q its level, D the step and L the top level.
    Then (z - q)^2 <= D^2 / 4 + z^4 / (16 L^2), and a Rademacher sum has E[z^4] <= 3.
    """
    step = STEPS[bits]
    top = step * (2**bits - 1) / 2
    return float(_MAX_GAIN * min(0.5, step**2 / 4 + 3 / (16 * top**2)))


@dataclass(eq=False, slots=True)
class PackedBlocks:
    """The same consecutive blocks of m vectors, as `encode` has packed them. Only the last few may be short.

    Attributes
    ----------
    planes : Bitmaps or None
        The planes of k of the vectors, by vector and then by bit; None if k is 0.
    rows : numpy.ndarray, shape (k,)
        The ascending indices of these vectors. The others are zero.
    scales : numpy.ndarray, shape (m, blocks)
        The factor on each block's levels, in the dtype to decode to.
    bits : int
        The number of planes of a vector.
    seed, round_, first : int
        Those of the blocks' rotation (`hadamard.rotate`).
    notes : dict
        The accelerator's cache.
    """

    planes: Bitmaps | None
    rows: Integers
    scales: Floats
    bits: int
    seed: int
    round_: int
    first: int
    notes: dict[str, Any] = field(default_factory=dict, init=False)

    def batch(self, start: int, stop: int) -> PackedBlocks:
        """Return the vectors from index ``start`` to ``stop``."""
        if start == 0 and stop >= len(self.scales):
            return self
        first, last = self.rows.searchsorted([start, stop]).tolist()
        planes = None
        if self.planes is not None and first < last:
            planes = self.planes.take(slice(first * self.bits, last * self.bits))
        return replace(self, planes=planes, rows=self.rows[first:last] - start, scales=self.scales[start:stop])


@accelerator.decode
def decode(out: Array, packed: PackedBlocks, start: int) -> None:
    """Decode n coordinates of all vectors into contiguous ``out``, shape (m, n), from the full block at ``start`` on.

    The levels are rotated back first and scaled last, so the sums are exact, and every device gives the same bits.
    """
    out[...] = 0
    if packed.planes is None:
        return
    bits = packed.bits
    n = out.shape[1]
    step = max(1, _ENTRIES // n)
    for first in range(0, len(packed.rows), step):
        rows = packed.rows[first : first + step]
        stacked = packed.planes.take(slice(first * bits, (first + step) * bits)).stacked(start // 8, (start + n) // 8)
        planes = unpack_bits(stacked).reshape(len(rows), bits, n)
        levels = astype(sum(planes[:, k] << k + 1 for k in range(bits)), out.dtype)
        levels -= 2**bits - 1
        scales = packed.scales[rows, start // MAX_BLOCK :]
        unrotate(levels, packed.seed, packed.round_, first=packed.first + start, factors=scales, out=levels)
        out[to_device(rows, out)] = levels


@accelerator.integer_products
def integer_products(integers: Array, packed: PackedBlocks, start: int) -> tuple[Doubles, Doubles]:
    """Multiply the levels of the full block at ``start``, rotated back and times `GAIN`, with w dense vectors, exactly.

    ``integers`` has the shape (w, 4096) with an even w, and its rows have norms below 2^15. Return the products with them,
    shape (m, w), and those of the levels with themselves, shape (m,).
    """
    xp = namespace(integers)
    m = len(packed.scales)
    dense = astype(integers, xp.float64).T
    unscaled = replace(packed, scales=np.full(packed.scales.shape, GAIN))
    dots = np.empty((m, len(integers)))
    level_squares = np.empty(m)
    step = _ENTRIES // MAX_BLOCK
    for first in range(0, m, step):
        batch = unscaled.batch(first, first + step)
        levels = xp.empty((len(batch.scales), MAX_BLOCK), dtype=xp.float64, device=integers.device)
        decode(levels, batch, start)
        dots[first : first + step] = to_host(levels @ dense)
        level_squares[first : first + step] = to_host((levels * levels).sum(1))
    return dots, level_squares
