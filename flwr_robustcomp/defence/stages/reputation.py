"""`Reputation`, the stage that weights each node by how its past updates were received."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes, tuned
from flwr_robustcomp.defence.survivors import OutsideScores, RelaxedLimits, Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.similarity import Cosines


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
    a score s from those (`Cosines.scores`), in standard deviations. The blame beyond chance of any `OutsideScores` is added.
    Over a node's replies, with k = 0 for the latest,

        standing = sum_k memory^k clip(s_k, -worst, chance) / sqrt(sum_k memory^2k),
        doubt = (the (t + 1)-th lowest standing) - tolerance - standing.

    A node with a positive doubt keeps exp(-doubt) of its weight, and none from a doubt of ``exclusion`` on. That affects at
    most t nodes. Their updates are still scored, so they can return.

    Under `RelaxedLimits`, mild opposition (`Directions.differing`) is no evidence, because a site that differs has to pull
    against the others once they have converged. It neither lowers a standing nor repairs it.

    Parameters
    ----------
    memory : float
        The factor by which a node's earlier scores decay with each new one.
    chance : float
        The most that a score counts for a node, so that help between strikes buys little. An update that opposes its own round
        by more than this lowers the standing at once, also that of a node without a past.
    worst : float
        The most that a score counts against a node.
    tolerance : float
        How far a standing may lie below the (t + 1)-th lowest without any doubt.
    exclusion : float
        The doubt from which a node has no weight.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import Reputation
    >>> updates = 1 + np.random.default_rng(0).normal(size=(5, 100))
    >>> updates[0] *= -1  # an ordinary norm, and the wrong direction
    >>> aggregate = Aggregator(trim=1, filters=[Reputation(memory=0.9)])
    >>> _ = aggregate(updates)
    >>> aggregate.weights
    {0: 0.0, 1: 0.25, 2: 0.25, 3: 0.25, 4: 0.25}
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
        is_relaxed = RelaxedLimits in survivors.notes
        outside = survivors.note(OutsideScores) or OutsideScores()
        excused = directions.differing if is_relaxed else ()
        hindsight = {node: score for node, score in directions.hindsight.items() if node not in excused}
        state = self._add_scores(state, self._with_blame(hindsight, outside.scores, excused))
        standings = np.array([state.get(node, _Scores()).standing for node in directions.nodes])
        judged = np.array([node not in excused for node in directions.nodes])
        standings[judged] += self._open_opposition(directions.cosines)[judged]
        newcomers = np.array([node not in state for node in directions.nodes])
        outvoted = judged & newcomers & self._outvoted(directions.cosines)
        standings[outvoted] = np.minimum(standings[outvoted], -self.worst)
        doubts = self._reference(standings, survivors.expected(self.trim), is_relaxed) - self.tolerance - standings
        doubts[[node in outside.cleared for node in directions.nodes]] = 0
        suspects = survivors.suspects(dict(zip(directions.nodes, doubts.tolist(), strict=True)), self.trim)
        factors = {node: math.exp(-doubt) if doubt < self.exclusion else 0.0 for node, doubt in suspects.items()}
        return survivors.weighted(factors, self.name), state

    def _with_blame(
        self, hindsight: Mapping[int, float], outside: Mapping[int, float], excused: Collection[int]
    ) -> Mapping[int, float]:
        """Add the ``outside`` blame beyond chance to the scores. An ``excused`` node has no other score, so its blame fades."""
        hindsight = {**hindsight, **{node: 0.0 for node in outside if node in excused}}
        blame = {node: score + self.chance for node, score in outside.items() if score < -self.chance}
        return {**hindsight, **{node: hindsight.get(node, 0.0) + score for node, score in blame.items()}}

    def _open_opposition(self, cosines: Cosines) -> Matrix:
        """Return the scores of this round's updates beyond chance, or 0. No later round judges a strike in the last one."""
        return np.asarray(np.minimum(0, cosines.scores(conformity=0) + self.chance))

    def _reference(self, standings: Matrix, trim: int, is_relaxed: bool) -> float:
        """Return the (trim + 1)-th lowest standing, and at most 0 under relaxed limits.

        An excused node earns no scores, so the others' rising standings would leave a site that differs behind.
        """
        reference = float(np.sort(standings)[min(trim, (len(standings) - 1) // 2)])
        if is_relaxed:
            return min(reference, 0.0)
        return reference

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

    def save(self, state: Mapping[int, _Scores]) -> Arrays:
        """Serialise the nodes' scores for a checkpoint."""
        if not state:
            return {}
        return {"nodes": ids_to_bytes(state), "scores": list(state.values())}

    def load(self, records: Arrays) -> Mapping[int, _Scores]:
        """Load and validate the nodes' scores."""
        state = super().load(records)
        if not state:
            return {}
        count = np.size(state.get("scores")) // 2
        self.finite(state, signed=["scores"], nodes=(count, 8), scores=(count, 2))
        return dict(zip(ids_from_bytes(state["nodes"]), map(_Scores._make, state["scores"].tolist()), strict=True))
