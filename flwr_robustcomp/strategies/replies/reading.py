"""`Reading`: the measurements of a round's packed updates from which the server chooses the bits.

Every figure of an array is a median over the nodes, so a minority cannot move it beyond the honest range.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Annotated, NamedTuple, Self, cast

import numpy as np
from pydantic import Field, FiniteFloat, NonNegativeInt

from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.folding import LIFETIME, MOST_FOLDS, Folding, can_fold
from flwr_robustcomp.compressors.arraywise.form import Coded
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.by_array import PackedArrays
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.report import UNAVAILABLE, Reason

__all__ = ["ArrayReading", "Reading", "Trace"]

_MOST_BLOCKS = 4
_BLOCK_STRIDE = 16
_SAMPLE = 1024
"""About so many folded coordinates stand for an array. They come from a few blocks, which lie at least that stride apart."""

_LEAST_OPPOSITION = 0.25
"""An update undoes another only at a cosine below minus this, because a long one can undo a very short one by chance."""


class Trace(NamedTuple):
    """An array's updates in a sample of its folded coordinates."""

    folds: Annotated[int, Field(ge=1, le=MOST_FOLDS)]
    phase: Annotated[int, Field(ge=0, lt=2**32)]
    starts: list[NonNegativeInt]  # of the sampled blocks, within the array
    centre: list[FiniteFloat]  # the median of each coordinate
    norm: FiniteFloat  # the median norm


class ArrayReading(NamedTuple):
    """The typical update of an array that can fold."""

    trace: Trace
    step: float  # the root mean square that the nodes' mean would have without folding, in the rows that a node trains
    repetition: float | None  # the cosine between their mean and the last, or 1 if unknown; None if the folds have changed
    undone: float  # the share of the last update that the nodes agree on undoing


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
    def take(
        cls,
        round_: int,
        screened: Screened,
        expected: RoundRequest,
        folding: Folding,
        attackers: int,
        last: Mapping[str, Trace],
    ) -> Self:
        """Measure updates that all lie in the subspace of ``folding``, and compare them with those of the ``last`` step."""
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

        updates = [*map(compressor.coded, payloads.values())]
        trained = np.array([*map(_trained_entries, updates)])  # (m, arrays)
        steps = np.median(array_norms / np.sqrt(trained.clip(min=1)), axis=0) / gains
        mean_norms = np.median(array_norms, axis=0)
        sampler = _Sampler(compressor, [*payloads.values()], folding)
        arrays = {}
        for array, slot in enumerate(layout.compressed):
            if not can_fold(slot.sides):
                continue
            name = slot.name
            sample, trace = sampler.read(array, last.get(name))
            arrays[name] = _read_array(sample, trace, float(steps[array]), last.get(name))
            if array in folding.subspace.unfolded and _has_doubled(trace, last.get(name)):
                arrays[name] = arrays[name]._replace(undone=1.0)  # the nodes find it ruined, and replace it exactly
            if steps[array] > 0:
                mean_norms[array] *= arrays[name].step / steps[array]
        by_size = sorted(payloads.values(), key=lambda payload: len(payload.body))
        typical = compressor.coded(by_size[len(by_size) // 2])
        return cls(round_, layout, folding.subspace.phase, attackers, norms, arrays, math.hypot(*mean_norms), typical)


def _has_doubled(trace: Trace, last: Trace | None) -> bool:
    """Whether an array's updates have become twice as large. A folded coordinate is k times as large as the entries in it."""
    return last is not None and trace.norm / trace.folds > 2 * last.norm / last.folds


def _trained_entries(update: Coded) -> Doubles:
    """Count the folded entries of each array that lie in a touched row."""
    if update.rows is None:
        return np.diff(update.blocks.edges).astype(float)
    rows = update.blocks.rows
    return np.add.reduceat(rows.lengths * update.rows, rows.firsts, dtype=float)


class _Sampler:
    """Decodes a few blocks of each array. It takes those that most nodes send, because most rows of an embedding are idle."""

    def __init__(self, compressor: Arraywise, payloads: Sequence[Payload], folding: Folding) -> None:
        self._folding = folding
        self._blocks = blocks_of(folding.folded_shapes)
        senders = np.count_nonzero([compressor.coded(payload).sent for payload in payloads], axis=0)
        self._is_common = 2 * senders > len(payloads)
        factors = np.ones((len(payloads), len(folding.shapes)))
        self._windows = PackedArrays(compressor, payloads, folding.shapes).windows(factors, np.dtype(np.float32))

    def read(self, array: int, last: Trace | None) -> tuple[Doubles, Trace]:
        """Return the sampled updates, shape (m, n), and their trace. The blocks stay the same while they can be compared."""
        subspace = self._folding.subspace
        folds = subspace.by_array[array] if array in self._folding.arrays else 1
        length = int(self._blocks.bodies.lengths[array])
        all_starts = range(0, length, MAX_BLOCK)
        starts = []
        if last is not None and last.folds == folds and last.norm > 0:
            starts = sorted({start for start in last.starts if start in all_starts})
        if not starts:
            common = [*compress(all_starts, self._is_common[self._blocks.arrays == array])] or [*all_starts]
            starts = common[:: max(_BLOCK_STRIDE, math.ceil(len(common) / _MOST_BLOCKS))]
        ranges = [slice(start, min(start + MAX_BLOCK, length)) for start in starts]
        thinning = sum(part.stop - part.start for part in ranges) // _SAMPLE | 1  # odd, so as to reach all columns
        parts = [np.nan_to_num(values[:, ::thinning]) for values in self._windows.at(array, ranges)]
        sample = np.hstack(parts, dtype=np.float64)
        norm = float(np.median(np.linalg.norm(sample, axis=1)))
        return sample, Trace(folds, subspace.phase, starts, np.median(sample, axis=0).tolist(), norm)


def _read_array(sample: Doubles, trace: Trace, node_step: float, last: Trace | None) -> ArrayReading:
    """Measure an array in a sample of m updates, whose typical root mean square is ``node_step``.

    The mean itself would shrink if attackers cancelled it. They can only tilt the directions along which this measures.
    """
    folds, phase, _, centre, norm = trace
    along_centre = np.nan_to_num(np.median(sample @ centre) / np.linalg.norm(centre) / norm)
    share_in_mean = float(np.clip(along_centre, len(sample) ** -0.5, 1))  # from unrelated updates to equal ones
    reading = ArrayReading(trace, share_in_mean * node_step, None, 0.0)
    if last is None or last.folds != folds:
        return reading
    kept_signs = 1.0 if folds == 1 else 1 - (phase - last.phase) / LIFETIME
    has_common_rows = len(last.centre) == len(centre) and norm * last.norm > 0 and any(last.centre)
    if kept_signs <= 0 or not has_common_rows:
        return reading._replace(repetition=1.0)

    product = float(np.median(sample @ last.centre)) / kept_signs
    reading = reading._replace(repetition=product / math.hypot(*last.centre) / (share_in_mean * norm))
    # Means also undo each other where the nodes differ and are sampled. But only amplified noise is the same for all nodes,
    # so the share is one of a whole update.
    if -product > _LEAST_OPPOSITION * last.norm * norm:
        return reading._replace(undone=-product / last.norm / last.norm)
    return reading
