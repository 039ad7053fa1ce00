"""The weighted sum of m vectors, after clipping each coordinate to the range in which most vectors' values lie."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.masks import Floats, Mask

__all__ = ["ClippedSum", "PackedBlocks"]

_TILE = 16
"""The C kernel sorts so many coordinates at once. It must match kernels/clipping.c."""

_GROUP = 16
"""The C kernel sorts so many vectors in registers. It must match kernels/clipping.c."""

_STATISTICS = 4
"""The sums that are kept of each vector x: ||x||_1, ||clip(x)||_1, ||x||_2^2 and ||x - clip(x)||_2^2."""


@dataclass(frozen=True, slots=True)
class PackedBlocks:
    """Consecutive full rotation blocks of m quantised vectors, n coordinates in all, which the kernel decodes as it clips.

    Attributes
    ----------
    room : numpy.ndarray, shape (m, width)
        Scratch memory. The statistics are added up as if each width of the coordinates came by itself.
    planes : numpy.ndarray, shape (m, bits)
        The addresses of the vectors' bitmaps of a piece; zeros for a vector that has none.
    scales : numpy.ndarray, shape (m, blocks)
        The factor on the levels in each block of the piece.
    touched : numpy.ndarray of bool, shape (n,)
        The other coordinates decode to zero.
    start : int
        The offset of the first block in the piece.
    first_sign, seed : int
        The piece's offset in the rotation's random signs, and their seed.
    """

    room: Floats
    planes: npt.NDArray[np.uintp]
    scales: Floats
    touched: Mask
    start: int
    first_sign: int
    seed: int

    MOST_BITS: ClassVar[int] = 3  # the kernel's sums of levels have 16 bits

    def arguments(self) -> tuple[int, ...]:
        """Return the last arguments of the kernel ``clipped_planes``."""
        pointers = map(kernels.address, (self.room, self.planes, self.scales, self.touched))
        bits = self.planes.shape[1]
        blocks = self.scales.shape[1]
        width = self.room.shape[1]
        return (*pointers, bits, blocks, self.start, self.touched.size, width, self.first_sign, self.seed)


class ClippedSum:
    """Compute a coordinate-wise clipped, weighted sum of m vectors, one window of coordinates at a time.

    It also records how much each vector was clipped. At each coordinate, let low and high be the (trim + 1)-th smallest and
    largest values. Values are clipped to [low - w, high + w] with w = (``margin`` - 1) max(|low|, |high|), extended to include
    zero so that no entry grows. Coordinates where at least half of the vectors are zero are not clipped, so rare features still
    train.

    Parameters
    ----------
    weights : numpy.ndarray, shape (m,)
        Each vector's weight, in the vectors' dtype. Vectors are added in order, so every processor gives the same bits.
    unclipped : numpy.ndarray of bool, shape (m,)
        The vectors that are not clipped.
    trim : int
        Below m / 2.
    margin : float
        At least 1.
    floor : float
        Where |low| and |high| are both below ``floor``, low and high are replaced by -``floor`` and ``floor``.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.ops.clipping import ClippedSum
    >>> total, out = ClippedSum(np.ones(3), np.zeros(3, bool), trim=1, margin=1.0), np.zeros(2)
    >>> bounds = total.write(out, np.array([[1.0, 0.0], [2.0, 0.0], [-9.0, 7.0]]), exempt=np.zeros(2, bool))
    >>> out, total.shares().tolist()
    (array([2., 7.]), [1.0, 0.5, 0.4375])
    """

    def __init__(self, weights: Floats, unclipped: Mask, trim: int, margin: float, floor: float = 0.0) -> None:
        m = weights.size
        self._weights = weights
        self._unclipped = unclipped
        self._trim = trim
        self._limits = np.array([margin - 1, floor], weights.dtype)
        self._sums = np.zeros((m, _STATISTICS))

        padded_count = 1 << (m - 1).bit_length()  # the kernel sorts the two halves of a power of two
        half = max(_GROUP, padded_count // 2)
        self._keys = np.empty((2 * half + 1, _TILE), weights.dtype)
        self._lanes = np.empty((m, _STATISTICS, _TILE), weights.dtype)
        pointers = map(kernels.address, (self._sums, self._keys, self._lanes, weights, unclipped, self._limits))
        self._kernel_arguments = (*pointers, m, half, trim)

    def shares(self) -> npt.NDArray[np.float64]:
        """Return the fraction of each vector's l1 norm that remains after clipping, shape (m,)."""
        norms, clipped_norms, _, _ = self._sums.T
        is_defined = (norms > 0) & (norms < np.inf)
        return np.asarray(np.divide(clipped_norms, norms, out=np.ones_like(norms), where=is_defined))

    def cuts(self) -> npt.NDArray[np.float64]:
        """Return each vector's relative clipping error ||x - clip(x)||_2 / ||x||_2, shape (m,)."""
        _, _, squares, error_squares = self._sums.T
        is_defined = (squares > 0) & (squares < np.inf)
        relative_squares = np.divide(error_squares, squares, out=np.zeros_like(squares), where=is_defined)
        return np.asarray(np.sqrt(relative_squares))

    def typical(self) -> npt.NDArray[np.float64]:
        """Return each vector's ||x||_2^2 / ||x||_1, shape (m,). It measures the size of the entries, and ignores zeros."""
        norms, _, squares, _ = self._sums.T
        is_defined = (norms > 0) & (squares < np.inf)
        return np.asarray(np.divide(squares, norms, out=np.zeros_like(norms), where=is_defined))

    def write(self, out: Floats, values: Floats | PackedBlocks, exempt: Mask) -> Floats:
        """Write the weighted sum of the rows of contiguous ``values`` to ``out``, after clipping outliers in each column.

        Columns marked in ``exempt`` are not clipped. The statistics on how much each row was clipped are updated. Returns each
        column's lower and upper bound, shape (2, n).
        """
        if isinstance(values, PackedBlocks):
            name = "clipped_planes"
            rows = values.arguments()
        else:
            name = "clipped_sum"
            rows = (kernels.address(values), out.size)
        kernel = kernels.kernel(f"{name}_f{8 * out.itemsize}")
        if kernel is None:
            return self._write_with_numpy(out, np.asarray(values), exempt)
        bounds = np.empty((2, out.size), out.dtype)
        kernel(*map(kernels.address, (out, exempt, bounds)), *self._kernel_arguments, *rows)
        return bounds

    def _write_with_numpy(self, out: Floats, values: Floats, exempt: Mask) -> Floats:
        bounds = self._bounds(values, exempt)
        clipped = np.where(self._unclipped[:, None], values, np.clip(values, *bounds))
        out.fill(0)
        for weight, row in zip(self._weights, clipped, strict=True):
            out += weight * row
        self._add_statistics(values, clipped)
        return bounds

    def _bounds(self, values: Floats, exempt: Mask) -> Floats:
        m = len(values)
        widening, floor = self._limits
        ascending = np.sort(values, axis=0)
        low = ascending[self._trim]
        high = ascending[m - 1 - self._trim]
        magnitude = np.maximum(high, -low)
        allowance = widening * magnitude

        widened_floor = floor + widening * floor
        least_radius = np.where(magnitude < floor, widened_floor, 0).astype(values.dtype)
        mostly_zero = 2 * np.count_nonzero(values, axis=0) <= m
        least_radius[exempt | mostly_zero] = np.inf
        lower = -np.fmax(allowance - low, least_radius)
        upper = np.fmax(high + allowance, least_radius)
        return np.array([lower, upper])

    def _add_statistics(self, values: Floats, clipped: Floats) -> None:
        """Add up each vector's `_STATISTICS` in the kernel's order: tile by tile within each lane, then lane by lane."""
        m, n = values.shape
        tiles = math.ceil(n / _TILE)
        terms = np.zeros((m, _STATISTICS, tiles * _TILE), values.dtype)
        terms[:, 0, :n] = abs(values)
        terms[:, 1, :n] = abs(clipped)
        terms[:, 2, :n] = values**2
        terms[:, 3, :n] = (values - clipped) ** 2
        running_sums = np.cumsum(terms.reshape(m, _STATISTICS, tiles, _TILE), axis=2)
        for lane in range(_TILE):
            self._sums += running_sums[:, :, -1, lane]
