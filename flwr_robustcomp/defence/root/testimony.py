"""The nodes' cosines with the root: a round's `Testimony`, and the `Records` and `Trust` that sum it up."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import NamedTuple

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.implicit_gram import rough_dots
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.similarity import EarlyMean, robust_deviation
from flwr_robustcomp.strategies.core.round import Round

__all__ = [
    "BARRED",
    "FAVOURED",
    "MIDWAY",
    "Records",
    "Testimony",
    "Trust",
    "alignments",
    "chance_cosine",
    "cosines_with",
    "middle_third",
    "upper_tercile",
]

BARRED = -1
FAVOURED = 1

MIDWAY = 0.5
"""Below this share of a helpful update's cosine, an update is more likely to be useless than to be like that one."""

_STANDOUT = 2.0
"""A member of too large a favoured group is spared only if it leads by this multiple of the (trim + 1)-th largest lead."""


def _third(values: Matrix) -> int:
    return math.ceil(len(values) / 3)


def middle_third(values: Matrix) -> tuple[Matrix, Matrix]:
    """Return the lower and the upper tercile along the first axis.

    If a third of the values are honest, the lower one is at most an honest value, and the upper one at least one.
    """
    ordered, rank = np.sort(values, axis=0), (len(values) - 1) // 3
    return ordered[rank], ordered[-1 - rank]


def upper_tercile(values: Matrix) -> float:
    """Return the smallest of the highest third of the values, shape (m,)."""
    return float(middle_third(values)[1])


class Testimony(NamedTuple):
    """A round's measurements of m updates, above all their cosines with the root's. Each array has shape (m,)."""

    at_model: Matrix  # where the nodes began, so no reply changes another's cosine
    at_candidate: Matrix  # on the way of the planned step, where it shows what an update breaks
    alignment: Matrix  # with the sum of the other updates' directions instead, or 0 if that is negative
    long: Mask  # the updates that are far longer than the median
    fresh: Matrix  # how much they count: 1, or for a slow node's stand-in the share that the model has yet to follow
    chance: float  # the standard deviation of the cosine of unrelated directions

    @property
    def cosines(self) -> Matrix:
        """The mean of both. By the trapezoid rule, it says how much each update lowers the root's loss."""
        return (self.at_model + self.at_candidate) / 2

    def scores(self, earlier: Matrix) -> Matrix:
        """Return how many standard deviations each cosine is above the median, or the node's ``earlier`` average if more.

        Hindsight sees a single noisy update too, and it must not count twice. The scores fade as the median node stops helping.
        """
        median = np.median(self.cosines)
        deviation = max(robust_deviation(self.cosines), self.chance)
        now = (self.cosines - median) / deviation
        earlier_deviation = max(robust_deviation(earlier), self.chance)
        before = (earlier - np.median(earlier)) / earlier_deviation
        borne_out = np.clip(median / deviation, 0, 1)
        return np.asarray(self.fresh * borne_out * np.maximum(now, before))

    def damping(self, noise: float, sharp: float) -> Matrix:
        """Return factors that shorten the updates that overshoot: they help at the model, and harm at the candidate.

        A root with a sharp minimum sees that in every update. So only a larger turn than the calmest third's counts. Single
        honest updates overshoot too, and the later stages hold a minority, so half of the turns must be ``sharp``.
        """
        turn = self.at_model - self.at_candidate
        if not median_high(turn) > sharp:
            return np.ones_like(turn)
        calm_turn, _ = middle_third(turn)
        usual_turn = max(float(calm_turn), noise)
        factors = np.square(usual_turn / np.maximum(turn, usual_turn))
        overshoots = (self.at_model > noise) & (self.at_candidate < 0)
        return np.where(overshoots, factors, 1.0)


