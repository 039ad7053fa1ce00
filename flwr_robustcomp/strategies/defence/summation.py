"""The weighted sum of a round's packed updates, with the clipping and the momentum that the stages have chosen."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import cast

import numpy as np
import torch

from flwr_robustcomp.compressors.by_array import PackedArrays, unmasked_norms
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.strategies.core.terms import Ranges, Terms
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import REPORTED, Cause, Clipped, Survivors

__all__ = ["clip_arrays", "clipped_sum", "clipped_terms", "masked", "with_momentum"]


def clip_arrays(survivors: Survivors, radii: Matrix, last_radii: Matrix | None, stage: Stage) -> tuple[Survivors, Matrix]:
    """Clip each array to its radius in the sum; return the survivors, and the radii that were used.

    An array that at most t nodes move stays as it is. If at most t nodes move at all, the ``last_radii`` apply.
    """
    norms = survivors.array_norms
    trim = survivors.expected(stage.trim)  # even if a screen has spent it on a long honest update
    radii = np.where(np.count_nonzero(norms, axis=0) > trim, radii, 0.0)
    if np.count_nonzero(survivors.updates.norms) <= trim and last_radii is not None and last_radii.shape == radii.shape:
        radii = last_radii
    if not survivors.array_factors and (_unmasked(survivors) > radii)[:, norms.any(axis=0)].any():
        survivors = masked(survivors, stage)
    factors = shortening(norms, radii)
    zeroed = (factors == 0) & ~survivors.spared[:, None]
    nodes = survivors.round_.nodes
    columns = zip(survivors.array_names, zeroed.T, strict=True)
    silenced = {name: [nodes[i] for i in np.flatnonzero(column)] for name, column in columns if column.any()}
    return replace(survivors.scaled(factors, stage.name), silenced=silenced), radii


def masked(survivors: Survivors, stage: Stage) -> Survivors:
    """Make the sum apply each update's own row mask, as it does wherever arrays have factors."""
    return replace(survivors, array_factors={stage.name: np.ones_like(survivors.factors), **survivors.array_factors})


def _unmasked(survivors: Survivors) -> Matrix:
    """Return the per-array norms, shape (m, arrays), that `MaskedDrive` updates have if decoded without their row masks.

    These include the quantisation noise in untouched rows, and the scaling by the filters and by norm clipping. Updates from
    any other compressor give zeros.
    """
    round_ = survivors.round_
    by_span = [
        [unmasked_norms(span.compressor, update.payloads[i], round_.layout.shapes[arrays]) for update in round_.updates]
        for i, (span, arrays) in enumerate(zip(round_.spans, round_.arrays_by_span, strict=True))
    ]
    return np.asarray(np.concatenate(by_span, axis=1) * survivors.length_factors[:, None])


def clipped_terms(survivors: Survivors, step_size: float) -> Terms:
    """Return the summands of ``step_size`` times `clipped_sum`, one for each kept update."""
    terms = cast("Terms", clipped_sum(survivors).terms or _summed(survivors, with_terms=True).terms)
    return replace(terms, scale=step_size)


def clipped_sum(survivors: Survivors) -> Clipped:
    """Return the weighted mean of the surviving updates, with array and coordinate clipping applied. The result is cached."""
    if not survivors.summed:
        survivors.summed.append(_summed(survivors, with_terms=survivors.round_.needs_terms))
    return survivors.summed[0]


