"""`DeviationTracker`, which measures on a sample of blocks how far each stage moves the step from the plain weighted mean."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Hashable, Mapping
from typing import NamedTuple, Self

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.next_model import SumByArray
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.defence.filter_chain import Filters
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.monitoring.deviation import Deviation, DeviationTally

__all__ = ["BlockSample", "DeviationTracker", "RoundDeviation"]

_BLOCKS = 8
"""The most blocks in a sample, whatever the model's size."""

_BATCH_WIDTH = 1024
"""The width for `PackedUpdates.batches`, which then decodes a block of 256 updates at a time."""

_LONGEST_DECODED = 1e15
"""A longer update is shortened for decoding, so that float32 does not overflow."""


class BlockSample(NamedTuple):
    """n coordinates of a model, in whole blocks. Each value is scaled by the root of how many blocks its own stands for."""

    places: Mapping[int, Integers]  # by ascending index of the array, ascending within it
    scales: Matrix  # (arrays,)

    @classmethod
    def draw(cls, layout: Layout, importance: Matrix, rng: np.random.Generator) -> Self:
        """Draw evenly spaced blocks, with chances in proportion to their arrays' ``importance``; or take all, if they are few.

        This is systematic sampling (Madow 1949). An array without importance is left out.
        """
        sizes = np.array([slot.stop - slot.start for slot in layout.compressed])
        counts = np.ceil(sizes / MAX_BLOCK)
        chances = _chances(importance / counts, counts)
        edges = np.append(0, np.cumsum(chances * counts))
        points = np.arange(rng.random(), edges[-1])
        arrays = edges.searchsorted(points, side="right") - 1
        blocks = np.minimum((points - edges[arrays]) // chances[arrays], counts[arrays] - 1).astype(int)
        places = {}
        for array in sorted({*arrays.tolist()}):
            starts = sorted({*(MAX_BLOCK * blocks[arrays == array]).tolist()})
            places[array] = np.concatenate([np.arange(start, min(start + MAX_BLOCK, sizes[array])) for start in starts])
        return cls(places, np.divide(1, np.sqrt(chances), out=np.zeros_like(chances), where=chances > 0))

    @property
    def columns(self) -> dict[int, slice]:
        """The slice of the n coordinates that lies in each array of the sample."""
        columns = {}
        start = 0
        for array, places in self.places.items():
            columns[array] = slice(start, start + len(places))
            start += len(places)
        return columns

    def of_vector(self, layout: Layout, vector: Floats | SumByArray) -> Matrix:
        """Return the sample of a vector of shape (d,), in float64."""
        parts = []
        for array, places in self.places.items():
            if isinstance(vector, SumByArray):
                entries = vector.arrays[array].at(places) * vector.scale
            else:
                entries = vector[layout.compressed[array].start + places]
            parts.append(entries.astype(float) * self.scales[array])
        return np.concatenate(parts)

    def of_sums(self, round_: Round, norms: Matrix, coefficients: Matrix, summed: Collection[int]) -> Matrix:
        """Return the samples of k weighted sums of a round's m updates, shape (k, n), in float64.

        ``coefficients`` has the shape (k, m, arrays of the sample). The updates have the ``norms``, and those of the nodes
        ``summed`` are read as the server's sum reads them.
        """
        shortening = _LONGEST_DECODED / np.maximum(norms, _LONGEST_DECODED)
        coefficients = coefficients / shortening[:, None]
        factors = np.outer(shortening, np.ones(len(self.scales)))
        packed = PackedUpdates(round_.layout, round_.spans, [update.payloads for update in round_.updates], factors)
        sources = packed.sources(self.places)
        strata = [stratum for stratum, _, _ in sources]
        row_masks = _RowMasks(round_, summed)
        sums = np.zeros((len(coefficients), sum(map(len, self.places.values()))))
        rows = slice(0, 0)
        for batch in packed.batches(_BATCH_WIDTH):
            rows = slice(rows.stop, rows.stop + len(batch))
            reader = batch.decoded(strata)
            for index, (array, columns) in enumerate(self.columns.items()):
                stratum, decoded_columns, unfolding = sources[index]
                weights = coefficients[:, rows, index]  # (k, batch)
                peaks = abs(weights).max(axis=1, keepdims=True).clip(min=np.finfo(float).tiny)
                weights = weights / peaks  # so that they fit float32
                blocks = (row_masks.cleared(next(reader), rows, array, part) for part in stratum.ranges)
                folded = np.hstack([weights.astype(values.dtype) @ values for values in blocks])
                sums[:, columns] += self.scales[array] * peaks * (folded.take(decoded_columns, axis=1) * unfolding)
        return sums


def _chances(importance: Matrix, counts: Matrix) -> Matrix:
    """Return the chance of each array's blocks, given the ``importance`` of one and their ``counts``. None is above 1."""
    chances = np.zeros_like(importance)
    is_open = importance > 0
    while is_open.any():
        blocks_left = max(1.0, _BLOCKS - counts[chances == 1].sum())
        chances[is_open] = np.minimum(1, blocks_left * (importance[is_open] / (importance @ (counts * is_open))))
        if counts[is_open].sum() <= blocks_left:
            chances[is_open] = 1
        if (chances[is_open] < 1).all():
            break
        is_open &= chances < 1
    return chances


class _RowMasks:
    """The non-zero rows of a round's updates. Decoded blocks of `Arraywise` have noise in the other rows.

    The server's sum clears that noise only in the rows that none of the ``summed`` nodes has changed.
    """

    def __init__(self, round_: Round, summed: Collection[int]) -> None:
        self._round = round_
        self._is_summed = np.array([node in summed for node in round_.nodes])
        self._masks: dict[int, list[Mask | None]] = {}  # by span

    def cleared(self, values: Floats, updates: slice, array: int, part: slice) -> Floats:
        """Return some updates' decoded ``values`` in a part of an array, without that noise."""
        span = array
        array_in_span = 0
        if self._round.spans[0].name is None:
            span = 0
            array_in_span = array
        compressor = self._round.spans[span].compressor
        if not isinstance(compressor, Arraywise):
            return values
        if span not in self._masks:
            payloads = (update.payloads[span] for update in self._round.updates)
            self._masks[span] = [compressor.coded(each).rows for each in payloads]
        masks = self._masks[span]
        if all(mask is None for mask in masks):
            return values
        blocks = compressor.form(self._round.updates[0].payloads[span]).blocks
        coordinates = blocks.edges[array_in_span] + np.arange(part.start, part.stop)
        row_of = blocks.rows.edges.searchsorted(coordinates, side="right") - 1
        rows = slice(row_of[0], row_of[-1] + 1)
        touched = np.ones((len(masks), rows.stop - rows.start), np.bool_)
        for of_update, mask in zip(touched, masks, strict=True):
            if mask is not None:
                of_update[:] = mask[rows]
        touched[self._is_summed] = touched[self._is_summed].any(axis=0)
        if touched.all():
            return values
        return np.asarray(values * touched[updates].take(row_of - rows.start, axis=1))


_LONGEST_MEAN = 2.0
"""A round whose plain mean is longer than so many steps is scaled down to that, lest one huge update outweigh the run."""

_UNITS = (1e-140, 1e140)
"""The range of lengths whose squares can be added up."""

_OBSERVED = ("directions", "notes", "causes", "budget", "limit", "coordinate_clipping", "momentum_by_array")
"""The fields of `Survivors` that have no bearing on an update's coefficients."""


class RoundDeviation(NamedTuple):
    """The arguments of `DeviationTally.propose` for one round."""

    round_: int
    kind: Hashable
    unit: float
    measured: Deviation | None  # None if the round was not drawn


class DeviationTracker:
    """The survivors after each stage of one round. It only reads the ``tally``, and does nothing without one.

    The step is a sum of the updates' arrays with coefficients, which begin as FedAvg's weights. A stage's change is the
    difference that it makes to that sum. The momentum is a change too, and so is whatever else the real aggregate differs by.
    """

    def __init__(self, start: Survivors, tally: DeviationTally | None, rule: Rule) -> None:
        self._tally = tally
        self._rule = rule
        self._start = start
        self._latest: Survivors | None = None
        self._stages: list[tuple[str, Survivors]] = []

    def add(self, stage: str, survivors: Survivors) -> None:
        """Note the result of a stage, unless it has changed nothing."""
        if self._tally is None or survivors is self._latest:
            return
        self._latest = survivors
        light = object.__new__(type(survivors))  # several times as fast as copy.copy
        vars(light).update(vars(survivors))
        vars(light).pop("summed", None)  # it would keep a vector of the model's size alive
        self._stages.append((stage, light))

    @np.errstate(all="ignore")  # a measurement that is not finite is discarded
    def result(self, survivors: Survivors, aggregate: Tensor | SumByArray | None) -> RoundDeviation | None:
        """Return the round's entry for the tally. The ``aggregate`` is None if it is just the final survivors' weighted sum."""
        if self._tally is None:
            return None
        number = survivors.round_.number
        has_drops = bool(np.count_nonzero(survivors.weights) < len(self._start.round_))
        kind = (has_drops, survivors.momentum_by_array is not None, survivors.coordinate_clipping is not None)
        unit = float(abs(survivors.weights) @ survivors.updates.norms)
        if not unit > 0:
            unit = float(self._norms.max())
        unit = min(max(unit, _UNITS[0]), _UNITS[1])
        rng = generator(survivors.context.seed, "deviation", round_=number)
        measured = None
        if rng.random() < self._tally.chance(kind, unit):
            measured = self._measure(survivors, aggregate, unit, rng)
        return RoundDeviation(number, kind, unit, measured)

    @property
    def _norms(self) -> Matrix:
        return np.nan_to_num(self._start.updates.norms)

    def _measure(
        self, final: Survivors, aggregate: Tensor | SumByArray | None, unit: float, rng: np.random.Generator
    ) -> Deviation | None:
        round_ = self._start.round_
        layout = round_.layout
        sizes = self._start.claimed_sizes / self._start.claimed_sizes.max()
        plain = np.outer(sizes / sizes.sum(), np.ones(len(layout.compressed)))  # (m, arrays)
        defended = self._coefficients(final)
        array_norms = self._array_norms(final)
        importance = sum(_square_shares(coefficients * array_norms) for coefficients in (plain, defended, defended - plain))
        sample = BlockSample.draw(layout, np.asarray(importance), rng)
        if not sample.places:
            return Deviation({}, {}, {})

        # Until the end, lengths are in multiples of the longest term, so that a huge update overflows nothing.
        longest = max(unit, float((plain[:, 0] * self._norms).max()))
        arrays = list(sample.places)
        linear_changes = self._linear_changes(plain[:, arrays], arrays)
        coefficients = np.array([plain[:, arrays], defended[:, arrays], *linear_changes.values()]) / longest
        summed = {node for node, weight in final.by_node(final.weights).items() if weight}
        mean, step, *by_stage = sample.of_sums(round_, self._norms, coefficients, summed)
        changes = dict(zip(linear_changes, by_stage, strict=True))
        if final.momentum_by_array is not None:
            momentum = sample.of_vector(layout, final.momentum_by_array) / longest
            stage = self._first_with("momentum_by_array")
            changes[stage] = changes.get(stage, 0) + momentum
            step = step + momentum
        nonlinear_stage = self._nonlinear_stage(final)
        if aggregate is not None and nonlinear_stage is not None:
            vector = aggregate if isinstance(aggregate, SumByArray) else as_numpy(aggregate)
            real_step = sample.of_vector(layout, vector) / longest
            changes[nonlinear_stage] = changes.get(nonlinear_stage, 0) + real_step - step
            step = real_step

        scale = _scale(array_norm(mean), array_norm(step), longest, unit)
        columns = {layout.compressed[array].name: columns for array, columns in sample.columns.items()}
        return _deviation(scale * mean, scale * (step - mean), {name: scale * part for name, part in changes.items()}, columns)

    def _rows(self, survivors: Survivors) -> list[int]:
        """Return the rows that some survivors' updates have in the whole round."""
        row_of = {node: row for row, node in enumerate(self._start.round_.nodes)}
        return [row_of[node] for node in survivors.round_.nodes]

    def _coefficients(self, survivors: Survivors, arrays: list[int] | slice = slice(None)) -> Matrix:
        """Return the factor on some arrays of each of the round's updates, shape (m, arrays)."""
        factors = survivors.factors[:, arrays]
        coefficients = np.zeros((len(self._start.round_), factors.shape[1]))
        if len(survivors.round_) and len(survivors.combinations):
            coefficients[self._rows(survivors)] = survivors.weights[:, None] * factors
        return coefficients

    def _linear_changes(self, plain: Matrix, arrays: list[int]) -> dict[str, Matrix]:
        """Return, by stage, the difference that it makes to the coefficients of some arrays."""
        changes: dict[str, Matrix] = {}
        last_coefficients = plain
        last: Survivors | None = None
        for stage, survivors in self._stages:
            if last is None or _may_differ(last, survivors):
                coefficients = self._coefficients(survivors, arrays)
                if (coefficients != last_coefficients).any():
                    name = stage
                    if stage == Filters.name and last is not None:
                        name = _busiest_filter(last, survivors)
                    changes[name] = changes.get(name, 0) + coefficients - last_coefficients
                last_coefficients = coefficients
            last = survivors
        return changes

    def _first_with(self, field: str) -> str:
        """Return the first stage after which the survivors have a value in a field."""
        return next(stage for stage, survivors in self._stages if getattr(survivors, field) is not None)

    def _nonlinear_stage(self, final: Survivors) -> str | None:
        """Return the name of whatever makes the aggregate more than a weighted sum with momentum."""
        if final.coordinate_clipping is not None:
            return self._first_with("coordinate_clipping")
        if type(self._rule) is not Mean:
            return f"the rule {self._rule.name}"
        if final.filtered.reference is not None:
            return "the root"
        return None

    def _array_norms(self, final: Survivors) -> Matrix:
        """Return the norms of the updates' arrays, shape (m, arrays). Where that would take decoding, assume even entries."""
        round_ = self._start.round_
        sizes = np.array([slot.stop - slot.start for slot in round_.layout.compressed])
        norms = np.outer(self._norms, np.sqrt(sizes / sizes.sum()))
        are_known = all(isinstance(span.compressor, Arraywise) for span in round_.spans)
        if are_known or final.is_clipped:
            norms[self._rows(final)] = final.round_.array_norms()
        dropped = round_.without({*final.round_.nodes})
        if are_known and dropped.updates:
            norms[np.delete(np.arange(len(round_)), self._rows(final))] = dropped.array_norms()
        return np.nan_to_num(norms)


def _may_differ(before: Survivors, after: Survivors) -> bool:
    fields = (name for name in after.__dataclass_fields__ if name not in _OBSERVED)
    return any(vars(before).get(name) is not vars(after).get(name) for name in fields)


def _busiest_filter(before: Survivors, after: Survivors) -> str:
    """Return the name of the filter that has dropped or clipped the most updates."""
    names = [cause.stage for node, cause in after.causes.items() if node not in before.causes]
    if not names:
        return Filters.name
    return f"the filter {statistics.mode(names)}"


def _square_shares(lengths: Matrix) -> Matrix:
    """Return each array's share of the sum of squares of some lengths, which have the shape (m, arrays)."""
    longest = abs(lengths).max()
    if not 0 < longest < np.inf:
        return np.zeros(lengths.shape[1])
    squares = np.square(lengths / longest).sum(axis=0)
    return np.asarray(squares / squares.sum())


def _scale(mean_length: float, step_length: float, longest: float, unit: float) -> float:
    """Return the factor from multiples of ``longest`` to those of ``unit``, or less if the mean is beyond `_LONGEST_MEAN`."""
    step_in_units = step_length * longest / unit
    if step_in_units == 0:
        step_in_units = 1.0
    if mean_length == 0:
        return longest / unit
    return min(longest / unit, _LONGEST_MEAN * step_in_units / mean_length)


def _deviation(mean: Matrix, change: Matrix, by_stage: Mapping[str, Matrix], columns: Mapping[str, slice]) -> Deviation | None:
    """Return the squares and products of sampled vectors, given each array's ``columns``; None unless they are finite."""
    deviation = Deviation(
        plain={name: float(mean[part] @ mean[part]) for name, part in columns.items()},
        by_array={name: float(change[part] @ change[part]) for name, part in columns.items()},
        by_stage={stage: float(vector @ change) for stage, vector in by_stage.items()},
    )
    if all(abs(value) < 1e20 for part in deviation for value in part.values()):  # so that the tally stays finite too
        return deviation
    return None
