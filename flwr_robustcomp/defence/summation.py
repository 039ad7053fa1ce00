"""The weighted sum of a round's packed updates, with the clipping and the momentum that the stages have chosen."""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import cast

import numpy as np
import torch

from flwr_robustcomp.compressors.by_array import ArraySum, Clipping, PackedArrays
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.columns import decoded_rows
from flwr_robustcomp.compressors.identity import Identity
from flwr_robustcomp.compressors.payload import Payload, working_name
from flwr_robustcomp.defence.round import Ranges, Round, Terms
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.sums import SumByArray
from flwr_robustcomp.defence.survivors import REPORTED, Cause, Clipped, LoneArrays, Survivors
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.rules import Rule


def clip_arrays(
    survivors: Survivors, radii: Matrix, last_radii: Matrix | None, stage: Stage, least_radii: Matrix | float = 0.0
) -> tuple[Survivors, Matrix]:
    """Clip each array to its radius in the sum; return the survivors, and the radii that were used.

    An array that at most t nodes move gets only its ``least_radii``. If at most t nodes move at all, the ``last_radii`` apply.
    """
    norms = survivors.array_norms
    trim = survivors.expected(stage.trim)  # even if a screen has spent it on a long honest update
    radii = np.where(np.count_nonzero(norms, axis=0) > trim, radii, 0.0)
    radii = np.maximum(radii, least_radii)
    if np.count_nonzero(survivors.updates.norms) <= trim and last_radii is not None and last_radii.shape == radii.shape:
        radii = last_radii
    factors = shortening(norms, radii)
    zeroed = (factors == 0) & ~survivors.spared[:, None]
    nodes = survivors.round_.nodes
    columns = zip(survivors.array_names, zeroed.T, strict=True)
    trainers = {name: [nodes[i] for i in np.flatnonzero(column)] for name, column in columns if column.any()}
    return survivors.scaled(factors, stage.name).with_note(LoneArrays(trainers)), radii


def clipped_terms(survivors: Survivors, step_size: float) -> Terms:
    """Return the summands of ``step_size`` times `clipped_sum`, one for each kept update."""
    terms = cast("Terms", clipped_sum(survivors).terms or _compute_sum(survivors, with_terms=True).terms)
    return replace(terms, scale=step_size)


def clipped_sum(survivors: Survivors) -> Clipped:
    """Return the weighted mean of the surviving updates, with array and coordinate clipping applied. The result is cached."""
    if not survivors.summed:
        survivors.summed.append(_compute_sum(survivors, with_terms=survivors.round_.needs_terms))
    return survivors.summed[0]


def ruled_sum(survivors: Survivors, rule: Rule, trim: int) -> tuple[torch.Tensor, Matrix]:
    """Return what `Round.combine` does, for updates that are decoded and whose arrays are scaled.

    A coordinate-wise rule then works in the model's basis, so that it limits each weight even if the compressor rotates.
    """
    round_ = survivors.round_
    total = torch.zeros(round_.layout.dim, dtype=round_.layout.working_dtype, device="cpu")
    combinations = np.asarray(survivors.combinations)
    masses = []
    for packed, coordinates, arrays in _packed_spans(round_, round_.updates):
        payloads = _scaled_payloads(packed, survivors.factors[:, arrays], total.dtype)
        masses.append(rule.combine(total[coordinates], Identity(), payloads, combinations, trim))
    return total, functools.reduce(operator.add, masses).shares


def _scaled_payloads(packed: PackedArrays, factors: Matrix, dtype: torch.dtype) -> list[Payload]:
    """Return the updates as `Identity` payloads, times ``factors`` (m, arrays). Large ones lie in a temporary file."""
    factors_of = {id(payload): row for payload, row in zip(packed.payloads, factors.tolist(), strict=True)}
    sizes = [math.prod(shape) for shape in packed.shapes]

    def decode(payload: Payload) -> torch.Tensor:
        arrays = torch.split(packed.compressor.decompress(payload).reshape(-1).to(dtype), sizes)
        return torch.cat([array * factor for array, factor in zip(arrays, factors_of[id(payload)], strict=True)])

    rows = decoded_rows(decode, packed.payloads)
    views = [memoryview(row).cast("B") for row in rows]  # type: ignore[arg-type]  # as numpy is typed
    return [Payload(row.shape, dtype, (), cast("bytes", view)) for row, view in zip(rows, views, strict=True)]


def _compute_sum(survivors: Survivors, *, with_terms: bool) -> Clipped:
    """Compute the weighted mean of the clipped updates. Its terms cost two models of memory, for the bounds."""
    if survivors.coordinate_clipping is None:
        summed = _sum_scaled_arrays(survivors)
    else:
        summed = _sum_clipped_coordinates(survivors, survivors.coordinate_clipping, with_bounds=with_terms)
    if not with_terms:
        summed = replace(summed, terms=None)
    return _plus_momentum(summed, survivors)


