"""The default stages that decide how much each node counts."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NamedTuple

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.cosines import Cosines
from flwr_robustcomp.strategies.defence.context import RootVerdict
from flwr_robustcomp.strategies.defence.limits import NORM_MARGIN
from flwr_robustcomp.strategies.defence.stage import Stage, tuned
from flwr_robustcomp.strategies.defence.state import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.strategies.defence.summation import clipped_sum
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["LookalikeScreen", "Lookalikes", "Overreach", "Reputation", "SizeFading"]


@dataclass(frozen=True)
class SizeFading(Stage):
    """Let reported sizes give way to equal weights as the median cosine of the updates falls from ``agreement`` to zero.

    While the updates agree, sizes speed training up. Once they cancel, the weights decide where the model settles, and
    attackers claim the largest size. They also take the norm of the node that they harm most, with which one of them can cancel
    all others. So while the updates oppose each other, norms are clipped to ``margin`` times the median.
    """

    agreement: float = tuned(0.5, least=0.01, most=1)
    margin: float = tuned(NORM_MARGIN, least=1)

    name: ClassVar[str] = "size-fading"
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Move the sizes towards their mean, and the longest norms towards the median."""
        if survivors.directions is None:
            return survivors, state
        cosines = survivors.directions.cosines
        if cosines.are_opposed():
            survivors = self._clip_norms(survivors)
        belief = np.clip(np.median(cosines.pairs) / self.agreement, 0, 1)
        return replace(survivors, updates=survivors.updates.evened(float(belief))), state

    def _clip_norms(self, survivors: Survivors) -> Survivors:
        """Clip the updates, except those whose size the operator or a root vouches for."""
        full_norms = survivors.full_norms
        radius = self.margin * float(np.median(full_norms[full_norms > 0]))
        factors = np.where(survivors.updates.believed, 1.0, shortening(survivors.norms, radius))
        return survivors.shortened(factors, self.name)


@dataclass(frozen=True)
class Lookalikes(Stage):
    """Lower the weight of updates that deviate from the mean together, as those of colluders do.

    An update with k times as many lookalikes (`Cosines.lookalikes`) as allowed keeps 1 / k^2 of its weight. Allowed is
    ``margin`` times the median count, or the (t + 2)-th largest if that is more: so large a group is more than the attackers
    and a node that they imitate.
    """

    margin: float = tuned(1.1, least=1)

    name: ClassVar[str] = "lookalikes"
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Weight the updates."""
        return survivors.weighted(self._factors(survivors), self.name), state

    def _factors(self, survivors: Survivors) -> dict[int, float]:
        directions = survivors.directions
        if directions is None:
            return {}
        counts = directions.cosines.lookalikes()
        trim = min(survivors.expected(self.trim), (len(counts) - 1) // 2)
        allowed = max(self.margin * float(np.median(counts)), float(np.sort(counts)[-2 - trim]))
        factors = shortening(counts, allowed) ** 2
        return dict(zip(directions.nodes, factors.tolist(), strict=True))


@dataclass(frozen=True)
class LookalikeScreen(Lookalikes):
    """Like `Lookalikes`, but drop up to t updates that would keep less than ``least`` of their weight.

    A lower weight only delays a backdoor. Honest nodes seldom fall that low, unless a few share classes that the others lack.
    """

    least: float = tuned(0.5, least=0, most=1)

    name: ClassVar[str] = "lookalike-screen"

    def _factors(self, survivors: Survivors) -> dict[int, float]:
        factors = super()._factors(survivors)
        suspects = survivors.suspects({node: self.least - factor for node, factor in factors.items()}, self.trim)
        return factors | dict.fromkeys(suspects, 0.0)


class _Scores(NamedTuple):
    """A decaying sum of a node's scores, and the variance that chance would give it."""

    total: float = 0.0
    variance: float = 0.0

    @property
    def standing(self) -> float:
        """The sum in standard deviations."""
        return self.total / math.sqrt(max(1.0, self.variance))


