"""The last two stages, which bound each array and each coordinate, and the sum that applies them."""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.component import resolve
from flwr_robustcomp.compressors.by_array import Clipping, PackedArrays, unmasked_norms
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import FILTERS, Filter, Matrix, Vectors
from flwr_robustcomp.filters.vectors import agreement_of
from flwr_robustcomp.packing.spared import is_small_model
from flwr_robustcomp.strategies.core.filtering import split_filters
from flwr_robustcomp.strategies.defence.stages import LengthScreen
from flwr_robustcomp.strategies.defence.survivors import Cause, Survivors

__all__ = [
    "CLIPPING",
    "ArrayClipping",
    "Clipped",
    "CoordinateClipping",
    "clipped_sum",
    "clipped_terms",
    "silenced_arrays",
    "without_clipping",
]

_REPORTED = 0.5
"""Clipping touches most honest updates a little. It gets a verdict where it leaves less than this of an array."""

_SHORTEST = 0.85
"""Where honest updates cancel, their mean is no measure for the length of a step."""


@dataclass(frozen=True)
class ArrayClipping:
    """Clip each array to a margin over its (t + 1)-th largest norm, which an honest update reaches.

    So no node spends the length of a whole model on one sensitive array, and t nodes cannot move an array by themselves.
    The margin follows the honest spread: it is the squared ratio of that norm to the median, within `margins`.

    A small model gets `widest`. It is often linear, with coefficients of raw features that an intercept must cancel, and that
    balance is lost when one of them is clipped.
    """

    trim: int | float

    name: ClassVar[str] = "array-clipping"
    margins: ClassVar[tuple[float, float]] = (1.1, 2.0)
    widest: ClassVar[float] = 20.0

    def __call__(self, survivors: Survivors) -> Survivors:
        """Find the factors."""
        m, budget = len(survivors.round_), survivors.budget
        if not (most := min(budget.expected(self.trim), (m - 1) // 2)):
            return survivors
        norms = survivors.round_.array_norms() * _as_judged(survivors)[:, None]  # (m, arrays)
        rank, median = np.sort(norms, axis=0)[[-1 - _trim(survivors, self.trim, m), (m - 1) // 2]]
        spread = np.divide(rank, np.maximum(median, rank / 2), out=np.ones_like(rank), where=rank > 0)
        radii = rank * (self.widest if _is_small(survivors) else np.clip(np.square(spread), *self.margins))
        radii[np.count_nonzero(norms, axis=0) <= most] = 0  # even if a screen has spent the trim on a long honest update
        factors = np.divide(radii, norms, out=np.ones_like(norms), where=(norms > radii) & ~_spared(survivors)[:, None])
        if (factors < 1).any() or (_unmasked(survivors) > radii)[:, norms.any(axis=0)].any():
            return replace(survivors, array_factors=factors)  # the sum then applies each update's own mask
        return survivors


@dataclass(frozen=True)
class CoordinateClipping:
    """Clip each of the model's own coordinates to the range of the majority (`ClippedSum`).

    An attacker can copy every norm and inner product, and spend the rest of its length uphill. Only the coordinates show that.
    Among IID nodes the range is that of a trimmed mean, whose extremes are noise. The more the nodes differ, the more their
    extremes are signal, and the wider is the margin, up to `widest`. A small model is left alone, for the reason that
    `ArrayClipping` gives. Dropped updates have no say in the range: they would narrow it on one side.
    """

    trim: int | float

    name: ClassVar[str] = "coordinate-clipping"
    widest: ClassVar[float] = 4.0

    def __call__(self, survivors: Survivors) -> Survivors:
        """Have the sum clip."""
        kept = np.flatnonzero(survivors.weights)
        if not (trim := _trim(survivors, self.trim, kept.size)) or _is_small(survivors):
            return survivors
        cosines = cast("Vectors", survivors.vectors).cosines[np.ix_(kept, kept)]
        return replace(survivors, coordinate_clipping=Clipping(trim, min(self.widest, 1 + _widening(cosines, trim))))


CLIPPING: dict[str, type[ArrayClipping | CoordinateClipping]] = {
    stage.name: stage for stage in (ArrayClipping, CoordinateClipping)
}
"""By the names that end a chain of filters, in their order."""


def without_clipping(filters: str | Filter | Sequence[Filter | str]) -> tuple[list[Filter | str], list[str]]:
    """Split a configured chain into its filters, and the names in `CLIPPING` that end it."""
    chain = list(split_filters(filters))
    require(LengthScreen.name not in chain, "filters", filters, "a chain without length-screen, which length_screen sets")
    for name in chain:
        if isinstance(name, str) and ":" not in name:
            resolve("filters", ChainMap[str, Any](FILTERS, CLIPPING), name)  # names the nearest one
    last = [name for name in CLIPPING if name in chain]
    first = chain[: len(chain) - len(last)]
    ordered = chain[len(first) :] == last and not any(name in first for name in last)
    require(ordered, "filters", filters, f"a chain with {'+'.join(last)} at its end")
    return first, last


def _trim(survivors: Survivors, trim: int | float, m: int) -> int:
    """Return t for m updates. The filters may have dropped honest ones, so their drops do not lower it."""
    return max(0, min(survivors.budget.left(trim), (m - 1) // 2))


def _is_small(survivors: Survivors) -> bool:
    return is_small_model(survivors.round_.layout.shapes)


def _widening(cosines: Matrix, trim: int) -> float:
    """Return 0 for IID nodes, and 3 or more for very non-IID ones.

    The cosines of non-IID pairs vary, by 0.3 against 0.01. Or each node has classes of its own, and the updates cancel.
    """
    pairs = cosines[np.triu_indices(len(cosines), 1)]
    deviation = 1.48 * float(np.median(abs(pairs - np.median(pairs))))  # as a standard deviation
    cancelled = -(len(cosines) - 1) * float(np.sort(agreement_of(cosines, trim))[trim:].mean())
    return 40 * deviation**2 + 3 * max(0.0, cancelled)


def _as_judged(survivors: Survivors) -> Matrix:
    """Return the factors that give each update the length that the filters left it, at the median node's size."""
    return np.where(survivors.shares > 0, np.minimum(survivors.shares, 1), 1) / survivors.updates.scales


def _unmasked(survivors: Survivors) -> Matrix:
    """Return the `unmasked_norms` of the updates, as the filters left them; shape (m, arrays)."""
    round_ = survivors.round_
    by_span = [
        [unmasked_norms(span.compressor, update.payloads[i], round_.layout.shapes[arrays]) for update in round_.updates]
        for i, (span, arrays) in enumerate(zip(round_.spans, round_.arrays_by_span, strict=True))
    ]
    return np.asarray(np.concatenate(by_span, axis=1) * _as_judged(survivors)[:, None])


def _spared(survivors: Survivors) -> npt.NDArray[np.bool_]:
    """Return which updates cannot be Byzantine, because they are trusted or heavier than the budget."""
    weights, m = survivors.updates.weights, len(survivors.round_)
    return np.array([weights is not None and not weights.may_drop([i]) for i in range(m)])


@dataclass(frozen=True)
class Clipped:
    """The sum, shape (d,), the share of each of the m updates that clipping left, and the causes worth a verdict."""

    total: Tensor
    shares: Matrix
    causes: dict[int, Cause]


def clipped_terms(survivors: Survivors) -> dict[int, Tensor]:
    """Return the terms of `clipped_sum` as dense vectors, shape (d,), by node id."""
    round_, kept = survivors.round_, np.flatnonzero(survivors.weights).tolist()
    terms = torch.zeros(len(kept), round_.layout.dim, dtype=round_.layout.working_dtype)
    clipped_sum(survivors, terms)
    return {round_.nodes[i]: term for i, term in zip(kept, terms, strict=True)}


def clipped_sum(survivors: Survivors, terms: Tensor | None = None) -> Clipped:
    """Return the mean of the survivors under the clipping that the stages chose; write its terms over the zeros given."""
    round_, kept = survivors.round_, np.flatnonzero(survivors.weights)
    norms, weights, judged = round_.array_norms(), survivors.weights[kept], _as_judged(survivors)[kept]
    by_array = np.ones_like(norms) if survivors.array_factors is None else survivors.array_factors
    by_coordinate = np.ones_like(norms)
    total = torch.from_numpy(np.zeros(round_.layout.dim, f"f{round_.layout.working_dtype.itemsize}"))
    for index, (span, arrays) in enumerate(zip(round_.spans, round_.arrays_by_span, strict=True)):
        packed = PackedArrays(
            span.compressor, [round_.updates[i].payloads[index] for i in kept.tolist()], round_.layout.shapes[arrays]
        )
        out, factors = total[span.start : span.stop], by_array[kept, arrays]
        rows = None if terms is None else terms[:, span.start : span.stop]
        if (clipping := survivors.coordinate_clipping) is None:
            packed.add(out, weights[:, None] * factors)
            for i, row in enumerate(() if rows is None else rows):
                replace(packed, payloads=packed.payloads[i : i + 1]).add(row, weights[i] * factors[i : i + 1])
        else:
            spared = _spared(survivors)[kept]
            by_coordinate[kept, arrays] = packed.write_clipped(
                out, judged[:, None] * factors, weights / judged, spared, clipping, rows
            )
    if survivors.coordinate_clipping is not None:
        shortening = _shortening(survivors, vector_norm(total, 2), survivors.coordinate_clipping.trim)
        for tensor in (total,) if terms is None else (total, terms):
            tensor.mul_(shortening)
    left, causes = by_array * by_coordinate, {}
    for i in kept[left[kept].min(axis=1) < _REPORTED].tolist():
        worst = int(left[i].argmin())
        stage = ArrayClipping if by_array[i, worst] <= by_coordinate[i, worst] else CoordinateClipping
        causes[round_.nodes[i]] = Cause(stage.name, round_.layout.compressed[worst].name)
    before, after = np.hypot.reduce(norms, axis=1), np.hypot.reduce(norms * left, axis=1)
    return Clipped(total, np.divide(after, before, out=np.ones_like(before), where=before > 0), causes)


def _shortening(survivors: Survivors, length: float, trim: int) -> float:
    """Return the factor that takes a sum with clipped coordinates back to the length of the plain mean.

    Adam moves most weights by about its full rate, so clipping a minority's sign to zero lengthens their mean by a tenth.
    BatchNorm's statistics then lag behind the weights. The ``trim`` updates that agree least count as agreeing like the next,
    so attackers who cancel the mean shorten the step less, and never below `_SHORTEST`.
    """
    kept = np.flatnonzero(survivors.weights)
    weights, gram = (survivors.weights * survivors.updates.scales)[kept], cast("Vectors", survivors.vectors).gram
    products = gram[np.ix_(kept, kept)] * weights
    agreements = products.sum(axis=1) - products.diagonal()
    lifts = np.maximum(np.sort(agreements)[trim] - agreements, 0)
    plain = math.sqrt(max(0.0, float(weights @ (products.sum(axis=1) + 2 * lifts))))
    return max(plain / length, _SHORTEST) if plain < length else 1.0


def silenced_arrays(survivors: Survivors) -> dict[str, list[int]]:
    """Return the arrays that stay as they are because too few nodes moved them, each with these nodes."""
    round_, factors = survivors.round_, survivors.array_factors
    silenced = np.zeros((0, 0), np.bool_) if factors is None else factors == 0
    return {
        round_.layout.compressed[array].name: [round_.nodes[i] for i in np.flatnonzero(silenced[:, array])]
        for array in np.flatnonzero(silenced.any(axis=0))
    }
