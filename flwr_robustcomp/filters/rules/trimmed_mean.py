"""The coordinate-wise trimmed mean and median, of decoded columns or of packed signs."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.columns import Columns, Signs
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.rules.base import Mass, Rule
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.namespace import Floats
from flwr_robustcomp.ops.norms import total, wide_magnitudes
from flwr_robustcomp.ops.signs import add_uncut

FEW_ROWS = 32
"""Up to so many rows, NumPy's sort spends its time on starting each column, and takes 2 to 10 times as long as a network."""


def sorted_columns(values: Floats, cut: int | None = None) -> Floats:
    """Return ``np.sort(values, axis=0)`` for a matrix of shape (k, c). Zeros of either sign count as equal.

    With a ``cut``, only select: the rows ``cut`` to ``k - 1 - cut`` get the middle values, and the first and the last of these
    are in their places. The other rows hold anything.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.rules.trimmed_mean import sorted_columns
    >>> sorted_columns(np.array([[3.0, 1.0], [1.0, 5.0], [2.0, 0.0]])).tolist()
    [[1.0, 0.0], [2.0, 1.0], [3.0, 5.0]]
    """
    if len(values) > FEW_ROWS:
        return np.sort(values, axis=0)
    starts, steps = _schedule(len(values), cut)
    room = np.empty((len(values) + 1, values.shape[1]), values.dtype)
    room[starts] = values
    rows = list(room)
    for extreme, first, second, result in steps:
        extreme(rows[first], rows[second], out=rows[result])
    return room[:-1]


@functools.cache
def _schedule(k: int, cut: int | None) -> tuple[list[int], list[tuple[np.ufunc, int, int, int]]]:
    """Lay the network out in k + 1 rows: return where each value starts, and each step's function, inputs and output.

    A comparator writes its minimum to the spare row, which saves a copy. Tracing that from the end leaves the result in order,
    and shows which steps a selection can do without.
    """
    places, spare = list(range(k)), k
    needed = set(range(k) if cut is None else range(cut, k - cut))
    unordered = set(() if cut is None else range(cut + 1, k - cut - 1))
    steps: list[tuple[np.ufunc, int, int, int]] = []
    for i, j in reversed(_network(k)):
        if needed.isdisjoint((i, j)) or unordered.issuperset((i, j)):
            continue
        places[i], spare = spare, places[i]
        if j in needed:
            steps.append((np.maximum, places[i], places[j], places[j]))
        if i in needed:
            steps.append((np.fmin, places[i], places[j], spare))  # with `maximum`, this takes NaN for the largest value
        needed |= {i, j}
        unordered -= {i, j}
    return places, steps[::-1]


def _network(k: int) -> list[tuple[int, int]]:
    """Return the comparators of Batcher's merge exchange, which sort k values (Knuth, volume 3, algorithm 5.2.2M)."""
    powers = [1 << n for n in reversed(range((k - 1).bit_length()))]
    pairs = []
    for p in powers:
        passes = [(p, 0)] + [(q - p, p) for q in powers if q > p]
        pairs += [(i, i + distance) for distance, bit in passes for i in range(k - distance) if i & p == bit]
    return pairs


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
