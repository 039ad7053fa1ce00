"""`UpdateStatistics`: the measurements of a round's packed updates from which the server chooses the bits.

Every figure of an array is a median over the nodes, so a minority cannot move it beyond the honest range.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Annotated, NamedTuple, Self, cast

import numpy as np
from pydantic import Field, FiniteFloat, NonNegativeInt

from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.folding import LIFETIME, MOST_FOLDS, Folding, can_fold
from flwr_robustcomp.compressors.arraywise.form import Coded
from flwr_robustcomp.compressors.by_array import PackedArrays
from flwr_robustcomp.compressors.coding.masks import Doubles
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.report import UNAVAILABLE

_MOST_BLOCKS = 4
_BLOCK_STRIDE = 16
_SAMPLE = 1024
"""About so many folded coordinates stand for an array. They come from a few blocks, which lie at least that stride apart."""

_LEAST_OPPOSITION = 0.25
"""An update undoes another only at a cosine below minus this, because a long one can undo a very short one by chance."""

_LEAST_DEVIATIONS = 3.0
"""It must also oppose the other by so many standard deviations of chance. The sample of an embedding can have few non-zeros."""


class Trace(NamedTuple):
    """An array's updates in a sample of its folded coordinates."""

    folds: Annotated[int, Field(ge=1, le=MOST_FOLDS)]
    phase: Annotated[int, Field(ge=0, lt=2**32)]
    starts: list[NonNegativeInt]  # of the sampled blocks, within the array
    centre: list[FiniteFloat]  # the median of each coordinate
    norm: FiniteFloat  # the median norm


class Uncompared(enum.Enum):
    """Why an array's updates have no cosine with those of the last step."""

    OTHER_FOLDS = enum.auto()  # or there was no such step
    NOTHING_IN_COMMON = enum.auto()  # all signs were renewed, or other rows are trained


class ArrayStatistics(NamedTuple):
    """The typical update of an array that can fold."""

    trace: Trace
    step: float  # the root mean square that the nodes' mean would have without folding, in the rows that a node trains
    repetition: float | Uncompared  # the cosine between their mean and the last
    undone: float = 0.0  # the share of the last update that the nodes agree on undoing
    ruined: bool = False  # whether most nodes find the array so far off that they replace it exactly


