"""`Judge`, the rule that turns the nodes' cosines with the root into doubt and favour."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.cosines import robust_deviation
from flwr_robustcomp.strategies.root.majority import MajoritySigns
from flwr_robustcomp.strategies.root.testimony import BARRED, FAVOURED, Records, Testimony, Trust, middle_third

__all__ = ["Judge"]


@dataclass(frozen=True)
class Judge:
    """Test each update for whether it helps the root as much as the median one does, or not at all, and sum the evidence up.

    This is Page's (1954) CUSUM test. The log-likelihood ratio grows with the median cosine, so the root counts against a node
    only as far as most nodes bear it out. Honest nodes that have settled are neutral to any root, however biased.

    After a sign that most nodes attack, the *alert* puts the best third in the median's place.

    Parameters
    ----------
    smoothing : float
        The weight of a round in the moving averages, and the most doubt that a reply takes back.
    most_noise : float
        The *deviation* of a cosine is measured, but only up to this, because attackers can inflate it.
    clear, strongest : float
        So many deviations are a clear difference, and the most that the standard's cosine counts.
    pardon : float
        The evidence that is free in each reply. A node with its full weight also gets ``clear``.
    conviction, most_doubt : float
        The evidence that excludes a node, and how many times as much is remembered.
    """

    smoothing: float = 0.2
    most_noise: float = 0.1
    clear: float = 3.0
    strongest: float = 5.0
    pardon: float = 2.0
    conviction: float = 7.0
    most_doubt: float = 3.0
    signs: MajoritySigns = field(default_factory=MajoritySigns)

    def __call__(self, trust: Trust, nodes: Sequence[int], testimony: Testimony) -> Trust:
        """Return the trust after a round's testimony."""
        before = trust.of(nodes)
        records = before.after(testimony.cosines, self.smoothing)
        noise = min(self._noise(trust, before, testimony), self.most_noise)
        scatter = min(robust_deviation(records.cosine), self.most_noise)
        deviation = max(noise, scatter, testimony.chance)

        collusion = self.signs.collusion(records, testimony, trust.agreement.value)
        alert = self._alert(trust, records, testimony, collusion, deviation)
        free = self.pardon * (1 - alert) + self.clear * records.weights
        excess = self._evidence(records, testimony, deviation, alert) - free
        change = self._pace(excess / self.conviction + alert * collusion, records, collusion)
        change[self._missed(records, testimony, deviation)] = -self.most_doubt

        records = records._replace(doubt=np.clip(before.doubt + testimony.fresh * change, 0, self.most_doubt))
        records = records._replace(favour=self._favour(records, testimony, deviation))
        by_node = dict(zip(nodes, np.transpose(records).tolist(), strict=True))
        return replace(trust, nodes={**trust.nodes, **by_node}, noise=noise, alert=alert)

    def _noise(self, trust: Trust, before: Records, testimony: Testimony) -> float:
        """Return how much a node's cosine varies between rounds. At first, assume that the larger cosines are just clear."""
        if not trust.nodes:
            return float(middle_third(abs(testimony.at_model))[1]) / self.clear
        weight = max(self.smoothing, 1 / trust.agreement.rounds)
        return trust.noise + weight * (robust_deviation(testimony.cosines - before.cosine) - trust.noise)

    def _alert(self, trust: Trust, records: Records, testimony: Testimony, collusion: Matrix, deviation: float) -> float:
        """Return 1 after a sign that most nodes attack. The signs vanish with the attackers' weight, so it then stays."""
        is_early = trust.agreement.rounds <= 1 / self.smoothing
        if records.best_third > deviation and (
            self.signs.collude(collusion)
            or self.signs.cancel(records, testimony, deviation, is_early=is_early)
            or self.signs.split(records, deviation, self.strongest)
        ):
            return 1.0
        alert = trust.alert
        if records.lost <= 1 / 3:
            alert *= 1 - self.smoothing / 2
        if trust.agreement.rounds > 3:  # a new model has much to learn from any node that resembles the root
            alert = max(alert, self.signs.neglect(records, testimony))
        return alert

    def _evidence(self, records: Records, testimony: Testimony, deviation: float, alert: float) -> Matrix:
        """Return the log-likelihood ratio of each update being useless or, under the alert, worse than the best third."""
        recent = (records.cosine + testimony.cosines) / 2  # one round has outliers, and the average alone would miss a strike
        tercile = float(middle_third(recent)[1])
        median = max(0.0, min(median_high(recent), median_high(records.cosine)))
        standard = np.interp(alert, (0, 1), (median, max(records.best_third, deviation)))
        expected = np.interp(alert, (0, 1), (min(median / 2, tercile), tercile))
        strength = min(standard / deviation, self.strongest)
        return np.asarray(strength * (expected - recent) / deviation)

    def _pace(self, change: Matrix, records: Records, collusion: Matrix) -> Matrix:
        """Let doubt come fast and go slowly, but the other way round for nodes that have helped for a while.

        Two honest groups pull against each other, and the root sides with whichever is losing. It must not swing between them.
        """
        has_helped = (records.replies > 2) & (records.merit > abs(records.merit.mean()) / 2)
        is_hostile = (collusion > self.signs.alignment) | (records.cosine < -self.clear * self.most_noise)
        return np.where(has_helped & ~is_hostile, np.minimum(change, self.smoothing / 2), np.maximum(change, -self.smoothing))

    def _missed(self, records: Records, testimony: Testimony, deviation: float) -> Mask:
        """Mark the excluded nodes that clearly help while those with full weight do harm: the model lacks their data."""
        others_harm = np.median(testimony.at_model[records.weights == 1]) < -deviation
        helps = np.minimum(testimony.at_model, testimony.at_candidate) > self.clear * deviation
        return np.asarray((records.doubt >= 1) & (records.merit > 0) & helps & others_harm)

    def _favour(self, records: Records, testimony: Testimony, deviation: float) -> Matrix:
        """Favour a node from a clear lead on, until it is doubted. Bar it for good after an exclusion or a suspect start.

        A node that leads at once resembles a one-sided sample, unless its long update shows that its data are new to the model.
        """
        unit = min(deviation, self.most_noise)
        leads = records.lead > self.clear * unit
        opposes = np.minimum(testimony.at_model, np.median(testimony.cosines)) < -unit
        starts_badly = (records.replies == 1) & (opposes | (leads & ~testimony.long))
        barred = (records.favour == BARRED) | (records.doubt >= 1) | starts_badly
        favoured = (leads | (records.favour == FAVOURED)) & (records.doubt == 0)
        return np.select([barred, favoured], [BARRED, FAVOURED], 0.0)
