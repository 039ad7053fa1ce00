"""The stages that clipped coordinates in releases 0.3.0 to 0.5.0. Their pickles also look for `ArrayClipping` here."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import numpy as np

from flwr_robustcomp.compressors.by_array import Clipping
from flwr_robustcomp.filters import Vectors
from flwr_robustcomp.filters.base import least_suspect
from flwr_robustcomp.filters.vectors import agreement_of
from flwr_robustcomp.packing.spared import is_small_model
from flwr_robustcomp.strategies.defence.earlier.survivors import extended
from flwr_robustcomp.strategies.defence.limits import ArrayClipping
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.summation import clipped_sum
from flwr_robustcomp.strategies.defence.survivors import Cause, Survivors

__all__ = ["ArrayClipping", "CoordinateClipping", "Excess"]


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
        trim = survivors.attackers(self.trim, kept.size)
        if not trim or _is_small(survivors):
            return survivors, state
        vectors = cast("Vectors", survivors.filtered.vectors)
        clipping = Clipping(trim, min(self.widest, 1 + _widening(vectors.subset(kept), trim)))
        return extended(survivors, coordinate_clipping=clipping, shortest=self.shortest), state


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
        kept = np.flatnonzero(survivors.weights)
        trim = survivors.attackers(self.trim)
        left = trim - (len(survivors.round_) - kept.size)
        if left <= 0 or not survivors.is_clipped:
            return survivors, state
        norms = survivors.round_.array_norms()[kept]
        lengths = np.hypot.reduce(norms, axis=1, keepdims=True)
        cuts = np.square(clipped_sum(survivors).errors[kept] * norms / np.where(lengths > 0, lengths, 1))
        lost = cuts.sum(axis=1)
        vectors = cast("Vectors", survivors.filtered.vectors).subset(kept)
        suspicion = lost - np.sort(lost)[-1 - trim] - self.share
        dropped = np.delete(np.arange(kept.size), least_suspect(vectors, suspicion, left))
        if not dropped.size:
            return survivors, state
        nodes = survivors.round_.nodes
        names = survivors.array_names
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