class Records(NamedTuple):
    """The history of m nodes with the root. Each field has shape (m,), and is zero for a new node."""

    replies: Matrix
    cosine: Matrix  # a moving average
    merit: Matrix  # an average that gives the first replies the most weight, like `EarlyMean`
    doubt: Matrix  # from 1 on, the node has no weight
    favour: Matrix  # `BARRED`, 0 or `FAVOURED`

    def after(self, cosines: Matrix, smoothing: float) -> Records:
        """Add a round's cosines to the averages. ``smoothing`` is their weight in the moving one."""
        replies = self.replies + 1
        cosine = self.cosine + np.maximum(smoothing, 1 / replies) * (cosines - self.cosine)
        merit = self.merit + (cosines - self.merit) / (replies * (1 + np.log(replies)))
        return self._replace(replies=replies, cosine=cosine, merit=merit)

    @property
    def weights(self) -> Matrix:
        """The factor on each node's weight. The least doubted third keep all of theirs, whoever was sampled."""
        weights = np.clip(1 - self.doubt, 0, 1)
        by_doubt = np.lexsort((-self.cosine, self.doubt))  # the higher cosine breaks a tie
        weights[by_doubt[: _third(weights)]] = 1
        return weights

    @property
    def lost(self) -> float:
        """The share of all weight that doubt has taken."""
        return 1 - float(self.weights.mean())

    @property
    def best(self) -> Mask:
        """A mask of the third of the nodes with the highest average cosines."""
        return self.cosine >= upper_tercile(self.cosine)

    @property
    def best_third(self) -> float:
        """The lower median of the highest third of the average cosines, or 0 if that is negative."""
        rank = _third(self.cosine) // 2
        return max(0.0, float(np.sort(self.cosine)[-1 - rank]))

    @property
    def advantage(self) -> Matrix:
        """How far each node's average cosine exceeds both zero and the median; at most 0 if it is barred from favour."""
        advantage = self.cosine - max(0.0, float(np.median(self.cosine)))
        return np.where(self.favour == BARRED, np.minimum(advantage, 0), advantage)

    def spared(self, trim: int) -> Mask:
        """Mark up to ``trim`` favoured nodes. A larger group vouches for itself; sparing a part would leave the rest alone."""
        favoured = (self.weights == 1) & (self.favour == FAVOURED)
        if favoured.sum() > trim:
            group_advantage = max(0.0, np.sort(self.advantage[favoured])[-1 - trim])
            favoured &= self.advantage > _STANDOUT * group_advantage
        return np.asarray(favoured)


@dataclass(frozen=True)
class Trust:
    """The `Records` of all nodes by id, and what the nodes have shown about the root."""

    nodes: Mapping[int, Sequence[float]] = field(default_factory=dict)
    agreement: EarlyMean = field(default_factory=EarlyMean)  # of the best third with the root
    noise: float = 0.0  # how much a node's cosine varies from round to round
    alert: float = 0.0  # 1 after a sign that many nodes attack, from where it fades

    def of(self, nodes: Sequence[int]) -> Records:
        """Return the records of a round's nodes."""
        unknown = [0.0] * len(Records._fields)
        return Records(*np.array([self.nodes.get(node, unknown) for node in nodes]).T)

    def with_agreement(self, cosines: Matrix) -> Trust:
        """Add a round's cosines at the model to the agreement. Attackers can only raise it above the best honest third's."""
        best_third = np.sort(cosines)[-_third(cosines) :]
        return replace(self, agreement=self.agreement.after(float(best_third.mean())))


_SHORTEST = 1e-18
"""The square of a smaller norm underflows in float32."""


def chance_cosine(round_: Round) -> float:
    """Return the standard deviation of the cosine of unrelated updates."""
    return 1 / math.sqrt(round_.folding.dimension)


def cosines_with(survivors: Survivors, direction: Tensor) -> Matrix:
    """Return the cosines of the packed updates with a unit vector, shape (m,)."""
    norms = survivors.updates.norms
    spans = survivors.round_.by_span()
    products = sum(rough_dots(span.compressor, payloads, direction[span.start : span.stop]) for span, payloads in spans)
    cosines = np.nan_to_num(products / np.where(norms > 0, norms, 1))
    return np.asarray(np.clip(cosines, -1, 1))


def alignments(survivors: Survivors) -> Matrix:
    """Return each update's cosine with the sum of the others' directions, or 0 if that is negative; shape (m,)."""
    norms = survivors.updates.norms
    moving = norms > _SHORTEST
    to_unit_length = np.divide(1, norms, out=np.zeros_like(norms), where=moving)
    total = survivors.round_.sum(to_unit_length.tolist())
    length = vector_norm(total, 2)
    if not 0 < length < math.inf:
        return np.zeros_like(norms)
    with_total = length * cosines_with(survivors, total.div_(length))
    of_others = np.sqrt(np.maximum(length**2 - 2 * with_total + 1, 1))  # at least 1: updates that cancel have no direction
    return np.asarray(np.clip((with_total - 1) / of_others, 0, 1))
