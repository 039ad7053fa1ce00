"""The coordinate-wise trimmed mean and median."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.ops.columns import Columns
from flwr_robustcomp.compressors.ops.namespace import Floats
from flwr_robustcomp.compressors.ops.norms import wide_magnitudes
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.rules.base import Mass, Rule
from flwr_robustcomp.filters.rules.ordering import FEW_ROWS, sorted_columns
from flwr_robustcomp.filters.rules.sign_ranks import add_uncut_signs

__all__ = ["Median", "TrimmedMean", "add_trimmed_mean", "trimmed_columns", "used_columns"]


_ENTRIES = 1 << 18
"""About so many entries are trimmed at a time, so that the passes over them stay in the cache."""

_LINE = 16
"""The float32 entries in a cache line. A row has an odd number of lines, or a column would share a few sets of the cache."""


def used_columns(compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix) -> tuple[Columns, Matrix]:
    """Drop the payloads whose coefficients are all zero; return a coordinate-wise view of the rest, and their coefficients."""
    used = np.flatnonzero(coefficients.any(axis=0)).tolist() or [0]
    return compressor.columns([payloads[i] for i in used]), coefficients[:, used]


def add_trimmed_mean(out: Tensor, columns: Columns, coefficients: Matrix, cut: int) -> Mass:
    """Add the coordinate-wise trimmed mean of k combinations of m compressed vectors to ``out``; return the l1 norms kept.

    ``coefficients`` has shape (k, m) and is non-negative. ``cut`` < k / 2 values are trimmed from each end. Trimming happens in
    the vectors' shared basis, but ``out``, shape (d,), float32 or float64, is in the model's basis.
    """
    k = len(coefficients)
    total = np.zeros(columns.size, out.numpy().dtype)
    chosen = _picked(coefficients)
    if columns.signs is not None and chosen is not None:
        mass = add_uncut_signs(total, columns.signs, *chosen, cut)
        total /= k - 2 * cut
    else:
        mass = Mass(np.zeros(k), np.zeros(k))
        for start, block in columns.blocks():
            width = _width(k, block.shape[1])
            for first in range(0, block.shape[1], width):
                values = _combined(coefficients, chosen, block.numpy()[:, first : first + width])
                means, part = trimmed_columns(values, cut)
                total[start + first :][: means.size] = means
                mass += part
    out += columns.in_model(torch.from_numpy(total))
    return mass


def _width(k: int, columns: int) -> int:
    """Return how many of a block's ``columns`` to trim at a time. A network reads rows, and takes a narrow block whole."""
    return columns if k <= FEW_ROWS and k * columns <= 2 * _ENTRIES else _LINE * (_ENTRIES // (_LINE * k) | 1)


def trimmed_columns(values: Floats, cut: int) -> tuple[Floats, Mass]:
    """Return each column's mean without the ``cut`` extremes at each end, and each row's l1 norm before and after trimming.

    ``values`` has shape (k, c). Values that tie at the trimming boundary all count as kept.
    """
    ordered = sorted_columns(values, cut) if cut else values
    kept = ordered[cut : len(values) - cut]
    means = kept.mean(axis=0, dtype=np.float64).astype(values.dtype)
    survivors = values
    if cut:
        inside = (values >= kept[0]) & (values <= kept[-1])
        survivors = np.multiply(values, inside.view(np.uint8), out=ordered)  # bool casts slowly
    return means, Mass(wide_magnitudes(values), wide_magnitudes(survivors))


def _picked(coefficients: Matrix) -> tuple[npt.NDArray[np.intp], Matrix] | None:
    """Return the index and value of each row's only non-zero coefficient, each shape (k,); None if any row has several."""
    if (np.count_nonzero(coefficients, axis=1) > 1).any():
        return None
    chosen = np.asarray(coefficients.argmax(axis=1))
    return chosen, coefficients[np.arange(chosen.size), chosen]


def _combined(coefficients: Matrix, chosen: tuple[npt.NDArray[np.intp], Matrix] | None, block: Floats) -> Floats:
    """Return ``coefficients @ block``. ``chosen``, if given, holds the index and value of each row's only non-zero."""
    if chosen is None:
        return np.asarray(coefficients.astype(block.dtype) @ block)
    picked, factors = chosen
    rows = np.ascontiguousarray(block) if np.array_equal(picked, range(len(block))) else block[picked]
    return rows * factors[:, None].astype(block.dtype) if (factors != 1).any() else rows


@dataclass(frozen=True)
class TrimmedMean(Rule):
    """The coordinate-wise trimmed mean: drop the b smallest and b largest values of each coordinate, and average the rest.

    Yin, Chen, Ramchandran and Bartlett 2018, Definition 2. For k vectors, b = min(trim, (k - 1) // 2). A strategy does not
    lower b for updates that its filters have dropped.

    Notes
    -----
    *Guarantee.* With at most b Byzantine vectors, every entry lies within its coordinate's honest range. So for h honest
    vectors of norm at most R, the result's norm is at most sqrt(h) R. It is also at most k / (k - 2b) times the largest input
    norm.

    *Non-IID data.* Rare honest values are trimmed too: a parameter that at most b nodes train does not move. Sign-compressed
    updates suffer least. Sparse updates are refused, because their trimmed mean is mostly zero, except with the algorithms
    ``byz-ef21``, whose estimates soon become dense, and ``node-momentum`` if all nodes send the same coordinates.

    *Basis.* Trimming uses the basis that the round's payloads share (`Columns`). With `Drive` that is the rotated basis, so one
    node can still move a single model parameter. With `Arraywise`, `L1Sign` or `Identity` it is the model's basis. The rule is
    worth trying with `L1Sign` without error feedback.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.filters.rules import TrimmedMean
    >>> Q, out = L1Sign(), torch.zeros(2)
    >>> sent = [Q.compress(torch.tensor(x)) for x in ([1.0, -1.0], [2.0, 2.0], [-9.0, 9.0])]
    >>> mass = TrimmedMean().combine(out, Q, sent, np.eye(3), trim=1)
    >>> out, mass.shares.tolist()  # columns 1, 2, -9 and -1, 2, 9
    (tensor([1., 2.]), [0.5, 0.5, 0.0])
    """

    name: ClassVar[str] = "trimmed-mean"

    def cut(self, k: int, trim: int) -> int:
        """Return how many of k values to trim from each end: ``trim``, limited so that at least one value remains."""
        return min(trim, (k - 1) // 2)

    def combine(
        self, out: Tensor, compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix, trim: int
    ) -> Mass:
        """Add the coordinate-wise trimmed mean of the filtered updates to ``out``."""
        return add_trimmed_mean(out, *used_columns(compressor, payloads, coefficients), self.cut(len(coefficients), trim))


@dataclass(frozen=True)
class Median(Rule):
    """The coordinate-wise median; for an even number of vectors, the mean of the two middle values.

    Yin, Chen, Ramchandran and Bartlett 2018, Definition 1. It is `TrimmedMean` with maximal trimming, so that guarantee holds
    for any Byzantine minority. It also loses the most signal on non-IID data.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.filters.rules import Median
    >>> Q, out = Identity(), torch.zeros(2)
    >>> sent = [Q.compress(torch.tensor(x)) for x in ([1.0, -1.0], [2.0, 2.0], [-9.0, 9.0])]
    >>> _ = Median().combine(out, Q, sent, np.eye(3), trim=1)
    >>> out
    tensor([1., 2.])
    """

    name: ClassVar[str] = "median"

    def cut(self, k: int, trim: int) -> int:
        """Return how many of k values the median trims from each end: (k - 1) // 2, whatever ``trim`` is."""
        return (k - 1) // 2

    def combine(
        self, out: Tensor, compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix, trim: int
    ) -> Mass:
        """Add the coordinate-wise median of the filtered updates to ``out``."""
        return add_trimmed_mean(out, *used_columns(compressor, payloads, coefficients), self.cut(len(coefficients), trim))