@dataclass(frozen=True)
class UpdateStatistics:
    """The measurements of a round's fresh replies. There are no ``arrays`` unless most of these replies must be honest."""

    round_: int
    layout: Layout
    phase: int
    norms: Mapping[int, float]  # by node id, without the noise of folding
    failed: tuple[int, ...]  # the nodes whose training has raised, or whose norm overflows
    arrays: Mapping[str, ArrayStatistics] = field(default_factory=dict)
    mean_norm: float = 0.0  # that the mean of typical updates has, with the noise of folding
    typical: Coded | None = None  # the update with the median number of bytes
    sent_buffers: frozenset[str] = frozenset()  # the uncompressed arrays that some node has changed

    @classmethod
    @np.errstate(all="ignore")  # an update that overflows counts as the longest
    def of(
        cls,
        round_: int,
        validated: ValidatedReplies,
        request: RoundRequest,
        folding: Folding,
        attackers: int,
        last: Mapping[str, Trace],
    ) -> Self:
        """Measure updates that all lie in the subspace of ``folding``, and compare them with those of the ``last`` step."""
        layout = request.layout
        compressor = cast("Arraywise", request.spans[0].compressor)
        payloads = {
            update.node_id: update.payloads[0]
            for update in validated.accepted
            if update.node_id not in validated.staleness and request.of(update.node_id).layout == layout
        }
        array_norms = np.reshape([*map(compressor.array_norms, payloads.values())], (-1, len(layout.shapes)))  # (m, arrays)
        unfolded_norms = np.hypot.reduce(array_norms / np.sqrt(folding.gains), axis=1)
        norms, overflowed = split_failed(dict(zip(payloads, unfolded_norms.tolist(), strict=True)))
        statistics = cls(round_, layout, folding.subspace.phase, norms, (*overflowed, *_raised(validated)))
        if len(payloads) <= 2 * attackers:
            return statistics

        arrays, mean_norm = _measure_arrays(compressor, [*payloads.values()], array_norms, layout, folding, last)
        by_size = sorted(payloads.values(), key=lambda payload: len(payload.body))
        typical = compressor.coded(by_size[len(by_size) // 2])
        buffers = (item for update in validated.accepted for item in update.buffers.items())
        sent_buffers = frozenset(name for name, array in buffers if array is not request.model.get(name))
        return replace(statistics, arrays=arrays, mean_norm=mean_norm, typical=typical, sent_buffers=sent_buffers)


def split_failed(norms: Mapping[int, float]) -> tuple[dict[int, float], tuple[int, ...]]:
    """Return the finite norms, and the nodes of the others."""
    finite = {node: norm for node, norm in norms.items() if math.isfinite(norm)}
    return finite, tuple(node for node in norms if node not in finite)


def _raised(validated: ValidatedReplies) -> list[int]:
    """Return the nodes whose training has raised. One that is merely out of reach says nothing of the model."""
    errors = [rejection for rejection in validated.rejected if rejection.reason is Reason.ERROR_REPLY]
    return [error.node_id for error in errors if error.code not in UNAVAILABLE]


def _measure_arrays(
    compressor: Arraywise,
    payloads: Sequence[Payload],
    array_norms: Doubles,
    layout: Layout,
    folding: Folding,
    last: Mapping[str, Trace],
) -> tuple[dict[str, ArrayStatistics], float]:
    """Return the statistics of each array that can fold, and the norm that the mean of typical updates has."""
    trained = np.array([_trained_entries(compressor.coded(payload)) for payload in payloads])  # (m, arrays)
    node_steps = np.median(array_norms / np.sqrt(trained.clip(min=1)), axis=0) / folding.gains
    mean_norms = np.median(array_norms, axis=0)
    sampler = _BlockSampler(compressor, payloads, folding)
    arrays = {}
    for number, slot in enumerate(layout.compressed):
        if not can_fold(slot.sides):
            continue
        before = last.get(slot.name)
        sample, trace = sampler.read(number, before)
        ruined = number in folding.subspace.unfolded and _has_doubled(trace, before)
        array = _measure_array(sample, trace, float(node_steps[number]), before)
        arrays[slot.name] = array._replace(ruined=ruined)
        if node_steps[number] > 0:
            mean_norms[number] *= array.step / node_steps[number]
    return arrays, math.hypot(*mean_norms)


def _has_doubled(trace: Trace, last: Trace | None) -> bool:
    """Whether an array's updates have become twice as large. A folded coordinate is k times as large as the entries in it."""
    return last is not None and trace.norm / trace.folds > 2 * last.norm / last.folds


def _trained_entries(update: Coded) -> Doubles:
    """Count the folded entries of each array that lie in a touched row."""
    if update.rows is None:
        return np.diff(update.blocks.edges).astype(float)
    rows = update.blocks.rows
    return np.add.reduceat(rows.lengths * update.rows, rows.firsts, dtype=float)


class _BlockSampler:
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


def _measure_array(sample: Doubles, trace: Trace, node_step: float, last: Trace | None) -> ArrayStatistics:
    """Measure an array in a sample of m updates, whose typical root mean square is ``node_step``.

    The mean itself would shrink if attackers cancelled it. They can only tilt the directions along which this measures.
    """
    folds, phase, _, centre, norm = trace
    along_centre = np.nan_to_num(np.median(sample @ centre) / np.linalg.norm(centre) / norm)
    share_in_mean = float(np.clip(along_centre, len(sample) ** -0.5, 1))  # from unrelated updates to equal ones
    step = share_in_mean * node_step
    if last is None or last.folds != folds:
        return ArrayStatistics(trace, step, Uncompared.OTHER_FOLDS)
    kept_signs = 1.0 if folds == 1 else 1 - (phase - last.phase) / LIFETIME
    has_common_rows = len(last.centre) == len(centre) and norm * last.norm > 0 and any(last.centre)
    if kept_signs <= 0 or not has_common_rows:
        return ArrayStatistics(trace, step, Uncompared.NOTHING_IN_COMMON)

    product = float(np.median(sample @ last.centre)) / kept_signs
    repetition = product / math.hypot(*last.centre) / (share_in_mean * norm)
    # Means also undo each other where the nodes differ and are sampled. But only amplified noise is the same for all nodes,
    # so the share is one of a whole update.
    chance = math.sqrt(np.median(np.square(sample) @ np.square(last.centre))) / kept_signs  # if the signs were random
    if -product > max(_LEAST_OPPOSITION * last.norm * norm, _LEAST_DEVIATIONS * chance):
        return ArrayStatistics(trace, step, repetition, undone=-product / last.norm / last.norm)
    return ArrayStatistics(trace, step, repetition)
