"""The weighted sum of m vectors, after clipping each coordinate to the range in which most vectors' values lie."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.masks import Floats, Mask

__all__ = ["ClippedSum", "PackedBlock"]

_TILE, _GROUP = 16, 16
"""How many coordinates, and how many vectors, the C clipping kernel handles at once; they must match kernels/clipping.c."""


class PackedBlock(NamedTuple):
    """A full rotation block of m quantised vectors, which the kernel ``clipped_planes`` decodes as it clips."""

    room: Floats
    planes: object
    factors: Floats
    bits: int
    start: int
    first_sign: int
    seed: int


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
    spared : numpy.ndarray of bool, shape (m,)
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

    def __init__(self, weights: Floats, spared: Mask, trim: int, margin: float, floor: float = 0.0) -> None:
        self._weights, self._spared, self._trim = weights, spared, trim
        m, self._limits = weights.size, np.array([margin - 1, floor], weights.dtype)
        half = max(_GROUP, 1 << (m - 1).bit_length() >> 1)
        self._sums, self._keys = np.zeros((m, 4)), np.empty((2 * half + 1, _TILE), weights.dtype)
        self._arguments = (*map(kernels.address, (self._sums, self._keys, weights, spared, self._limits)), m, half, trim)

    def shares(self) -> npt.NDArray[np.float64]:
        """Return the fraction of each vector's l1 norm that remains after clipping, shape (m,)."""
        before, after, _, _ = self._sums.T
        return np.asarray(np.divide(after, before, out=np.ones_like(before), where=(before > 0) & (before < np.inf)))

    def cuts(self) -> npt.NDArray[np.float64]:
        """Return each vector's relative clipping error ||x - clip(x)||_2 / ||x||_2, shape (m,)."""
        _, _, squares, cut = self._sums.T
        return np.asarray(np.divide(cut, squares, out=np.zeros_like(cut), where=(squares > 0) & (squares < np.inf)) ** 0.5)

    def typical(self) -> npt.NDArray[np.float64]:
        """Return each vector's ||x||_2^2 / ||x||_1, shape (m,). It measures the size of the entries, and ignores zeros."""
        before, _, squares, _ = self._sums.T
        return np.asarray(np.divide(squares, before, out=np.zeros_like(before), where=(before > 0) & (squares < np.inf)))

    def write(self, out: Floats, values: Floats | PackedBlock, exempt: Mask) -> Floats:
        """Write the weighted sum of the rows of contiguous ``values`` to ``out``, after clipping outliers in each column.

        Columns marked in ``exempt`` are not clipped. The statistics on how much each row was clipped are updated. Returns each
        column's lower and upper bound, shape (2, n).
        """
        m, n, place = self._weights.size, out.size, kernels.address
        name, rows = ("clipped_planes", values) if isinstance(values, PackedBlock) else ("clipped_sum", (values, n))
        if (kernel := kernels.kernel(f"{name}_f{8 * out.itemsize}")) is not None:
            bounds, given = np.empty((2, n), out.dtype), [place(x) if isinstance(x, np.ndarray) else x for x in rows]
            kernel(place(out), place(exempt), place(bounds), *self._arguments, *given)
            return bounds
        values = np.asarray(values)
        out.fill(0)
        bounds = self._bounds(values, exempt)
        clipped = np.where(self._spared[:, None], values, np.clip(values, *bounds))
        for weight, row in zip(self._weights, clipped, strict=True):
            out += weight * row
        sizes = np.zeros((m, 4, -(n // -_TILE), _TILE), values.dtype)
        flat = sizes.reshape(m, 4, -1)[:, :, :n]
        flat[:, 0], flat[:, 1], flat[:, 2], flat[:, 3] = abs(values), abs(clipped), values**2, (values - clipped) ** 2
        for lane in np.cumsum(sizes, axis=2)[:, :, -1].transpose(2, 0, 1):  # by tile, then by lane, as the kernel does
            self._sums += lane
        return bounds

    def _bounds(self, values: Floats, exempt: Mask) -> Floats:
        m, (widening, floor) = len(values), self._limits
        low, high = np.sort(values, axis=0)[[self._trim, m - 1 - self._trim]]
        size = np.maximum(high, -low)
        room, quiet = widening * size, np.where(size < floor, floor + widening * floor, 0)
        least = np.where(exempt | (2 * np.count_nonzero(values, axis=0) <= m), np.inf, quiet).astype(values.dtype)
        return np.array([-np.fmax(room - low, least), np.fmax(high + room, least)])
