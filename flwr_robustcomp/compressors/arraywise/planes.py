"""A uniform quantiser of b bits whose levels are sums of signs: q = s_0 + 2 s_1 + ... + 2^(b-1) s_(b-1).

Each s_k is stored as a bitmap, a *plane*. So the kernels for packed signs also give sums and inner products of several bits.
At two bits, uniform levels have 1 % more error than Lloyd-Max levels. All arithmetic gives the same bits on every processor.
"""

from __future__ import annotations

import itertools

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise.blocks import WORD
from flwr_robustcomp.compressors.coding.masks import Floats, Integers
from flwr_robustcomp.compressors.ops.hadamard import block_sizes, runs_of_blocks
from flwr_robustcomp.compressors.ops.norms import magnitudes, squares

__all__ = ["STEPS", "Doubles", "Planes", "level_norms", "quantise", "worst_error"]

Planes = npt.NDArray[np.uint64]
"""The bit planes of a vector quantised to b bits, one packed bitmap per bit: shape (b, coordinates / 64)."""

Doubles = npt.NDArray[np.float64]

STEPS = {1: 1.5958, 2: 0.9957, 3: 0.5860, 4: 0.3352}
"""Uniform quantiser step that minimises the squared error of a standard normal variable, by bit width (Max 1960)."""

_MAX_GAIN = 1.75
"""A quantised block's scale is at most this many times the scale that minimises its error.

At one bit, not shrinking the update takes a factor of pi/2. With a factor of 2, the compressor would not be a contraction.
"""

_NEGLIGIBLE = 1e-35
"""A block is sent as zero if its root mean square is below this, since normalising it could overflow float32."""


def quantise(y: Floats, bits: int, *, least_error: bool) -> tuple[Planes, Doubles]:
    """Quantise a rotated vector y to levels q, overwriting y. Return q as one bitmap per bit, and each block's norm ||c q||.

    The default scale c = ||y||^2 / <y, q> gives <c q, y> = ||y||^2, so the update is not shrunk (Vargaftik et al. 2022). With
    ``least_error``, c = <y, q> / ||q||^2.
    """
    sizes, planes = block_sizes(y.size), np.empty((bits, y.size // WORD), np.uint64)
    energies, products = np.empty((2, len(sizes)))
    for first, part, count in runs_of_blocks(sizes, most=len(sizes)):
        blocks, rows = slice(first, first + count), y[part].reshape(count, -1)
        energies[blocks] = squares(rows)
        spread = np.sqrt(energies[blocks] / rows.shape[1])
        factors = (1 / (STEPS[bits] * np.maximum(spread, _NEGLIGIBLE))).astype(y.dtype)
        _round(planes[:, part.start // WORD : part.stop // WORD], rows, factors)
        products[blocks] = 2 * magnitudes(rows) * (spread > _NEGLIGIBLE)
    if not products.all():
        planes[:, np.repeat(products == 0, np.array(sizes) // WORD)] = 0
    projections = products / level_norms(planes, np.array(sizes, np.int64))
    if least_error:
        return planes, projections
    return planes, np.minimum(energies / np.where(products > 0, projections, 1.0), _MAX_GAIN * projections)


def _round(planes: Planes, rows: Floats, factors: Floats) -> None:
    """Round each block in ``rows``, times its factor, to odd integer levels q, and store q in ``planes``, a bitmap per bit.

    ``rows`` is multiplied by q / 2 in place, from which the caller gets each block's inner product with its levels.
    """
    if (kernel := kernels.kernel(f"round_to_planes_f{8 * rows.itemsize}")) is not None:
        kernel(*map(kernels.address, (planes[0], rows, factors)), *rows.shape, len(planes), planes.strides[0] // 8)
        return
    half = 2 ** (len(planes) - 1)
    cells = np.clip(np.floor(rows * factors[:, None]), -half, half - 1)
    codes = cells.astype(np.int8) + half
    for k, plane in enumerate(planes):
        plane[:] = np.packbits(codes & (1 << k), bitorder="little").view(np.uint64)
    rows *= cells + 0.5


def level_norms(planes: Planes, sizes: Integers) -> Doubles:
    """Return the l2 norm of each block's integer levels. ``planes`` holds one bitmap per bit, ``sizes`` the block sizes."""
    kernel = kernels.kernel("level_squares")
    if kernel is not None:
        sums = np.empty(sizes.size)
        kernel(kernels.address(sums), kernels.address(planes), *planes.shape, kernels.address(sizes), sizes.size)
        return np.sqrt(sums)
    starts = (np.cumsum(sizes) - sizes) // WORD
    total = sizes * (2 ** len(planes) - 1) ** 2
    for j, k in itertools.combinations(range(len(planes)), 2):
        distances = np.add.reduceat(np.bitwise_count(planes[j] ^ planes[k]), starts, dtype=np.uint16)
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