@dataclass(frozen=True)
class Reputation(Stage):
    """Lower the weight of the nodes whose updates the others push back against in the next round.

    An attacker can match its cosines with this round's updates, but it cannot see the next round's in advance. Each update gets
    a score from those (`Cosines.scores`), and from the root if there is one. A node's standing sums its scores up. All
    parameters but ``memory`` are in standard deviations.

    Under `Leniency`, mild opposition by a site that has always differed (`Directions.differing`) is no evidence.
    It neither lowers a standing nor repairs it.

    Parameters
    ----------
    memory : float
        The factor by which a node's earlier scores decay with each new one.
    chance, worst : float
        A score counts up to ``chance``, and down to minus ``worst``, so that help between strikes buys little. An update that
        opposes its own round by more than ``chance`` lowers the standing at once, also that of a node without a past.
    tolerance, exclusion : float
        Where a standing is over ``tolerance`` below the (t + 1)-th lowest, the excess is the doubt. The node keeps exp(-doubt)
        of its weight, and none from a doubt of ``exclusion`` on. Its updates are still scored, so it can return.
    """

    memory: float = tuned(0.95, least=0, most=1)
    chance: float = tuned(2.0, least=0)
    worst: float = tuned(10.0, least=0)
    tolerance: float = tuned(1.5, least=0)
    exclusion: float = tuned(2.0, least=0)

    name: ClassVar[str] = "reputation"
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Mapping[int, _Scores]) -> tuple[Survivors, Mapping[int, _Scores]]:
        """Add the scores of the last round's updates to the state, and weight this round's."""
        directions = survivors.directions
        if directions is None:
            return survivors, state
        excused = directions.differing if survivors.lenient else ()
        hindsight = {node: score for node, score in directions.hindsight.items() if node not in excused}
        state = self._add_scores(state, self._with_root(hindsight, survivors.verdict, excused))
        standings = np.array([state.get(node, _Scores()).standing for node in directions.nodes])
        judged = np.array([node not in excused for node in directions.nodes])
        standings[judged] += np.minimum(0, directions.cosines.scores(conformity=0) + self.chance)[judged]
        newcomers = np.array([node not in state for node in directions.nodes])
        outvoted = judged & newcomers & self._outvoted(directions.cosines)
        standings[outvoted] = np.minimum(standings[outvoted], -self.worst)
        trim = min(survivors.expected(self.trim), (len(standings) - 1) // 2)
        reference = np.sort(standings)[trim]
        if survivors.lenient:  # the others' gains would leave an excused node behind
            reference = min(reference, 0.0)
        doubts = reference - self.tolerance - standings
        if survivors.verdict is not None:
            doubts[[node in survivors.verdict.favoured for node in directions.nodes]] = 0
        suspects = survivors.suspects(dict(zip(directions.nodes, doubts.tolist(), strict=True)), self.trim)
        factors = {node: math.exp(-doubt) if doubt < self.exclusion else 0.0 for node, doubt in suspects.items()}
        return survivors.weighted(factors, self.name), state

    def _with_root(
        self, hindsight: Mapping[int, float], verdict: RootVerdict | None, excused: Collection[int]
    ) -> Mapping[int, float]:
        """Add the root's blame beyond chance to the scores. The root alone scores the ``excused`` nodes, so its blame fades."""
        if verdict is None:
            return hindsight
        hindsight = {**hindsight, **{node: 0.0 for node in verdict.scores if node in excused}}
        blame = {node: score + self.chance for node, score in verdict.scores.items() if score < -self.chance}
        return {**hindsight, **{node: hindsight.get(node, 0.0) + score for node, score in blame.items()}}

    def _outvoted(self, cosines: Cosines) -> Mask:
        """Mark the updates that oppose others which all agree. Among few nodes, the pairs' spread hides them from the scores.

        Honest non-IID nodes come to look like that near the optimum, so this holds only against a node without a past.
        """
        opposed = cosines.support < -abs(np.median(cosines.support)) / 2
        others = cosines.pairs_among(~opposed)
        agree = others.size > 0 and others.min() > self.chance / math.sqrt(cosines.dimension)
        return np.asarray(opposed & agree)

    def _add_scores(self, state: Mapping[int, _Scores], scores: Mapping[int, float]) -> dict[int, _Scores]:
        state = dict(state)
        for node, score in scores.items():
            past = state.get(node, _Scores())
            counted = min(max(score, -self.worst), self.chance)
            state[node] = _Scores(self.memory * past.total + counted, self.memory**2 * past.variance + 1)
        return state

    def save(self, state: Mapping[int, _Scores]) -> RecordDict:
        """Serialise the nodes' scores for a checkpoint."""
        if not state:
            return RecordDict()
        return super().save({"nodes": ids_to_bytes(state), "scores": list(state.values())})

    def load(self, records: RecordDict) -> Mapping[int, _Scores]:
        """Load and validate the nodes' scores."""
        state = super().load(records)
        if not state:
            return {}
        count = np.size(state.get("scores")) // 2
        self.finite(state, signed=["scores"], nodes=(count, 8), scores=(count, 2))
        return dict(zip(ids_from_bytes(state["nodes"]), map(_Scores._make, state["scores"].tolist()), strict=True))


@dataclass(frozen=True)
class Overreach(Stage):
    """Drop an update whose shape the limits on arrays and coordinates change far more than the others'.

    Even when clipped, it would sit at the edge of the same ranges in every round, which is enough for a backdoor. It is dropped
    if its arrays' mean squared relative error exceeds the (t + 1)-th largest by ``share``. That mean weights an array by its
    norm and not by the square, because short arrays can be the most sensitive. `Leniency` switches it off.
    """

    share: float = tuned(0.15, least=0, most=1)

    name: ClassVar[str] = "overreach"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop such updates. If there are none, the sum that this takes is not computed again."""
        trim = survivors.attackers(self.trim)
        if not trim or survivors.lenient or not survivors.is_clipped:
            return survivors, state
        norms = survivors.round_.array_norms()
        cuts = clipped_sum(survivors).errors ** 2 * norms  # (m, arrays)
        lost = np.divide(cuts.sum(axis=1), norms.sum(axis=1), out=np.zeros(len(cuts)), where=norms.any(axis=1))
        excess = lost - np.sort(lost)[-1 - trim] - self.share
        suspects = survivors.suspects(survivors.by_node(excess), self.trim)
        worst_arrays = dict(zip(survivors.round_.nodes, cuts.argmax(axis=1), strict=True))
        return survivors.dropped_for({node: worst_arrays[node] for node in suspects}, self.name), state