def _summed(survivors: Survivors, *, with_terms: bool) -> Clipped:
    """Compute the weighted mean of the clipped updates. Its terms cost two models of memory, for the bounds."""
    round_, kept = survivors.round_, np.flatnonzero(survivors.weights)
    norms, weights, judged = round_.array_norms(), survivors.weights[kept], survivors.length_factors[kept]
    by_array, by_coordinate, cut = survivors.factors, np.ones_like(norms), np.zeros_like(norms)
    if (clipping := survivors.coordinate_clipping) is not None:  # a later stage may have dropped updates
        clipping = replace(clipping, trim=min(clipping.trim, (kept.size - 1) // 2))
    spared = survivors.spared[kept]
    total = torch.from_numpy(np.zeros(round_.layout.dim, f"f{round_.layout.working_dtype.itemsize}"))
    bounds = np.zeros((2, len(total)), total.numpy().dtype) if with_terms and clipping else None
    for index, (span, arrays) in enumerate(zip(round_.spans, round_.arrays_by_span, strict=True)):
        packed = PackedArrays(
            span.compressor, [round_.updates[i].payloads[index] for i in kept.tolist()], round_.layout.shapes[arrays]
        )
        out, factors = total[span.start : span.stop], by_array[kept, arrays]
        if clipping is None:
            packed.add(out, weights[:, None] * factors)
        else:
            ranges = None if bounds is None else bounds[:, span.start : span.stop]
            by_coordinate[kept, arrays], cut[kept, arrays] = packed.write_clipped(
                out, judged[:, None] * factors, weights / judged, spared, clipping, ranges
            )
    terms = Terms([round_.updates[i] for i in kept.tolist()], round_.layout, round_.spans, weights[:, None] * by_array[kept])
    if clipping is not None:
        shortened = 1.0
        if survivors.shortest < 1:
            shortened = _shortening(survivors, vector_norm(total, 2), clipping.trim)
            total.mul_(shortened)
        if bounds is not None:
            terms = Terms.weighted(terms.updates, round_.layout, round_.spans, (shortened * weights / judged).tolist())
            terms = replace(terms, ranges=Ranges(judged[:, None] * by_array[kept], bounds, spared))
    left, causes = by_array * by_coordinate, {}
    by_stage = dict(survivors.array_factors)
    if clipping is not None:
        by_stage[clipping.stage] = by_coordinate
    for i in kept[left[kept].min(axis=1) < REPORTED].tolist():
        worst = int(left[i].argmin())
        stage = min(by_stage, key=lambda name: by_stage[name][i, worst])
        causes[round_.updates[i].node_id] = Cause(stage, round_.layout.compressed[worst].name)
    before, after = np.hypot.reduce(norms, axis=1), np.hypot.reduce(norms * left, axis=1)
    errors = 1 - by_array * (1 - cut)
    shares = np.divide(after, before, out=np.ones_like(before), where=before > 0)
    return _plus_momentum(Clipped(total, shares, errors, causes, terms if with_terms else None), survivors)


def _plus_momentum(summed: Clipped, survivors: Survivors) -> Clipped:
    """Add the survivors' momentum, if any, to their sum. Each summand takes a share in proportion to its node's size."""
    if (momentum := survivors.momentum) is None:
        return summed
    sizes = survivors.updates.sizes[np.flatnonzero(survivors.weights)]
    terms = summed.terms and replace(summed.terms, common=(momentum, sizes / sizes.sum()))
    return replace(summed, total=summed.total + torch.from_numpy(momentum), terms=terms)


def with_momentum(survivors: Survivors, momentum: Floats) -> Survivors:
    """Add a vector to the step, without computing the clipped sum again."""
    summed, survivors = clipped_sum(survivors), replace(survivors, momentum=momentum)
    survivors.summed.append(_plus_momentum(summed, survivors))
    return survivors


def _shortening(survivors: Survivors, length: float, trim: int) -> float:
    """Return the factor, at most 1, that shrinks the coordinate-clipped mean (norm ``length``) to the plain mean's norm.

    Clipping can lengthen the mean: Adam moves most weights by about its full learning rate, so zeroing the minority's opposite
    moves adds about a tenth. BatchNorm's statistics then lag behind the weights.

    Attackers could shrink the step by cancelling the plain mean. To limit that, its norm is computed from each update's inner
    product with the rest, and the ``trim`` lowest of these are raised to the next lowest.
    """
    kept = np.flatnonzero(survivors.weights)
    weights, vectors = (survivors.weights * survivors.updates.scales)[kept], cast("Vectors", survivors.vectors).subset(kept)
    agreements = vectors.cross_products(weights)
    lifts = np.maximum(np.sort(agreements)[trim] - agreements, 0)
    plain = math.sqrt(max(0.0, float(weights @ (agreements + weights * vectors.squares + 2 * lifts))))
    return max(plain / length, survivors.shortest) if plain < length else 1.0
