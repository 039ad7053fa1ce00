"""`LengthClipping`, the stage that bounded the norms in releases 0.4.0 and 0.5.0."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.earlier.survivors import ClippedLengths, extended
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["ClippedLengths", "LengthClipping"]


@dataclass(frozen=True)
class LengthClipping(Stage):
    """Clip updates to ``margin`` times the (t + 1)-th largest norm, and limit the joint influence of t expected attackers.

    An update's influence is its weight times its norm. The t largest are `capped` at 45 % of the total; the rest are scaled up
    to preserve it. Later stages see each update clipped to the median norm, so they judge a large node by its direction.

    Nodes may follow different learning-rate schedules. So an update within an earlier round's radius is not clipped; this
    allowance decays by ``fading`` per round. If at most t updates are non-zero, the previous radius is reused.

    The stage adapts to the lowest recent coherence, ||sum x_i||^2 / sum ||x_i||^2, which is 1 for orthogonal updates. Near the
    optimum the updates cancel, the model settles where the influences balance, and attackers are hard to tell from honest
    nodes. So as coherence falls through the range ``cancelling``, reported sizes give way to equal weights, and clipped updates
    shrink further, by up to the factor ``margin``. Above that range the updates agree, and the step is scaled up to restore
    what the largest nodes lost. The range extends beyond 1, as updates that only undo an attacker's overshoot agree slightly.
    """

    margin: float = 1.5
    fading: float = 0.95
    cancelling: tuple[float, float] = (0.4, 2.0)

    name: ClassVar[str] = "length-clipping"
    limits_norms: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Compute the factor that clips each update's norm.

        The state holds the last clipping radius, a decaying maximum of past radii, and the lowest recent value of ||sum x||^2 /
        sum ||x||^2, which measures how well the updates x agree.
        """
        if not self.trim:
            return survivors, state
        trim, (radius, allowance) = survivors.expected(self.trim), state["radii"].tolist()
        vectors = cast("Vectors", survivors.filtered.vectors).scaled(survivors.length_factors * survivors.updates.scales)
        lengths, passed = vectors.norms, 0.0
        if vouched := min(self.margin * vectors.honest_norm(trim), survivors.limit):
            radius, passed, allowance = vouched, min(allowance, survivors.limit), max(vouched, self.fading * allowance)
        counted = np.where((lengths <= passed) | survivors.spared, 1.0, shortening(lengths, radius))
        judged = shortening(lengths, statistics.median_low(lengths[lengths > 0].tolist() or [0.0]))
        coherence, stretch = float(state["coherence"]) / self.fading, 1.0
        if trim and np.count_nonzero(terms := lengths * judged * (survivors.shares > 0)) > 2 * trim:
            terms /= terms.max()
            coherence = max(self.cancelling[0], min(coherence, _coherence(vectors, terms)))
            belief = float(np.interp(coherence, self.cancelling, (0.0, 1.0)))
            survivors = replace(survivors, updates=survivors.updates.evened(belief))
            counted = np.where(counted < 1, counted * (belief + (1 - belief) / self.margin), 1.0)
            stretch += max(0.0, 1 - self.cancelling[1] / coherence) * (_shortfall(survivors, counted, trim) - 1)
        survivors = extended(survivors, lengths=ClippedLengths(counted, judged, trim, radius, stretch))
        return survivors, {"radii": np.array([radius, allowance]), "coherence": np.array(coherence)}

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return at most the margin."""
        return min(bound, self.margin)

    def load(self, records: RecordDict) -> Any:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records) or {"radii": np.zeros(2), "coherence": np.array(np.inf)}
        return self.checked(state, radii=(2,), coherence=())


def _coherence(vectors: Vectors, lengths: Matrix) -> float:
    """Return ||sum x_i||^2 / sum ||x_i||^2 for the vectors scaled to these lengths."""
    norms = np.where(vectors.norms > 0, vectors.norms, 1)
    return float(lengths @ (vectors.cross_cosines(lengths) + lengths * (vectors.squares / norms / norms)) / (lengths @ lengths))


@np.errstate(over="ignore")  # a ratio of hostile norms may be infinite, and is then clipped
def _shortfall(survivors: Survivors, counted: Matrix, trim: int) -> float:
    """Return the factor, at least 1, by which the defence has shrunk the updates' example-weighted mean norm.

    It shrinks through the cap on example counts, and through norm clipping by the per-update factors ``counted``.

    The result is limited by two ratios, each the (``trim`` + 1)-th largest value over the median: one of the example counts,
    and one of the update norms. So it is 1 if the honest nodes have equal counts or equal norms.
    """
    updates, kept = survivors.updates, np.flatnonzero(survivors.weights * survivors.updates.norms)
    if updates.believed.all() or kept.size <= 2 * trim:
        return 1.0
    norms, sizes = updates.norms[kept], updates.sizes[kept]
    claimed, left = np.average(norms, weights=survivors.claimed_sizes[kept]), np.average(norms * counted[kept], weights=sizes)
    spread = min(np.sort(values)[-1 - trim] / statistics.median_low(values) for values in (sizes, norms))
    return float(np.clip(claimed, left, spread * left) / left) if left else 1.0
