"""`Trail`, which follows a round through the stages, and measures how far each moves the step from the plain weighted mean."""

from __future__ import annotations

import statistics
from collections.abc import Mapping

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.block_sample import BlockSample
from flwr_robustcomp.strategies.core.next_model import SumByArray
from flwr_robustcomp.strategies.defence.filter_chain import FilterChain
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.nodes.deviation import Deviation, DeviationTally

__all__ = ["Trail"]

_LONGEST_MEAN = 2.0
"""A round whose plain mean is longer than so many steps is scaled down to that, lest one huge update outweigh the run."""

_UNITS = (1e-140, 1e140)
"""The range of lengths whose squares can be added up."""

_OBSERVED = ("directions", "notes", "causes", "budget", "limit", "coordinate_clipping", "momentum_by_array")
"""The fields of `Survivors` that have no bearing on an update's coefficients."""


class Trail:
    """The survivors after each stage of one round. Without a ``tally`` it does nothing.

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
    def end(self, survivors: Survivors, aggregate: Tensor | SumByArray | None) -> None:
        """Propose the round to the tally. The ``aggregate`` of the final survivors is None if it is just their weighted sum."""
        if self._tally is None:
            return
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
        self._tally.propose(number, kind, unit, measured)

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
                    if stage == FilterChain.name and last is not None:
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
        return FilterChain.name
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
