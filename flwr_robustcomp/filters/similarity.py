"""Statistics of how alike a round's updates are.

The default defence weights the nodes by their `Cosines` with witnesses, and averages such statistics over a run in an
`EarlyMean`. A report shows the `VectorSpread`: eigenvalue ratios and cosine quantiles.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.vectors import Matrix, Vectors, centred, is_rounding

AGREEING = 0.2
"""The cosine from which updates count as having a direction in common."""

_MAD_TO_DEVIATION = 1.4826
"""The standard deviation of a normal distribution over its median absolute deviation."""

_ROUNDING = 1e-4
"""A smaller squared distance between unit vectors may be a rounding error of float32."""


def robust_deviation(values: Matrix) -> float:
    """Estimate a standard deviation from the median absolute deviation, which a minority cannot make arbitrarily large."""
    centre = np.sort(values)[len(values) // 2]  # not a mean of two: one node of four is in half of the pairs
    return _MAD_TO_DEVIATION * float(np.sort(abs(values - centre))[(len(values) - 1) // 2])


def _lower_medians(values: Matrix, left_out: npt.NDArray[np.bool_]) -> Matrix:
    """Return the lower median of each row, without the entries that are ``left_out``."""
    ascending = np.sort(np.where(left_out, np.inf, values), axis=1)
    middles = (np.count_nonzero(~left_out, axis=1) - 1) // 2
    return np.asarray(ascending[np.arange(len(values)), middles])


def _fisher(cosines: Matrix) -> Matrix:
    """Return Fisher's transform. It leaves small cosines as they are, and gives large ones the same variance by chance."""
    return np.arctanh((1 - _ROUNDING) * cosines)