def _sum_scaled_arrays(survivors: Survivors) -> Clipped:
    """Sum the updates with a factor for each array. The default compressor needs no decoding for that."""
    round_ = survivors.round_
    kept = np.flatnonzero(survivors.weights)
    updates = [round_.updates[i] for i in kept.tolist()]
    coefficients = survivors.weights[kept, None] * survivors.factors[kept]  # (kept, arrays)
    sums = []
    for packed, _, arrays in _packed_spans(round_, updates):
        sums += packed.weighted(coefficients[:, arrays], _dtype(round_))

    shares, causes = _losses(survivors, survivors.factors, survivors.array_factors)
    terms = Terms(updates, round_.layout, round_.spans, coefficients)
    return Clipped(SumByArray(sums), shares, 1 - survivors.factors, causes, terms)


def _sum_clipped_coordinates(survivors: Survivors, clipping: Clipping, *, with_bounds: bool) -> Clipped:
    """Decode the updates a few blocks at a time, scale their arrays, clip their coordinates, and sum them."""
    round_ = survivors.round_
    kept = np.flatnonzero(survivors.weights)
    updates = [round_.updates[i] for i in kept.tolist()]
    clipping = replace(clipping, trim=min(clipping.trim, (kept.size - 1) // 2))  # a later stage may have dropped updates
    spared = survivors.spared[kept]
    # Coordinates are compared at the clipped lengths. So these factors apply first, and the rest of a weight afterwards.
    weights = survivors.weights[kept]
    length_factors = survivors.length_factors[kept]
    array_factors = survivors.factors
    scales = length_factors[:, None] * array_factors[kept]  # (kept, arrays)

    sums = []
    bounds = None
    if with_bounds:
        bounds = np.zeros((2, round_.layout.dim), _dtype(round_))
    remaining = np.ones_like(array_factors)  # (m, arrays): the norm after this clipping, over the norm before
    cut_off = np.zeros_like(array_factors)  # the same for the part that it cuts off
    for packed, coordinates, arrays in _packed_spans(round_, updates):
        span_bounds = None if bounds is None else bounds[:, coordinates]
        span_scales = np.ascontiguousarray(scales[:, arrays])
        of_span, losses = packed.clipped(span_scales, weights / length_factors, spared, clipping, _dtype(round_), span_bounds)
        remaining[kept, arrays], cut_off[kept, arrays] = losses
        sums += of_span

    terms = None
    if bounds is not None:
        terms = Terms.weighted(updates, round_.layout, round_.spans, (weights / length_factors).tolist())
        terms = replace(terms, ranges=Ranges(scales, bounds, spared))
    shares, causes = _losses(survivors, array_factors * remaining, {**survivors.array_factors, clipping.stage: remaining})
    errors = 1 - array_factors * (1 - cut_off)
    return Clipped(SumByArray(sums), shares, errors, causes, terms)


def _dtype(round_: Round) -> np.dtype[np.floating]:
    return np.dtype(working_name(round_.layout.dtype_name))


def _packed_spans(round_: Round, updates: Sequence[Update]) -> Iterator[tuple[PackedArrays, slice, slice]]:
    """Yield the updates' payloads for each span, with the span's slice of the coordinates and its slice of the arrays."""
    for index, (span, arrays) in enumerate(zip(round_.spans, round_.arrays_by_span, strict=True)):
        payloads = [update.payloads[index] for update in updates]
        yield PackedArrays(span.compressor, payloads, round_.layout.shapes[arrays]), slice(span.start, span.stop), arrays


def _losses(survivors: Survivors, remaining: Matrix, by_stage: Mapping[str, Matrix]) -> tuple[Matrix, dict[int, Cause]]:
    """Return the fraction of each update's norm that clipping has left, and the causes to report.

    ``remaining``, shape (m, arrays), has that fraction for each array. It is the product of the stages' in ``by_stage``.
    """
    round_ = survivors.round_
    causes = {}
    clipped_hard = (survivors.weights != 0) & (remaining.min(axis=1) < REPORTED)
    for i in np.flatnonzero(clipped_hard).tolist():
        worst = int(remaining[i].argmin())
        stage = min(by_stage, key=lambda name: by_stage[name][i, worst])
        causes[round_.updates[i].node_id] = Cause(stage, round_.layout.compressed[worst].name)
    before = np.hypot.reduce(round_.array_norms(), axis=1)
    after = np.hypot.reduce(round_.array_norms() * remaining, axis=1)
    return np.divide(after, before, out=np.ones_like(before), where=before > 0), causes


def _plus_momentum(summed: Clipped, survivors: Survivors) -> Clipped:
    """Add the survivors' momentum, if any, to their sum. Each summand takes a share in proportion to its node's size."""
    momentum = survivors.momentum_by_array
    if momentum is None:
        return summed
    terms = summed.terms
    if terms:
        sizes = survivors.updates.sizes[np.flatnonzero(survivors.weights)]
        terms = replace(terms, common=(momentum, sizes / sizes.sum()))
    means = summed.by_array(survivors.round_.layout.shapes).arrays
    return replace(summed, vector=SumByArray([*map(ArraySum.plus, momentum.arrays, means)]), terms=terms)


def with_momentum(survivors: Survivors, momentum: Floats | SumByArray) -> Survivors:
    """Add a vector to the step, without computing the clipped sum again."""
    if not isinstance(momentum, SumByArray):
        momentum = SumByArray.of(momentum, survivors.round_.layout.shapes)
    summed = clipped_sum(survivors)
    survivors = replace(survivors, momentum_by_array=momentum)
    survivors.summed.append(_plus_momentum(summed, survivors))
    return survivors
