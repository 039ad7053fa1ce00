"""`Reading`: the measurements of a round's packed updates from which the server chooses the bits.

Every figure of an array is a median over the nodes, so a minority cannot move it beyond the honest range.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self, cast

import numpy as np

from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.folding import Folding, can_fold
from flwr_robustcomp.compressors.arraywise.form import Coded
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.by_array import PackedArrays
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.report import UNAVAILABLE, Reason

__all__ = ["ArrayReading", "Reading"]

_MOST_BLOCKS = 4
_BLOCK_STRIDE = 16
_SAMPLE = 1024
"""About so many folded coordinates stand for an array. They come from a few blocks, which lie at least that stride apart."""


class ArrayReading(NamedTuple):
    """The typical update of an array that can fold."""

    folds: int
    step: float  # the root mean square that the nodes' mean would have without folding, in the rows that a node trains
    centre: Doubles  # the median of each sampled folded coordinate
    norm: float  # of an update in these coordinates
    is_exact: bool  # whether most nodes send the array exactly, although they were asked to fold it


@dataclass(frozen=True)
class Reading:
    """The measurements of a round's fresh replies. There are no ``arrays`` unless most of these replies must be honest."""

    round_: int
    layout: Layout
    phase: int
    attackers: int
    norms: Mapping[int, float]  # by node id, without the noise of folding; infinite if the node's training has failed
    arrays: Mapping[str, ArrayReading]
    mean_norm: float = 0.0  # that the mean of typical updates has, with the noise of folding
    typical: Coded | None = None  # the update with the median number of bytes

    @classmethod
    @np.errstate(all="ignore")  # an update that overflows counts as the longest
    def take(cls, round_: int, screened: Screened, expected: RoundRequest, folding: Folding, attackers: int) -> Self:
        """Measure updates that all lie in the subspace of ``folding``."""
        layout = expected.layout
        compressor = cast("Arraywise", expected.spans[0].compressor)
        payloads = {
            update.node_id: update.payloads[0]
            for update in screened.accepted
            if update.node_id not in screened.staleness and expected.of(update.node_id).layout == layout
        }
        array_norms = np.reshape([*map(compressor.array_norms, payloads.values())], (-1, len(layout.shapes)))  # (m, arrays)
        gains = folding.gains
        norms = dict(zip(payloads, np.hypot.reduce(array_norms / np.sqrt(gains), axis=1).tolist(), strict=True))
        errors = [rejection for rejection in screened.rejected if rejection.reason is Reason.ERROR_REPLY]
        norms |= {error.node_id: math.inf for error in errors if error.code not in UNAVAILABLE}
        if len(payloads) <= 2 * attackers:
            return cls(round_, layout, folding.subspace.phase, attackers, norms, {})

        by_size = sorted(payloads.values(), key=lambda payload: len(payload.body))
        trained = np.array([_trained_entries(compressor.coded(payload)) for payload in payloads.values()])  # (m, arrays)
        steps = np.median(array_norms / np.sqrt(trained.clip(min=1)), axis=0) / gains
        shares = np.ones(len(gains))
        arrays = {}
        for array, sample in _samples(compressor, by_size, folding):
            centre = np.median(sample, axis=0)
            norm = float(np.median(np.linalg.norm(sample, axis=1)))
            shares[array] = _share_in_mean(sample, centre, norm)
            folds = folding.subspace.by_array[array] if array in folding.arrays else 1
            step = float(shares[array] * steps[array])
            is_exact = array in folding.subspace.unfolded
            arrays[layout.compressed[array].name] = ArrayReading(folds, step, centre, norm, is_exact)
        mean_norm = math.hypot(*(shares * np.median(array_norms, axis=0)))
        typical = compressor.coded(by_size[len(by_size) // 2])
        return cls(round_, layout, folding.subspace.phase, attackers, norms, arrays, mean_norm, typical)


def _trained_entries(update: Coded) -> Doubles:
    """Count the folded entries of each array that lie in a touched row."""
    if update.rows is None:
        return np.diff(update.blocks.edges).astype(float)
    rows = update.blocks.rows
    return np.add.reduceat(rows.lengths * update.rows, rows.firsts, dtype=float)


def _samples(compressor: Arraywise, payloads: Sequence[Payload], folding: Folding) -> Iterator[tuple[int, Doubles]]:
    """Yield the index of each array that can fold, and the updates in a sample that its folded size chooses, shape (m, n)."""
    factors = np.ones((len(payloads), len(folding.shapes)))
    windows = PackedArrays(compressor, payloads, folding.shapes).windows(factors, np.dtype(np.float32))
    for array, length in enumerate(blocks_of(folding.folded_shapes).bodies.lengths.tolist()):
        if not can_fold(folding.shapes[array]):
            continue
        stride = MAX_BLOCK * max(_BLOCK_STRIDE, math.ceil(length / MAX_BLOCK / _MOST_BLOCKS))
        ranges = [slice(start, min(start + MAX_BLOCK, length)) for start in range(0, length, stride)]
        thinning = sum(part.stop - part.start for part in ranges) // _SAMPLE | 1  # odd, so as to reach all columns
        sample = np.hstack([values[:, ::thinning] for values in windows.at(array, ranges)])
        yield array, np.nan_to_num(sample).astype(np.float64)


def _share_in_mean(sample: Doubles, centre: Doubles, norm: float) -> float:
    """Estimate the norm of the mean over that of one update: 1 if all agree, and 1 / sqrt(m) if they are unrelated.

    The mean itself would shrink if attackers cancelled it. They can only tilt the direction along which this measures.
    """
    common = np.median(sample @ centre) / np.linalg.norm(centre)
    return float(np.clip(np.nan_to_num(common / norm), len(sample) ** -0.5, 1))
