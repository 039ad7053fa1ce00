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
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.rules.base import Mass, Rule
from flwr_robustcomp.rules.sign_ranks import add_uncut_signs

__all__ = ["Median", "TrimmedMean", "add_trimmed_mean", "trimmed_columns", "used_columns"]

Floats = npt.NDArray[np.floating]


def used_columns(compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix) -> tuple[Columns, Matrix]:
    """Return the columns and coefficients of the vectors that count: one that was dropped decides neither basis nor mask."""
    used = np.flatnonzero(coefficients.any(axis=0)).tolist() or [0]
    return compressor.columns([payloads[i] for i in used]), coefficients[:, used]


def add_trimmed_mean(out: Tensor, columns: Columns, coefficients: Matrix, cut: int) -> Mass:
    """Add the trimmed mean of combinations of packed vectors to ``out``, shape (d,).

    Parameters
    ----------
    out : Tensor, shape (d,), float32 or float64
        In the model's basis; the trimming is done in the one that the vectors share.
    columns : Columns
        m vectors.
    coefficients : numpy.ndarray, shape (k, m), float64
        The combinations, none negative.
    cut : int
        Below k / 2: how many values go on each side.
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
            means, part = trimmed_columns(_combined(coefficients, chosen, block.numpy()), cut)
            total[start : start + means.size] = means
            mass += part
    out += columns.in_model(torch.from_numpy(total))
    return mass


def trimmed_columns(values: Floats, cut: int) -> tuple[Floats, Mass]:
    """Return the trimmed means of the columns of a matrix, shape (k, c), and what survived of its rows.

    Of values that are equal where the cut falls, all count as surviving.
    """
    k, double = len(values), np.float64
    ordered = np.partition(values, sorted({cut, k - cut - 1}), axis=0) if cut else values
    kept = ordered[cut : k - cut]
    means = kept.mean(axis=0, dtype=double).astype(values.dtype)
    magnitudes = np.abs(values)
    inside = (values >= ordered[cut]) & (values <= ordered[k - cut - 1]) if cut else np.ones(values.shape, np.bool_)
    return means, Mass(magnitudes.sum(axis=1, dtype=double), np.where(inside, magnitudes, 0).sum(axis=1, dtype=double))


def _picked(coefficients: Matrix) -> tuple[npt.NDArray[np.intp], Matrix] | None:
    """Return which vector each row scales, and by how much, both of shape (k,); None where a row mixes several."""
    if (np.count_nonzero(coefficients, axis=1) > 1).any():
        return None
    chosen = np.asarray(coefficients.argmax(axis=1))
    return chosen, coefficients[np.arange(chosen.size), chosen]


def _combined(coefficients: Matrix, chosen: tuple[npt.NDArray[np.intp], Matrix] | None, block: Floats) -> Floats:
    """Return the combinations of a block of columns, shape (k, c)."""
    if chosen is None:
        return np.asarray(coefficients.astype(block.dtype) @ block)
    return np.asarray(block[chosen[0]] * chosen[1][:, None].astype(block.dtype))


@dataclass(frozen=True)
class TrimmedMean(Rule):
    """At each coordinate cut the b smallest and the b largest values, and take the mean of the others.

    Yin, Chen, Ramchandran and Bartlett 2018, Definition 2, with b the number of Byzantine vectors that are expected, or
    (k - 1) // 2 of k vectors where that is less.

    Notes
    -----
    *Guarantee.* With at most b Byzantine vectors every entry lies between the smallest and the largest honest value at its
    coordinate. So the outcome is at most sqrt(h) R long for h honest vectors of at most R; and at most k / (k - 2b) times as
    long as the longest vector that it is given, for a cut takes length away from every vector.

    *Cost.* Where nodes are non-IID, a value that few nodes have is cut although all are honest: where at most b nodes train a
    weight, it does not move. Signs with scales suffer least from that; sparse updates are refused, for most of their
    values are zero, and so is what is left. Estimates that the server makes of them are not sparse for long.

    *The basis* is the one that the payloads of a round share (`Columns`): with `Drive`, the rotated one.

    *In a strategy* b is ``trim``, whatever the filters have dropped. With `Drive` one node can still move a single weight,
    because the cut is of rotated coordinates. With `Arraywise`, `L1Sign` or `Identity` it is of the model's own, and it is
    worth trying with `L1Sign` without error feedback. Sparse compressors are allowed under ``byz-ef21``, and under
    ``node-momentum`` with a shared mask.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.rules import TrimmedMean
    >>> Q, out = L1Sign(), torch.zeros(2)
    >>> sent = [Q.compress(torch.tensor(x)) for x in ([1.0, -1.0], [2.0, 2.0], [-9.0, 9.0])]
    >>> mass = TrimmedMean().combine(out, Q, sent, np.eye(3), trim=1)
    >>> out, mass.shares.tolist()  # columns 1, 2, -9 and -1, 2, 9
    (tensor([1., 2.]), [0.5, 0.5, 0.0])
    """

    name: ClassVar[str] = "trimmed-mean"

    def cut(self, k: int, trim: int) -> int:
        """Return ``trim``, and no more than leaves one value or two."""
        return min(trim, (k - 1) // 2)

    def combine(
        self, out: Tensor, compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix, trim: int
    ) -> Mass:
        """Add the trimmed mean."""
        return add_trimmed_mean(out, *used_columns(compressor, payloads, coefficients), self.cut(len(coefficients), trim))


@dataclass(frozen=True)
class Median(Rule):
    """At each coordinate the middle value, or the mean of the two in the middle.

    Yin, Chen, Ramchandran and Bartlett 2018, Definition 1. It is the trimmed mean that cuts all it can, and has its guarantee
    with any number of Byzantine vectors below half; its cost where nodes are non-IID is the largest, too.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.rules import Median
    >>> Q, out = Identity(), torch.zeros(2)
    >>> sent = [Q.compress(torch.tensor(x)) for x in ([1.0, -1.0], [2.0, 2.0], [-9.0, 9.0])]
    >>> _ = Median().combine(out, Q, sent, np.eye(3), trim=1)
    >>> out
    tensor([1., 2.])
    """

    name: ClassVar[str] = "median"

    def cut(self, k: int, trim: int) -> int:
        """Return (k - 1) // 2, whatever ``trim`` is."""
        return (k - 1) // 2

    def combine(
        self, out: Tensor, compressor: Compressor, payloads: Sequence[Payload], coefficients: Matrix, trim: int
    ) -> Mass:
        """Add the median."""
        return add_trimmed_mean(out, *used_columns(compressor, payloads, coefficients), self.cut(len(coefficients), trim))