@dataclass(frozen=True)
class Cosines:
    """The cosines of m updates with those of w witnesses, from the same round or the next.

    Attributes
    ----------
    values : numpy.ndarray, shape (m, w)
    same_node : numpy.ndarray of bool, shape (m, w)
        Marks the pairs of one node, which is no witness for itself.
    trim : int
        How many witnesses may be Byzantine; at least 1, and below w / 2.
    dimension : int
        The length of the updates. Unrelated ones have cosines of about 1 / sqrt(dimension).
    least_deviation : float
        The smallest unit of the `scores`. A deviation that is estimated from a few nodes can be near zero by chance.
    """

    values: Matrix
    same_node: npt.NDArray[np.bool_]
    trim: int
    dimension: int
    least_deviation: float = 0.0

    @property
    def pairs(self) -> Matrix:
        """The cosines between different nodes, flattened."""
        return self.values[~self.same_node]

    def pairs_among(self, chosen: npt.NDArray[np.bool_]) -> Matrix:
        """Return the `pairs` within the updates of a mask, shape (m,). The witnesses must be among the updates."""
        witness_rows = self.same_node.argmax(axis=0)
        return self.values[np.outer(chosen, chosen[witness_rows]) & ~self.same_node]

    def weighted_sums(self, weights: Matrix) -> Matrix:
        """Estimate each update's weighted sum of cosines with all other updates, from the witnesses among them; shape (m,)."""
        of_witnesses = np.where(self.same_node, 0.0, weights[self.same_node.argmax(axis=0)])  # (m, w)
        totals = of_witnesses.sum(axis=1)
        means = (of_witnesses * self.values).sum(axis=1) / np.where(totals > 0, totals, 1)
        return np.asarray(means * (weights.sum() - weights))

    def agreement(self) -> float:
        """Return the median over the updates of their median cosine with the witnesses.

        Both are lower medians. So attackers cannot raise it above the highest cosine of two honest updates. With 2 ``trim`` + 2
        witnesses or more, they cannot push it below the lowest either.
        """
        return self._median_by_row(self.values)

    def follow(self, majority: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
        """Mark the updates that point the way of those in the mask ``majority``, shape (m,). No other update is a witness.

        Their median cosine with the majority is beyond chance, and over half of what is usual within it. A majority without
        a direction has no followers.
        """
        heard = majority[self.same_node.argmax(axis=0)]
        if np.count_nonzero(heard) < 2:
            return np.zeros_like(majority)
        medians = _lower_medians(self.values, self.same_node | ~heard)
        usual = np.median(medians[majority])
        chance = self.dimension**-0.5
        if usual <= chance:
            return np.zeros_like(majority)
        return np.asarray(medians > max(usual / 2, chance))

    def _median_by_row(self, values: Matrix) -> float:
        """Return the lower median of the rows' lower medians, without the pairs of one node."""
        return float(statistics.median_low(_lower_medians(values, self.same_node)))

    def _pair_deviation(self, values: Matrix) -> float:
        """Estimate the standard deviation of the pairs' ``values``, shape (m, w).

        Attackers can be in about half of the pairs, as two of seven nodes or three of twelve are. Their share of each row and
        of the rows is far smaller, so the medians are then taken by row. With up to four witnesses, a row is too short.
        """
        witnesses = self.values.shape[1]
        honest_share = math.comb(witnesses - self.trim, 2) / math.comb(witnesses, 2)
        if witnesses <= 4 or honest_share >= 3 / 5:
            return robust_deviation(values[~self.same_node])
        centre = -self._median_by_row(-values)  # the upper median, as in `robust_deviation`
        return _MAD_TO_DEVIATION * self._median_by_row(abs(values - centre))

    @functools.cached_property
    def support(self) -> Matrix:
        """Each update's mean cosine with the witnesses, shape (m,), without the praise and blame that attackers can give.

        The node's own cosine and its ``trim`` - 1 highest are left out. Its ``trim`` lowest count like the next one. So an
        attacker gets at most its best honest cosine, and an honest node at least its worst. The scale is Fisher's.
        """
        ascending = np.sort(np.where(self.same_node, np.inf, _fisher(self.values)), axis=1)
        without_praise = ascending[:, : -self.trim]
        without_blame = np.maximum(without_praise, ascending[:, [self.trim]])
        return np.asarray(without_blame.mean(axis=1))

    @property
    def conformity(self) -> Matrix:
        """Each update's `support` over the median one, limited to [0, 1]; shape (m,). It is 1 if the updates cancel."""
        usual = np.median(self.support)
        if usual <= 0:
            return np.ones_like(self.support)
        return np.asarray(np.clip(self.support, 0, usual) / usual)

    def lead(self, trim: int) -> Matrix:
        """Return how far each update's `support` is above the (trim + 1)-th highest, beyond the cosines' spread; shape (m,)."""
        ordinary = np.sort(self.support)[-1 - trim] + self._pair_deviation(_fisher(self.values))
        return np.asarray(np.maximum(0, self.support - ordinary))

    def scores(self, conformity: Matrix | float, lead: Matrix | float = 0.0, leeway: float = 1.0) -> Matrix:
        """Return by how many standard deviations each update's `support` exceeds what is expected of it; shape (m,).

        At a ``conformity`` of 1, that is the median support. A site with unusual data never had much in common with the others.
        So at 0, anything scores zero down to ``leeway`` deviations below zero, or below the median if that is negative.

        An update that had a ``lead`` in its own round must keep it. An attacker who copies from the others' replies agrees with
        their noise, which the next round does not repeat.
        """
        usual = np.median(self.support)
        standard_error = self._pair_deviation(_fisher(self.values)) / math.sqrt(self.values.shape[1] - self.trim)
        deviation = max(robust_deviation(self.support), standard_error, self.dimension**-0.5, self.least_deviation)
        lowest = np.minimum(usual, conformity * usual) - (1 - conformity) * leeway * deviation
        expected = np.clip(self.support, lowest + lead, usual + lead)
        return np.asarray((self.support - expected) / deviation)

    def oppose_mildly(self, agreement: float) -> npt.NDArray[np.bool_]:
        """Mark the updates whose `support` is negative, but no more so than convergence explains; shape (m,).

        As a model converges, the updates come to cancel. A site that needs other weights than the rest then has to oppose them,
        by at most what the median support has lost since it was ``agreement``.
        """
        lost = agreement - np.median(self.support)
        return np.asarray((-lost <= self.support) & (self.support < 0))

    def have_direction(self) -> bool:
        """Whether most updates point one way. Unlike the `agreement`, one reversed update of three cannot hide that."""
        return bool(np.median(self.support) >= AGREEING)

    def are_opposed(self) -> bool:
        """Whether the median `support` is negative beyond chance, as among non-IID nodes near the optimum."""
        return bool(np.median(self.support) < -1 / math.sqrt(self.dimension))

    def change(self) -> float:
        """Return 1 minus the median cosine of an update with its own node's next one; 1 if attackers could set that median."""
        own = self.values[self.same_node]
        if len(own) <= 2 * self.trim:
            return 1.0
        return 1 - float(np.median(own))

    def consistency(self, fresh: npt.NDArray[np.bool_]) -> float | None:
        """Return the lower median cosine of an update with its own node's next one; None if attackers could set that.

        Only the rows of the mask ``fresh`` count, because a stand-in repeats its node's last update.
        """
        own = self.values[self.same_node & fresh[:, None]]
        if len(own) <= 2 * self.trim:
            return None
        return float(statistics.median_low(own))

    def spread(self) -> float:
        """Return the standard deviation of the cosines beyond chance: near 0 for IID nodes, and 0.3 for very non-IID ones."""
        return math.sqrt(max(0.0, self._pair_deviation(self.values) ** 2 - 1 / self.dimension))

    def lookalikes(self) -> Matrix:
        """Count the updates that deviate from the mean direction as each one does, itself included; shape (m,).

        Another update counts by the squared correlation of the two deviations, if that is positive. So k colluders count about
        k each, and the honest nodes that pull against them add nothing. The witnesses must be among the updates.
        """
        updates, witnesses = self.values.shape
        witness_rows = self.same_node.argmax(axis=0)
        with_mean = self.values.mean(axis=1)  # <u_i, mean>, for unit vectors u_i
        mean_square = with_mean[witness_rows].mean()
        products = self.values - with_mean[:, None] - with_mean[witness_rows] + mean_square
        distances = np.sqrt(np.maximum(1 - 2 * with_mean + mean_square, _ROUNDING))
        correlations = np.clip(products / np.outer(distances, distances[witness_rows]), 0, 1)
        return np.asarray(1 + updates / witnesses * np.square(correlations).sum(axis=1, where=~self.same_node))


class EarlyMean(NamedTuple):
    """A running mean in which the n-th value has the weight 1 / n.

    The nodes' differences show best in the first rounds. Near the optimum, noise makes even IID updates differ.
    """

    value: float = 0.0
    weight: float = 0.0
    rounds: float = 0.0

    def after(self, value: float) -> EarlyMean:
        """Return the mean with one more value."""
        rounds = self.rounds + 1
        weight = self.weight + 1 / rounds
        return EarlyMean(self.value + (value - self.value) / rounds / weight, weight, rounds)


# -- a report's statistics -----------------------------------------------------------------------------------------------------

_QUANTILES = (0.05, 0.5, 0.95)


@dataclass(frozen=True, slots=True)
class VectorSpread:
    """Heterogeneity statistics of a round's updates: eigenvalue ratios and pairwise cosines.

    Attributes
    ----------
    ratio : float or None
        The scatter matrix's top eigenvalue over its (t + 2)-th, lambda_1 / lambda_{t+2}, for t expected Byzantine vectors;
        `Spectral` compares it with its threshold. None with too few distinct vectors.
    direction_ratio : float or None
        The same ratio for the unit vectors, which `Directions` compares with its threshold.
    cosines : tuple of float, or None
        Quantiles of the cosines of all pairs, at 5, 50 and 95 %. None where there is no pair of vectors that are not zero.

    Notes
    -----
    With at most t Byzantine vectors lambda_{t+2} is at most the largest eigenvalue of the honest scatter (`Spectral`), while
    attackers can raise lambda_1. With honest IID nodes the ratio is below 3, as the Marchenko-Pastur law predicts. Non-IID data
    or colluders raise it. Cosines near zero say that the nodes of a round have little in common.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Vectors
    >>> from flwr_robustcomp.filters.similarity import spread_of
    >>> x = np.array([[3.0, 0.0], [0.0, 1.0], [-1.0, 0.0], [0.0, -1.0]])
    >>> spread = spread_of(Vectors.of_gram(x @ x.T), trim=0)
    >>> round(spread.ratio, 2), round(spread.direction_ratio, 2), spread.cosines[1]
    (4.5, 1.0, 0.0)
    """

    ratio: float | None = None
    direction_ratio: float | None = None
    cosines: tuple[float, float, float] | None = None

    def __str__(self) -> str:
        """Format the statistics for a log line."""
        ratios = " and ".join("?" if value is None else f"{value:.3g}" for value in (self.ratio, self.direction_ratio))
        cosines = "?" if self.cosines is None else " / ".join(f"{cosine:.2f}" for cosine in self.cosines)
        if self.ratio is None and self.direction_ratio is None:  # as among three nodes
            return f"cosines {cosines}"
        return f"spread {ratios} (of directions), cosines {cosines}"


def spread_of(vectors: Vectors, trim: int) -> VectorSpread:
    """Return the vectors' eigenvalue ratios and cosine quantiles, expecting ``trim`` Byzantine; may compute the Gram matrix."""
    gram = vectors.gram
    lengths = np.sqrt(np.maximum(np.diag(gram), 0.0))  # not the exact norms: a sketched Gram matrix needs its diagonal
    scale = np.where(lengths > 0, lengths, 1.0)
    units = gram / scale[:, None] / scale
    non_zero = np.flatnonzero(lengths > 0)
    pairs = np.clip(units[np.ix_(non_zero, non_zero)][np.triu_indices(non_zero.size, 1)], -1.0, 1.0)
    low, middle, high = np.quantile(pairs, _QUANTILES).tolist() if pairs.size else (0.0, 0.0, 0.0)
    return VectorSpread(
        eigenvalue_ratio(gram, trim), eigenvalue_ratio(units, trim), (low, middle, high) if pairs.size else None
    )


def eigenvalue_ratio(gram: Matrix, trim: int) -> float | None:
    """Return the centred Gram matrix's largest eigenvalue over its (trim + 2)-th largest; None if that is zero or missing."""
    m = len(gram)
    if m < trim + 3:  # the scatter has m - 1 eigenvalues
        return None
    values = np.linalg.eigvalsh(centred(gram))
    honest = float(values[-trim - 2])
    return None if is_rounding(honest, gram) else float(values[-1]) / honest


def spread_seen(filters: Sequence[Filter], vectors: Vectors, trim: int) -> VectorSpread | None:
    """Return heterogeneity statistics (eigenvalue ratios, cosine quantiles) of the vectors partway through a filter chain.

    The chain's clipping and mixing filters are applied, up to the first filter that can drop or merge vectors. Returns None if
    nothing has used the inner products. A large round without a Gram matrix is judged by a sample (`Vectors.sample`).
    """
    if not vectors.has_products:
        return None
    sample = vectors.sample()
    vectors, trim = sample, trim * len(sample) // max(1, len(vectors))
    for stage in filters:
        m = len(vectors)
        if stage.left(m, trim) < m or m < stage.least(trim) or stage.looks_at:
            break
        vectors = vectors.combined(stage.combine(vectors, trim))
    return spread_of(vectors, trim)
