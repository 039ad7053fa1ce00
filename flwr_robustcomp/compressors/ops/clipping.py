"""The weighted sum of m vectors whose entries are clipped, coordinate by coordinate, to the range of the majority."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.masks import Floats, Mask

__all__ = ["ClippedSum"]

_TILE = 128
"""As in kernels/clipping.c."""

_MOST_RANKS = 100
"""The kernel's time grows with the trim, and that of NumPy's sorting does not."""


class ClippedSum:
    """Adds up windows of m vectors, and measures how much of each vector is left.

    At each coordinate, the range runs from the (trim + 1)-th smallest value to the (trim + 1)-th largest. It is widened on
    both sides by ``margin`` - 1 times the larger of their magnitudes, and up to zero, so that no entry grows. There is no
    range where at least half of the vectors are zero, so that rare features train.

    Parameters
    ----------
    weights : numpy.ndarray, shape (m,)
        In the dtype of the vectors. They are added in their order, so the sum has the same bits on every processor.
    spared : numpy.ndarray of bool, shape (m,)
        The vectors that are not clipped.
    trim : int
        Below m / 2.
    margin : float
        At least 1.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.ops.clipping import ClippedSum
    >>> total, out = ClippedSum(np.ones(3), np.zeros(3, bool), trim=1, margin=1.0), np.zeros(2)
    >>> total.write(out, np.array([[1.0, 0.0], [2.0, 0.0], [-9.0, 7.0]]), exempt=np.zeros(2, bool))
    >>> out, total.take_shares().tolist()
    (array([2., 7.]), [1.0, 0.5, 0.4375])
    """

    def __init__(self, weights: Floats, spared: Mask, trim: int, margin: float) -> None:
        self._weights, self._spared, self._trim = weights, spared, trim
        self._widening = np.array(margin - 1, weights.dtype)
        self._sums, self._scratch = (np.zeros(shape, weights.dtype) for shape in ((weights.size, 2, _TILE), (trim + 1, _TILE)))
        self._kernel = kernels.kernel(f"add_clipped_sum_f{8 * weights.itemsize}") if trim < _MOST_RANKS else None

    def take_shares(self) -> npt.NDArray[np.float64]:
        """Return how much of each vector's l1 norm clipping has left since the last call, shape (m,)."""
        before, after = self._sums.sum(axis=2, dtype=np.float64).T
        self._sums.fill(0)
        return np.asarray(np.divide(after, before, out=np.ones_like(before), where=(before > 0) & (before < np.inf)))

    def write(self, out: Floats, values: Floats, exempt: Mask) -> None:
        """Write the sum of a window, shape (m, n) and contiguous, to ``out``; ``exempt`` coordinates are not clipped."""
        out.fill(0)
        m, n = values.shape
        if self._kernel is not None:
            arrays = (out, self._sums, self._scratch, values, self._weights, self._spared, exempt, self._widening)
            self._kernel(*map(kernels.address, arrays), m, n, self._trim)
            return
        low, high = np.sort(values, axis=0)[[self._trim, m - 1 - self._trim]]
        room = self._widening * np.maximum(high, -low)
        least = np.where(exempt | (2 * np.count_nonzero(values, axis=0) <= m), np.inf, 0).astype(values.dtype)
        limited = np.clip(values, -np.fmax(room - low, least), np.fmax(high + room, least))
        clipped = np.where(self._spared[:, None], values, limited)
        for weight, row in zip(self._weights, clipped, strict=True):
            out += weight * row
        both = np.stack([np.abs(values), np.abs(clipped)], axis=1)  # (m, 2, n)
        for start in range(0, n, _TILE):
            self._sums[:, :, : n - start] += both[:, :, start : start + _TILE]
