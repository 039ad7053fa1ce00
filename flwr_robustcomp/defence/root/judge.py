"""`Judge`, the rule that turns the nodes' cosines with the root into doubt and favour."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from numbers import Real
from statistics import median_high, median_low

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.defence.root.testimony import BARRED, FAVOURED, MIDWAY, Records, Testimony, Trust, upper_tercile
from flwr_robustcomp.defence.stage import check_tuned, tuned
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.similarity import robust_deviation

_AGREEMENT_FACTOR = 2.0
"""Similar data explain an alignment of up to the square of this multiple of the best third's agreement with the root."""

_MOST_EXPLAINED = 2 / 3
"""No agreement explains more alignment than this."""

_MEAN_ALIGNMENT = 0.5
"""The updates have a common direction if their mean alignment exceeds this share of `MajoritySigns.alignment`."""

_LEAST_OPPOSITION = 2.0
"""The best third and the median node oppose each other if both are this many deviations from zero."""

_LEAST_GAP = 3 / 4
"""Two camps are tight if the gap between them is more than this share of the range of all cosines."""

_LASTING_SHARE = 3 / 4
"""The best third's help lasts while it is at least this share of what it was early on."""


@dataclass(frozen=True)
class MajoritySigns:
    """Four tests for an attacking majority. Honest nodes whose data the root lacks look much the same, so all are cautious.

    Each catches another kind of attack: `collude` copies of one update, `cancel` reversed updates and wrong labels, `split`
    updates that help a little less than honest ones, and `neglect` a model that is kept from learning.

    Parameters
    ----------
    alignment : float
        The least alignment at which updates move together.
    stalemate : float
        The share of the best third's cosine that honest nodes reach on average while a new model learns.
    own_data : float
        From this cosine on, the examples may be a node's own, to which the others are neutral at best.
    separation : float
        The log-likelihood ratio from which the median node and the best third are two camps.
    lasting_help : (float, float)
        The cosines of the best third between which `neglect` rises from 0 to 1.
    """

    alignment: float = tuned(0.1, least=0, most=1)
    stalemate: float = tuned(0.22, least=0, most=1)
    own_data: float = tuned(0.55, least=0, most=1)
    separation: float = tuned(14.0, least=0)
    lasting_help: tuple[float, float] = (0.35, 0.5)

    def __post_init__(self) -> None:
        check_tuned(self, "root-witness.judge.signs")
        ramp = self.lasting_help
        is_pair = isinstance(ramp, tuple | list) and len(ramp) == 2 and all(isinstance(end, Real) for end in ramp)
        is_ramp = is_pair and 0 <= ramp[0] <= ramp[1] <= 1
        require(is_ramp, "lasting_help of 'root-witness.judge.signs'", ramp, "two ascending numbers in [0, 1]")

    def collusion(self, records: Records, testimony: Testimony, agreement: float) -> Matrix:
        """Return, from 0 to 1, how far each update moves with the other nodes but without the best third.

        Similar data also align updates, but only about as well as they give the best third its ``agreement`` with the root.
        """
        explained = min((_AGREEMENT_FACTOR * agreement) ** 2, _MOST_EXPLAINED)
        excess = testimony.alignment - np.median(testimony.alignment[records.best])
        return np.interp(excess, (explained, 1), (0, 1))

    def collude(self, collusion: Matrix) -> bool:
        """Whether most nodes collude."""
        return bool(median_high(collusion) > self.alignment)

    def cancel(self, records: Records, testimony: Testimony, deviation: float, *, is_early: bool) -> bool:
        """Whether the nodes undo the best third's help. Honest nodes do once the model has settled, but they do no more."""
        mean = records.cosine.mean()
        is_one_sided = max(records.cosine.max(), records.merit.max()) > self.own_data
        expects_progress = is_early and not is_one_sided
        if expects_progress and self._move_without_best_third(records, testimony):
            return bool(mean < self.stalemate * records.best_third)
        opposition = min(records.best_third, -median_low(records.cosine))
        leeway = 0.0 if expects_progress else deviation
        return bool(opposition > _LEAST_OPPOSITION * deviation and mean < -leeway)

    def _move_without_best_third(self, records: Records, testimony: Testimony) -> bool:
        """Whether the updates have a common direction that the best third do not share, as where most labels are wrong."""
        are_aligned = testimony.alignment.mean() > _MEAN_ALIGNMENT * self.alignment
        best_are_aligned = np.median(testimony.alignment[records.best]) > self.alignment
        return bool(are_aligned and not best_are_aligned)

    def split(self, records: Records, deviation: float, strongest: float) -> bool:
        """Whether the nodes form two tight camps, of which the larger one helps the root clearly less."""
        tercile = max(0.0, upper_tercile(records.cosine))
        gap = tercile - median_low(records.cosine)
        evidence = min(tercile / deviation, strongest) * gap / deviation
        return bool(evidence > self.separation and gap > _LEAST_GAP * np.ptp(records.cosine))

    def neglect(self, records: Records, testimony: Testimony) -> float:
        """Return, from 0 to 1, how much help the best third keeps offering, while most nodes offer less than half of it.

        A model that learns uses that help up. Attackers can stay below the other signs, but a ruined model shows this one.
        """
        tercile = upper_tercile(records.cosine)
        is_fading = upper_tercile(testimony.cosines) < _LASTING_SHARE * upper_tercile(records.merit)
        if is_fading or median_low(records.cosine) > MIDWAY * tercile:
            return 0.0
        return float(np.interp(tercile, self.lasting_help, (0, 1)))


