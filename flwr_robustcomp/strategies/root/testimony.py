"""The rule that turns the nodes' cosines with the root into doubt and favour, and by which the nodes check the root."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.cosines import robust_deviation
from flwr_robustcomp.filters.early_mean import EarlyMean

__all__ = ["Judge", "Records", "Testimony", "Trust", "middle_third"]

_BARRED, _FAVOURED = -1, 1


def middle_third(values: Matrix) -> tuple[Matrix, Matrix]:
    """Return the lower and the upper tercile along the first axis.

    If a third of the values are honest, the lower one is at most an honest value, and the upper one at least one.
    """
    ordered, rank = np.sort(values, axis=0), (len(values) - 1) // 3
    return ordered[rank], ordered[-1 - rank]


class Testimony(NamedTuple):
    """What a round shows about m updates: first of all, their cosines with the root's. Each array has shape (m,)."""

    at_model: Matrix  # where the nodes began, so no reply changes another's cosine
    at_candidate: Matrix  # on the way of the planned step, where it shows what an update breaks
    alignment: Matrix  # with the sum of the other updates' directions instead, or 0 if that is negative
    standings: Matrix  # the other witness: each node's standing in hindsight (`Reputation`)
    long: Mask  # the updates that are far longer than the median
    fresh: Matrix  # how much they count: 1, or for a slow node's stand-in the share that the model has yet to follow
    trim: int  # how many attackers the other stages expect
    chance: float  # the standard deviation of the cosine of unrelated directions

    @property
    def cosines(self) -> Matrix:
        """The mean of both. By the trapezoid rule, it says how much each update lowers the root's loss."""
        return (self.at_model + self.at_candidate) / 2


