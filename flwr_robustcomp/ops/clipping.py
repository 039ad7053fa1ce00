"""The weighted sum of m vectors, after clipping each coordinate to the range in which most vectors' values lie."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.namespace import (
    Array,
    Floats,
    Mask,
    namespace,
    sorted_columns,
    sum_in_order,
    to_device,
    to_host,
)
from flwr_robustcomp.ops.planes import PackedBlocks, decode

_TILE = 16
"""The statistics are added up in so many lanes, as in kernels/clipping.c."""


_STATISTICS = 4
"""The sums that are kept of each vector x: ||x||_1, ||clip(x)||_1, ||x||_2^2 and ||x - clip(x)||_2^2."""


@dataclass(frozen=True, slots=True)
class PackedWindow:
    """Consecutive full blocks of m packed vectors, n coordinates in all, which are decoded as they are clipped.

    Attributes
    ----------
    packed : PackedBlocks
        The vectors.
    start : int
        The offset of the first block in them.
    touched : numpy.ndarray of bool, shape (n,)
        The other coordinates decode to zero.
    room : array, shape (m, width)
        Scratch memory. The statistics are added up as if each width of the coordinates came by itself.
    """

    packed: PackedBlocks
    start: int
    touched: Mask
    room: Array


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

    Attributes
    ----------
    sums : numpy.ndarray, shape (m, 4)
        The `_STATISTICS` so far.
    notes : dict
        The accelerator's cache.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.ops.clipping import ClippedSum
    >>> total, out = ClippedSum(np.ones(3), np.zeros(3, bool), trim=1, margin=1.0), np.zeros(2)
    >>> bounds = total.write(out, np.array([[1.0, 0.0], [2.0, 0.0], [-9.0, 7.0]]), exempt=np.zeros(2, bool))
    >>> out, total.shares().tolist()
    (array([2., 7.]), [1.0, 0.5, 0.4375])
    """

    def __init__(self, weights: Floats, unclipped: Mask, trim: int, margin: float, floor: float = 0.0) -> None:
        self.weights = weights
        self.unclipped = unclipped
        self.trim = trim
        self.limits = np.array([margin - 1, floor], weights.dtype)
        self.sums = np.zeros((weights.size, _STATISTICS))
        self.notes: dict[str, Any] = {}

    def shares(self) -> npt.NDArray[np.float64]:
        """Return the fraction of each vector's l1 norm that remains after clipping, shape (m,)."""
        norms, clipped_norms, _, _ = self.sums.T
        is_defined = (norms > 0) & (norms < np.inf)
        return np.asarray(np.divide(clipped_norms, norms, out=np.ones_like(norms), where=is_defined))

    def cuts(self) -> npt.NDArray[np.float64]:
        """Return each vector's relative clipping error ||x - clip(x)||_2 / ||x||_2, shape (m,)."""
        _, _, squares, error_squares = self.sums.T
        is_defined = (squares > 0) & (squares < np.inf)
        relative_squares = np.divide(error_squares, squares, out=np.zeros_like(squares), where=is_defined)
        return np.asarray(np.sqrt(relative_squares))

    def typical(self) -> npt.NDArray[np.float64]:
        """Return each vector's ||x||_2^2 / ||x||_1, shape (m,). It measures the size of the entries, and ignores zeros."""
        norms, _, squares, _ = self.sums.T
        is_defined = (norms > 0) & (squares < np.inf)
        return np.asarray(np.divide(squares, norms, out=np.zeros_like(norms), where=is_defined))

    def write(self, out: Array, values: Array | PackedWindow, exempt: Mask) -> Array:
        """Write the weighted sum of the rows of contiguous ``values`` to ``out``, after clipping outliers in each column.

        Columns marked in ``exempt`` are not clipped. The statistics on how much each row was clipped are updated. Returns each
        column's lower and upper bound, shape (2, n).
        """
        if isinstance(values, PackedWindow):
            return _clip_packed(out, values, exempt, self)
        return _clip_rows(out, values, exempt, self)


@accelerator.clip_packed
def _clip_packed(out: Array, window: PackedWindow, exempt: Mask, total: ClippedSum) -> Array:
    m, width = window.room.shape
    bounds = []
    for start in range(0, len(out), width):
        part = slice(start, min(start + width, len(out)))
        values = window.room.reshape(-1)[: m * (part.stop - start)].reshape(m, -1)
        decode(values, window.packed, window.start + start)
        if not window.touched[part].all():
            values *= to_device(window.touched[part], out)
        bounds.append(_clip_rows(out[part], values, exempt[part], total))
    return namespace(out).concatenate(bounds, axis=1)


@accelerator.clip_rows
def _clip_rows(out: Array, values: Array, exempt: Mask, total: ClippedSum) -> Array:
    xp = namespace(out)
    bounds = _bounds(values, to_device(exempt, out), total.trim, total.limits)
    clipped = xp.where(to_device(total.unclipped, out)[:, None], values, xp.clip(values, *bounds))
    out[...] = 0
    for weight, row in zip(total.weights.tolist(), clipped, strict=True):
        out += weight * row
    for lane in np.moveaxis(_lane_statistics(values, clipped), -1, 0):
        total.sums += lane
    return bounds


def _bounds(values: Array, exempt: Array, trim: int, limits: Floats) -> Array:
    """Return each column's lower and upper bound, shape (2, n)."""
    xp = namespace(values)
    m = len(values)
    widening, floor = limits
    ascending = sorted_columns(values)
    low = ascending[trim]
    high = ascending[m - 1 - trim]
    magnitude = xp.maximum(high, -low)
    allowance = float(widening) * magnitude

    least_radius = xp.zeros_like(magnitude)
    least_radius[magnitude < float(floor)] = float(floor + widening * floor)
    mostly_zero = 2 * (values != 0).sum(0) <= m
    least_radius[exempt | mostly_zero] = math.inf
    lower = -xp.fmax(allowance - low, least_radius)
    upper = xp.fmax(high + allowance, least_radius)
    return xp.stack([lower, upper])


def _lane_statistics(values: Array, clipped: Array) -> Floats:
    """Return each vector's `_STATISTICS` in each lane, added up tile by tile; shape (m, statistics, lanes)."""
    m, n = values.shape
    tiles = math.ceil(n / _TILE)
    terms = namespace(values).zeros((m, _STATISTICS, tiles * _TILE), dtype=values.dtype, device=values.device)
    terms[:, 0, :n] = abs(values)
    terms[:, 1, :n] = abs(clipped)
    terms[:, 2, :n] = values**2
    terms[:, 3, :n] = (values - clipped) ** 2
    return to_host(sum_in_order(terms.reshape(m, _STATISTICS, tiles, _TILE)))
