"""The coordinate-wise trimmed sum of scaled sign vectors, from their packed bits."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.ops.bitmaps import Bitmaps
from flwr_robustcomp.compressors.ops.columns import Signs
from flwr_robustcomp.compressors.ops.namespace import Floats
from flwr_robustcomp.compressors.ops.norms import total
from flwr_robustcomp.compressors.ops.sign_ranks import add_uncut
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.rules.base import Mass

__all__ = ["add_uncut_signs"]


def add_uncut_signs(out: Floats, signs: Signs, chosen: npt.NDArray[np.intp], factors: Matrix, cut: int) -> Mass:
    """Add the coordinate-wise trimmed sum of k scaled sign vectors to ``out``; return l1 norms before and after trimming.

    Parameters
    ----------
    out : numpy.ndarray, shape (d,), float32 or float64, contiguous
        The accumulator.
    signs : Signs
        The m sign vectors, with their scales.
    chosen : numpy.ndarray of int, shape (k,)
        The indices of the k vectors to use.
    factors : numpy.ndarray, shape (k,), float64
        A non-negative multiplier for each chosen vector.
    cut : int
        The number of values to trim from each end of a coordinate; below k / 2.

    Notes
    -----
    The result is bit-identical on every processor. Vectors are processed by rank, eight at a time. The scales of the surviving
    positives and negatives are summed by table lookup, as in `accumulate_signs`, and their difference is added to ``out``.
    """
    scales = signs.scales[chosen] * factors[:, None]  # (k, n)
    order = np.ascontiguousarray(np.argsort(-scales, axis=0, kind="stable").T, np.int64)  # (n, k): by falling scale
    weights = np.take_along_axis(scales.T, order, axis=1).astype(out.dtype)
    plus = Bitmaps.of_bytes([signs.plus[i] for i in chosen])
    minus = None if signs.minus is None else Bitmaps.of_bytes([signs.minus[i] for i in chosen])
    counts = add_uncut(out, plus, minus, signs.sizes, order, weights, cut)
    return Mass(*(total(scales.T * count) for count in counts))