class Records(NamedTuple):
    """What is known of m nodes. Each field has shape (m,), and is zero for a new node."""

    replies: Matrix
    cosine: Matrix  # a moving average
    merit: Matrix  # an average that gives the first replies the most weight, like `EarlyMean`
    doubt: Matrix  # from 1 on, the node has no weight
    favour: Matrix  # `_BARRED`, 0 or `_FAVOURED`

    @property
    def weights(self) -> Matrix:
        """The factor on each node's weight. The least doubted third keep all of theirs, whoever was sampled."""
        weights = np.clip(1 - self.doubt, 0, 1)
        weights[np.lexsort((-self.cosine, self.doubt))[: math.ceil(len(weights) / 3)]] = 1
        return weights

    @property
    def lost(self) -> float:
        """The share of all weight that doubt has taken."""
        return 1 - float(self.weights.mean())

    @property
    def best(self) -> Mask:
        """A mask of the third of the nodes with the highest average cosines."""
        return self.cosine >= middle_third(self.cosine)[1]

    @property
    def best_third(self) -> float:
        """The lower median of the highest third of the average cosines, or 0 if that is negative."""
        return max(0.0, float(np.sort(self.cosine)[-1 - math.ceil(len(self.cosine) / 3) // 2]))

    @property
    def lead(self) -> Matrix:
        """How far each node's average cosine exceeds both zero and the median; at most 0 if it is barred from favour."""
        lead = self.cosine - max(0.0, float(np.median(self.cosine)))
        return np.where(self.favour == _BARRED, np.minimum(lead, 0), lead)


@dataclass(frozen=True)
class Trust:
    """The `Records` of all nodes by id, and what the nodes have shown about the root."""

    nodes: Mapping[int, Sequence[float]] = field(default_factory=dict)
    agreement: EarlyMean = field(default_factory=EarlyMean)  # of the best third with the root
    consensus: EarlyMean = field(default_factory=EarlyMean)  # the same of all nodes
    noise: float = 0.0  # how much a node's cosine varies from round to round
    alert: float = 0.0  # 1 after a sign that many nodes attack, from where it fades

    def of(self, nodes: Sequence[int]) -> Records:
        """Return the records of a round's nodes."""
        unknown = [0.0] * len(Records._fields)
        return Records(*np.array([self.nodes.get(node, unknown) for node in nodes]).T)

    def checked(self, cosines: Matrix) -> Trust:
        """Add a round's cosines at the model to the agreement. Attackers can only raise it above the best honest third's."""
        best_third = np.sort(cosines)[-math.ceil(len(cosines) / 3) :]
        agreement = self.agreement.after(float(best_third.mean()))
        return replace(self, agreement=agreement, consensus=self.consensus.after(float(cosines.mean())))


@dataclass(frozen=True)
class Judge:
    """Test each update for whether it helps the root as much as the best third do, or not at all, and sum the evidence up.

    This is Page's (1954) CUSUM test. The log-likelihood ratio grows with the best third's cosine, so the root counts against a
    node only as far as other nodes bear it out. Honest nodes that have settled are neutral to any root, however biased.

    A sample that lacks a node's classes still makes it look like a mild attacker. So much evidence is put down to bias, unless
    hindsight doubts the node too, or the *alert* says that many nodes attack.

    Parameters
    ----------
    smoothing : float
        The weight of a round in the moving averages, and the most doubt that a reply takes back.
    spread, most_noise : float
        The *deviation* of a cosine is measured, up to ``most_noise``. It begins at the share ``spread`` of the cosines' size.
        It is at least that share of the best node's lead, which is large if the examples are that node's own.
    weakest, strongest : float
        The limits, in deviations, within which the best third's cosine counts. The lower one is for nodes in doubt.
    pardon, chance, bias : float
        The evidence that is free in each reply. The last two shrink with the node's weight.
    hindsight : float
        At a standing so far below the median, nothing is put down to bias.
    stalemate : float
        The alert rises if, early in the run, all nodes together have under this share of the best third's agreement.
    split : float
        It also rises if the median collusion exceeds this, or the cosines' upper tercile times its distance from the median.
    kinship : float
        Similar data explain an alignment of up to the square of this multiple of that agreement. More is collusion.
    conviction, most_doubt : float
        The evidence that excludes a node, and how many times as much is remembered.
    favour : float
        The lead, in deviations, from which a node is favoured.
    """

    smoothing: float = 0.2
    spread: float = 0.3
    most_noise: float = 0.1
    weakest: float = 1.5
    strongest: float = 5.0
    pardon: float = 2.0
    chance: float = 3.0
    bias: float = 26.0
    hindsight: float = 5.0
    stalemate: float = 0.22
    split: float = 0.1
    kinship: float = 2.0
    conviction: float = 7.0
    most_doubt: float = 3.0
    favour: float = 3.0

    def __call__(self, trust: Trust, nodes: Sequence[int], testimony: Testimony) -> Trust:
        """Return the trust after a round's testimony."""
        before = trust.of(nodes)
        replies = before.replies + 1
        average = before.cosine + np.maximum(self.smoothing, 1 / replies) * (testimony.cosines - before.cosine)
        merit = before.merit + (testimony.cosines - before.merit) / (replies * (1 + np.log(replies)))
        now = before._replace(replies=replies, cosine=average, merit=merit)

        noise = min(self._noise(trust, before, testimony), self.most_noise)
        scatter = min(max(noise, robust_deviation(average)), self.most_noise)
        deviation = max(scatter, self.spread * (average.max() - now.best_third), testimony.chance)
        collusion = self._collusion(trust, now, testimony)
        alert = 1.0 if self._many_attack(trust, now, testimony, collusion) else (1 - self.smoothing / 2) * trust.alert

        # The more of a majority is caught, the more is expected of the rest, and the less does collusion itself pass.
        severity = alert * min(1.0, 2 * now.lost)
        bias = (1 - alert) * self._bias(now, testimony, deviation)
        free = self.pardon * (1 - severity) + now.weights * (self.chance + bias)
        excess = self._evidence(now, testimony, deviation, max(severity, alert / 2)) - (1 - collusion) ** 2 * free
        change = self._paced(excess / self.conviction + severity * collusion, trust, now, collusion)
        now = now._replace(doubt=np.clip(before.doubt + testimony.fresh * change, 0, self.most_doubt))
        now = now._replace(favour=self._favour(now, testimony, deviation))
        records = dict(zip(nodes, np.transpose(now).tolist(), strict=True))
        return replace(trust, nodes={**trust.nodes, **records}, noise=noise, alert=alert)

    def _noise(self, trust: Trust, before: Records, testimony: Testimony) -> float:
        if not trust.nodes:
            return self.spread * float(middle_third(abs(testimony.at_model))[1])
        weight = max(self.smoothing, 1 / trust.agreement.rounds)
        return trust.noise + weight * (robust_deviation(testimony.cosines - before.cosine) - trust.noise)

    def _collusion(self, trust: Trust, records: Records, testimony: Testimony) -> Matrix:
        """Return, from 0 to 1, how far each update moves with the other nodes but without the best third."""
        explained = min((self.kinship * trust.agreement.value) ** 2, 1 - self.spread)
        return np.interp(testimony.alignment - np.median(testimony.alignment[records.best]), (explained, 1), (0, 1))

    def _many_attack(self, trust: Trust, records: Records, testimony: Testimony, collusion: Matrix) -> bool:
        """Whether half of the nodes are caught, collude, cancel the best third, or form a camp far below it."""
        if records.lost >= 1 / 2 or np.median(collusion) > self.split:
            return True
        is_early = trust.agreement.rounds <= 2 / self.smoothing  # later on, honest nodes cancel too
        cancel = trust.consensus.value < self.stalemate * trust.agreement.value
        best_agree_with_rest = np.median(testimony.alignment[records.best]) > self.split
        if cancel and (is_early or trust.alert == 1) and not best_agree_with_rest:
            return True
        upper = max(0.0, float(middle_third(records.cosine)[1]))
        gap = upper - np.median(records.cosine)
        return bool(upper * gap > self.split and gap > np.ptp(records.cosine) / 2)

    def _evidence(self, records: Records, testimony: Testimony, deviation: float, severity: float) -> Matrix:
        """Return the log-likelihood ratio of each update being useless."""
        recent = (records.cosine + testimony.cosines) / 2  # one round has outliers, and the average alone would miss a strike
        strength = np.clip(records.best_third / deviation, self.weakest * (1 - records.weights), self.strongest)
        expected = min(records.best_third * (1 + severity) / 2, float(middle_third(recent)[1]))
        return np.asarray(strength * (expected - recent) / deviation)

    def _bias(self, records: Records, testimony: Testimony, deviation: float) -> Matrix:
        """Return the evidence that a one-sided sample may explain. There is little of it where the nodes hardly differ."""
        bias = self.bias * min(1.0, deviation / self.most_noise) ** 2
        shares = np.clip(1 + (testimony.standings - np.median(testimony.standings)) / self.hindsight, 0, 1)
        if not records.weights.all():  # an attacker seldom comes alone
            shares[np.argsort(records.cosine)[: testimony.trim]] *= self.spread
        return np.asarray(bias * shares)

    def _paced(self, change: Matrix, trust: Trust, records: Records, collusion: Matrix) -> Matrix:
        """Let doubt come fast and go slowly, but the other way round for nodes that have helped for a while.

        Two honest groups pull against each other, and the root sides with whichever is losing. It must not swing between them.
        """
        helped = (records.replies > 2) & (records.merit > abs(trust.consensus.value) / 2)
        merited = helped & (collusion == 0) & (records.cosine > -self.spread)
        return np.where(merited, np.minimum(change, self.smoothing / 2), np.maximum(change, -self.smoothing))

    def _favour(self, records: Records, testimony: Testimony, deviation: float) -> Matrix:
        """Favour a node from a clear lead on, until it is doubted. Bar it for good after an exclusion or a suspect start.

        A node that leads at once resembles a one-sided sample, unless its long update shows that its data are new to the model.
        """
        unit = min(deviation, self.most_noise)
        leads = records.lead > self.favour * unit
        suspect = (leads & ~testimony.long) | (testimony.at_model < -unit) | (np.median(testimony.cosines) < -unit)
        barred = (records.favour == _BARRED) | (records.doubt >= 1) | (suspect & (records.replies == 1))
        favoured = (leads | (records.favour == _FAVOURED)) & (records.doubt == 0)
        return np.where(barred, _BARRED, favoured)
