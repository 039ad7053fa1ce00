"""The defence stages that clip each array and each coordinate of the updates, and the sum that applies this clipping."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import numpy as np
import torch
from flwr.app import RecordDict

from flwr_robustcomp.compressors.by_array import Clipping, PackedArrays, unmasked_norms
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.base import least_suspect, shortening
from flwr_robustcomp.filters.vectors import agreement_of
from flwr_robustcomp.packing.spared import is_small_model
from flwr_robustcomp.strategies.core.terms import Ranges, Terms
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Cause, Clipped, Survivors

__all__ = [
    "REPORTED",
    "ArrayClipping",
    "CoordinateClipping",
    "Excess",
    "clipped_sum",
    "clipped_terms",
    "plus_momentum",
    "silenced_arrays",
]

REPORTED = 0.5
"""Clipping is reported only if less than this fraction of an array remains, since most honest updates are clipped a little."""


@dataclass(frozen=True)
class ArrayClipping(Stage):
    """Clip each array (layer) of each update separately, to a radius set by the other updates' norms for that array.

    With t expected attackers, the radius is a multiple of the (t + 1)-th largest norm, which is at most an honest norm. So
    attackers cannot concentrate an update in one sensitive array, nor move an array by themselves. The multiple adapts to the
    honest spread: it is (that norm / the median norm)^2, limited to the range ``margins``. If at most t updates are non-zero,
    the previous round's radii are reused.

    For a small model (`is_small_model`) the multiple is the much looser ``small_model_margin``. Such a model is often linear,
    with an intercept that offsets the weights of unscaled features; clipping only one of the two breaks that balance.
    """

    margins: tuple[float, float] = (1.1, 2.0)
    small_model_margin: float = 20.0

    name: ClassVar[str] = "array-clipping"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Compute and apply the clipping factor of each array. The state holds the clipping radii."""
        m = len(survivors.round_)
        if not (most := survivors.expected(self.trim)):
            return survivors, state
        norms = survivors.array_norms  # (m, arrays)
        rank, median = np.sort(norms, axis=0)[[-1 - survivors.attackers(self.trim), (m - 1) // 2]]
        spread = np.divide(rank, np.maximum(median, rank / 2), out=np.ones_like(rank), where=rank > 0)
        radii = rank * (self.small_model_margin if _is_small(survivors) else np.clip(np.square(spread), *self.margins))
        radii[np.count_nonzero(norms, axis=0) <= most] = 0  # even if a screen has spent the trim on a long honest update
        if np.count_nonzero(survivors.updates.norms) <= most and np.shape(state.get("radii")) == radii.shape:
            radii = state["radii"]
        if (_unmasked(survivors) > radii)[:, norms.any(axis=0)].any():  # with factors, the sum applies each update's own mask
            survivors = replace(survivors, array_factors={self.name: np.ones_like(norms), **survivors.array_factors})
        return survivors.scaled(shortening(norms, radii), self.name), {"radii": radii}

    def load(self, records: RecordDict) -> Any:
        """Load and validate the clipping radii from a checkpoint."""
        return self.checked(state := super().load(records), radii=(np.size(state.get("radii")),))


@dataclass(frozen=True)
class CoordinateClipping(Stage):
    """Clip each coordinate of the updates, in the model's own basis, to the range of the majority's values (`ClippedSum`).

    An attacker can match every norm and inner product and still push the loss uphill; only the coordinates reveal that. For IID
    nodes the range is that of a trimmed mean, because the extremes are noise. For non-IID nodes the extremes carry signal, so
    the range widens, by a factor of up to ``widest``. Dropped updates are excluded, because they would narrow it on one side.
    Small models are not clipped; see `ArrayClipping`.

    The sum is then scaled down to the norm of the plain mean, but by a factor no smaller than ``shortest``: when honest updates
    cancel, their mean is no guide to the step's norm.
    """

    widest: float = 4.0
    shortest: float = 0.85

    name: ClassVar[str] = "coordinate-clipping"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Choose the settings for clipping each coordinate to the majority's range. They are applied later, in the sum."""
        kept = np.flatnonzero(survivors.weights)
        if not (trim := survivors.attackers(self.trim, kept.size)) or _is_small(survivors):
            return survivors, state
        vectors = cast("Vectors", survivors.vectors)
        clipping = Clipping(trim, min(self.widest, 1 + _widening(vectors.subset(kept), trim)))
        return replace(survivors, coordinate_clipping=clipping, shortest=self.shortest), state


@dataclass(frozen=True)
class Excess(Stage):
    """Drop the updates that lose far more than the others to array and coordinate clipping.

    Honest updates lose similar fractions of their squared norm. With t expected attackers, an update is dropped if its fraction
    exceeds the (t + 1)-th largest by ``share``. Such an update concentrates on a sensitive array, a few weights or a backdoor
    trigger, and even when clipped would push those weights the same way in every round.

    This stage and the filters together drop at most t updates.
    """

    share: float = 0.15

    name: ClassVar[str] = "excess"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop the updates that lose far more to clipping than the others. If none is dropped, the cached sum stays valid."""
        kept, trim = np.flatnonzero(survivors.weights), survivors.attackers(self.trim)
        if (left := trim - (len(survivors.round_) - kept.size)) <= 0 or not survivors.is_clipped:
            return survivors, state
        cuts = clipped_sum(survivors).cuts[kept]
        lost = cuts.sum(axis=1)
        vectors, suspicion = cast("Vectors", survivors.vectors).subset(kept), lost - np.sort(lost)[-1 - trim] - self.share
        if not (dropped := np.delete(np.arange(kept.size), least_suspect(vectors, suspicion, left))).size:
            return survivors, state
        nodes, names = survivors.round_.nodes, survivors.array_names
        causes = {nodes[kept[i]]: Cause(self.name, names[cuts[i].argmax()]) for i in dropped}
        survivors = survivors.without(causes, self.name)
        return replace(survivors, causes={**survivors.causes, **causes}), state


def _is_small(survivors: Survivors) -> bool:
    return is_small_model(survivors.round_.layout.shapes)


def _widening(vectors: Vectors, trim: int) -> float:
    """Return w such that the clipping range widens by the factor 1 + w: 0 for IID nodes, 3 or more for very non-IID ones.

    It grows with the spread of the pairwise cosines (0.3 for non-IID, 0.01 for IID). It also grows as the updates cancel, as
    they do when nodes hold disjoint classes; the ``trim`` least aligned ones are ignored for that.
    """
    cosines = vectors.sample().cosines
    pairs = cosines[np.triu_indices(len(cosines), 1)]
    deviation = 1.48 * float(np.median(abs(pairs - np.median(pairs))))  # as a standard deviation
    cancelled = -(len(vectors) - 1) * float(np.sort(agreement_of(vectors, trim))[trim:].mean())
    return 40 * deviation**2 + 3 * max(0.0, cancelled)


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
        total.mul_(shortened := _shortening(survivors, vector_norm(total, 2), clipping.trim))
        if bounds is not None:
            terms = Terms.weighted(terms.updates, round_.layout, round_.spans, (shortened * weights / judged).tolist())
            terms = replace(terms, ranges=Ranges(judged[:, None] * by_array[kept], bounds, spared))
    left, causes = by_array * by_coordinate, {}
    by_stage = {**survivors.array_factors, CoordinateClipping.name: by_coordinate}
    for i in kept[left[kept].min(axis=1) < REPORTED].tolist():
        worst = int(left[i].argmin())
        stage = min(by_stage, key=lambda name: by_stage[name][i, worst])
        causes[round_.updates[i].node_id] = Cause(stage, round_.layout.compressed[worst].name)
    before, after = np.hypot.reduce(norms, axis=1), np.hypot.reduce(norms * left, axis=1)
    cuts = np.square((1 - by_array * (1 - cut)) * norms / np.where(before > 0, before, 1)[:, None])
    shares = np.divide(after, before, out=np.ones_like(before), where=before > 0)
    return plus_momentum(Clipped(total, shares, cuts, causes, terms if with_terms else None), survivors)


def plus_momentum(summed: Clipped, survivors: Survivors) -> Clipped:
    """Add the survivors' momentum, if any, to their sum. Each summand takes a share in proportion to its node's size."""
    if (momentum := survivors.momentum) is None:
        return summed
    sizes = survivors.updates.sizes[np.flatnonzero(survivors.weights)]
    terms = summed.terms and replace(summed.terms, common=(momentum, sizes / sizes.sum()))
    return replace(summed, total=summed.total + torch.from_numpy(momentum), terms=terms)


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


def silenced_arrays(survivors: Survivors) -> dict[str, list[int]]:
    """Find the arrays that clipping zeroed because too few nodes changed them; return those nodes' ids by array name."""
    round_, factors = survivors.round_, survivors.array_factors.get(ArrayClipping.name)
    silenced = np.zeros((0, 0), np.bool_) if factors is None else factors == 0
    return {
        round_.layout.compressed[array].name: [round_.updates[int(i)].node_id for i in np.flatnonzero(silenced[:, array])]
        for array in np.flatnonzero(silenced.any(axis=0))
    }