_WARM_UP_ROUNDS = 3
"""For so many rounds, lasting help is no sign of a majority: a new model has much to learn from any node like the root."""

_PROVEN_REPLIES = 3
"""A node needs so many replies before its past help earns it patience."""

_SLOW = 0.5
"""The alert fades, and a proven node gains doubt, at this share of `Judge.smoothing` a round."""

_MINORITY = 1 / 3
"""The alert fades only while doubt has taken at most this share of the weight."""


@dataclass(frozen=True)
class Judge:
    """Test each update for whether it helps the root as much as the median one does, or not at all, and sum the evidence up.

    This is Page's (1954) CUSUM test. With c a node's recent cosine, s the median's (the *standard*), and d the *deviation* of
    a cosine, the log-likelihood ratio of the update being useless is

        evidence = (s / d) (s / 2 - c) / d,    and    doubt <- doubt + (evidence - allowance) / conviction.

    So the root counts against a node only as far as most nodes bear it out. Honest nodes that have settled are neutral to any
    root, however biased. After one of the ``signs`` that most nodes attack, the *alert* puts the best third in the place of
    both s and s / 2, and collusion adds to the doubt. A node whose cosine clearly leads the median is *favoured*.

    Parameters
    ----------
    smoothing : float
        The weight of a round in the moving averages, and the most doubt that a reply takes back. A node that has helped for a
        while loses doubt without that limit, and gains at most half as much a round. The alert fades by that half too.
    most_noise : float
        The deviation is measured, but only up to this, because attackers can inflate it.
    clear, strongest : float
        So many deviations are a clear difference, and the most that s / d counts.
    pardon : float
        The allowance of each reply, except under the alert. A node with its full weight gets ``clear`` in addition.
    conviction, most_doubt : float
        The evidence that excludes a node, and how many times as much is remembered.
    signs : MajoritySigns
        The tests for an attacking majority.
    """

    smoothing: float = tuned(0.2, least=0.001, most=1)
    most_noise: float = tuned(0.1, least=0.001, most=1)
    clear: float = tuned(3.0, least=1)
    strongest: float = tuned(5.0, least=1)
    pardon: float = tuned(2.0, least=0)
    conviction: float = tuned(7.0, least=1)
    most_doubt: float = tuned(3.0, least=1)
    signs: MajoritySigns = field(default_factory=MajoritySigns)

    def __post_init__(self) -> None:
        check_tuned(self, "root-witness.judge")
        require(isinstance(self.signs, MajoritySigns), "signs of 'root-witness.judge'", self.signs, "a MajoritySigns")

    def __call__(self, trust: Trust, nodes: Sequence[int], testimony: Testimony) -> Trust:
        """Return the trust after a round's testimony."""
        before = trust.of(nodes)
        records = before.after(testimony.cosines, self.smoothing)
        noise = min(self._noise(trust, before, testimony), self.most_noise)
        deviation = max(noise, self._scatter(records), testimony.chance)

        collusion = self.signs.collusion(records, testimony, trust.agreement.value)
        alert = self._alert(trust, records, testimony, collusion, deviation)
        allowance = self.pardon * (1 - alert) + self.clear * records.weights
        excess = self._evidence(records, testimony, deviation, alert) - allowance
        change = self._paced(excess / self.conviction + alert * collusion, records, collusion)

        records = records._replace(doubt=np.clip(before.doubt + testimony.fresh * change, 0, self.most_doubt))
        records = records._replace(favour=self._favour(records, testimony, deviation))
        by_node = dict(zip(nodes, np.transpose(records).tolist(), strict=True))
        return replace(trust, nodes={**trust.nodes, **by_node}, noise=noise, alert=alert)

    def _noise(self, trust: Trust, before: Records, testimony: Testimony) -> float:
        """Return how much a node's cosine varies between rounds. At first, assume that the larger cosines are just clear."""
        if not trust.nodes:
            return upper_tercile(abs(testimony.at_model)) / self.clear
        weight = max(self.smoothing, 1 / trust.agreement.rounds)
        latest_noise = robust_deviation(testimony.cosines - before.cosine)
        return trust.noise + weight * (latest_noise - trust.noise)

    def _scatter(self, records: Records) -> float:
        """Return how much the average cosine varies between nodes. Honest ones differ so much from a one-sided sample."""
        return min(robust_deviation(records.cosine), self.most_noise)

    def _alert(self, trust: Trust, records: Records, testimony: Testimony, collusion: Matrix, deviation: float) -> float:
        """Return 1 after a sign that most nodes attack, and otherwise what is left of the last alert."""
        is_early = trust.agreement.rounds <= 1 / self.smoothing
        has_sign = (
            self.signs.collude(collusion)
            or self.signs.cancel(records, testimony, deviation, is_early=is_early)
            or self.signs.split(records, deviation, self.strongest)
        )
        if has_sign and records.best_third > deviation:
            return 1.0
        alert = trust.alert
        if not self._holds_alert(records):
            alert *= 1 - _SLOW * self.smoothing
        if trust.agreement.rounds > _WARM_UP_ROUNDS:
            alert = max(alert, self.signs.neglect(records, testimony))
        return alert

    def _holds_alert(self, records: Records) -> bool:
        """Whether many nodes are doubted. The signs vanish with the attackers' weight, so the alert must then stay."""
        return records.lost > _MINORITY

    def _evidence(self, records: Records, testimony: Testimony, deviation: float, alert: float) -> Matrix:
        """Return the log-likelihood ratio of each update being useless or, under the alert, worse than the best third."""
        recent = (records.cosine + testimony.cosines) / 2  # one round has outliers, and the average alone would miss a strike
        tercile = upper_tercile(recent)
        median = max(0.0, min(median_high(recent), median_high(records.cosine)))
        standard = np.interp(alert, (0, 1), (median, max(records.best_third, deviation)))
        expected = np.interp(alert, (0, 1), (min(MIDWAY * median, tercile), tercile))
        strength = min(standard / deviation, self.strongest)
        return np.asarray(strength * (expected - recent) / deviation)

    def _paced(self, change: Matrix, records: Records, collusion: Matrix) -> Matrix:
        """Let doubt come fast and go slowly, but the other way round for nodes that have helped for a while.

        Two honest groups pull against each other, and the root sides with whichever is losing. It must not swing between them.
        """
        gets_patience = self._has_helped(records) & ~self._is_hostile(records, collusion)
        slow_rise = np.minimum(change, _SLOW * self.smoothing)
        return np.where(gets_patience, slow_rise, self._slow_fall(change))

    def _slow_fall(self, change: Matrix) -> Matrix:
        """Limit the doubt that a reply takes back, so that one good round does not restore an attacker."""
        return np.maximum(change, -self.smoothing)

    def _has_helped(self, records: Records) -> Mask:
        """Mark the nodes whose early cosines reached half of the mean's size."""
        return np.asarray((records.replies >= _PROVEN_REPLIES) & (records.merit > MIDWAY * abs(records.merit.mean())))

    def _is_hostile(self, records: Records, collusion: Matrix) -> Mask:
        """Mark the nodes that collude, or that clearly oppose the root. Patience would shield a majority that turns late."""
        return np.asarray((collusion > self.signs.alignment) | (records.cosine < -self.clear * self.most_noise))

    def _favour(self, records: Records, testimony: Testimony, deviation: float) -> Matrix:
        """Favour a node from a clear lead on, until it is doubted. Bar it for good after an exclusion or a suspect start.

        A site with rare classes has such a lead, and the later stages would otherwise hold it back.
        """
        unit = min(deviation, self.most_noise)
        leads = records.advantage > self.clear * unit
        is_excluded = records.doubt >= 1
        barred = (records.favour == BARRED) | is_excluded | self._starts_badly(records, testimony, leads, unit)
        favoured = (leads | (records.favour == FAVOURED)) & (records.doubt == 0)
        return np.select([barred, favoured], [BARRED, FAVOURED], 0.0)

    def _starts_badly(self, records: Records, testimony: Testimony, leads: Mask, unit: float) -> Mask:
        """Mark the new nodes that oppose the root, that arrive while most do, or that lead at once.

        A node that leads at once resembles a one-sided sample, unless its long update shows that its data are new to the model.
        The later stages spare a favoured node, so an attacker, such as one with wrong labels, must not become one.
        """
        opposes = np.minimum(testimony.at_model, np.median(testimony.cosines)) < -unit
        resembles_sample = leads & ~testimony.long
        return np.asarray((records.replies == 1) & (opposes | resembles_sample))
