"""`Reputation`: what the server's clean examples have shown about each node, and the weight that follows from it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.root.testimony import middle_third

__all__ = ["Evidence", "Reputation", "Standing", "middle_third"]

_CHANCE = 1.4
"""A cosine adds to a node's doubt only if it lies this many standard deviations below the typical one.

The allowance shrinks with the node's weight, so that a node must do about as well as the others to win its weight back.
"""

_BIAS = (0.4, 2.0)
"""The least and the largest allowance, in standard deviations, for the bias of the examples. Every node keeps this one.

A one-sided sample keeps favouring some nodes over other honest ones. So the allowance grows with the best node's lead.
"""

_FREE, _WIDTH, _EXCLUDED, _MOST_DOUBT = 1.0, 3.0, 5.5, 20.0
"""Doubt is free up to the first value. The weight then falls as a Gaussian of this width, and is zero from the third on."""

_FADING, _STEPS = 0.98, (-1.0, 8.0)
"""The share of its doubt that a node keeps from reply to reply, and the most that one reply can take away or add."""

_LEAD_ROUNDS, _SPARED = 5, 0.75
"""About how many replies a node's lead is averaged over, and how far above the median lead it is spared."""

_MOST_NOISE = 0.25
"""The largest standard deviation of a cosine. Without a limit, erratic attackers could make all evidence look weak."""

_NOISE_ROUNDS = 10
"""About how many rounds that standard deviation is averaged over."""

_TERCILE = 0.43
"""The upper tercile of a standard normal distribution."""


class Evidence(NamedTuple):
    """What a round shows about m updates. Each array has shape (m,)."""

    cosines: Matrix  # with the root's update
    norms: Matrix
    alignment: Matrix  # the cosine with the sum of the other updates, if it is positive
    fresh: Matrix  # how much it counts: 1, or for a slow node's stand-in the share that the model has yet to follow
    root_norm: float


class Standing(NamedTuple):
    """The record of m nodes. Each field has shape (m,), and is zero for a new node."""

    doubt: Matrix  # the cumulative sum of the shortfalls of its cosine, in standard deviations
    lead: Matrix  # the moving average of its cosine less the upper tercile, in standard deviations
    curbed: Matrix  # 1 if its last update did too little for the clean examples to count with an unusual norm or size
    last: Matrix  # its last cosine, less that round's mean

    @property
    def factors(self) -> Matrix:
        """The factor in [0, 1] on each node's weight. The least doubted nodes keep all of theirs, whoever was sampled."""
        doubt = _relative(self.doubt)
        return np.where(doubt < _EXCLUDED, np.exp(-np.square(np.maximum(doubt - _FREE, 0) / _WIDTH)), 0.0)

    @property
    def spared(self) -> npt.NDArray[np.bool_]:
        """A mask of the nodes that the others may not judge: they differ in a way that helps, or most others are in doubt."""
        doubted = np.average(self.doubt > _FREE, weights=self.factors > 0)
        return np.asarray(((self.lead > np.median(self.lead) + _SPARED) | (doubted > 0.5)) & (self.doubt <= _FREE))

    def tried(self, before: Standing) -> Standing:
        """Return this standing without its gains over ``before``, since the root has not tried a step that has them."""
        return self._replace(doubt=np.maximum(self.doubt, before.doubt), curbed=np.maximum(self.curbed, before.curbed))


@dataclass(frozen=True)
class Reputation:
    """The `Standing` of every node by its id, and the standard deviation (``noise``) of a cosine over the last ``rounds``.

    The evidence is the cosine between a node's update and the root's. Its size says little by itself: honest cosines are near
    0.5 in a small MLP and 0.02 in a ResNet. So it is measured against how much it varies from round to round, and added up as
    in Page's (1954) CUSUM test. Chance leaves the weights as they are, and a lasting shortfall takes a node's weight away.
    """

    nodes: Mapping[int, Sequence[float]] = field(default_factory=dict)
    noise: float = 0.0
    rounds: int = 0

    def of(self, nodes: Sequence[int]) -> Standing:
        """Return the standing of a round's nodes."""
        unknown = [0.0] * len(Standing._fields)
        return Standing(*np.array([self.nodes.get(node, unknown) for node in nodes]).T)

    @np.errstate(over="ignore")  # a ratio of hostile norms may be infinite, and is then clipped
    def after(self, nodes: Sequence[int], evidence: Evidence, dimension: int) -> Reputation:
        """Return a copy with a round's evidence added. ``dimension`` is the model's."""
        cosines, norms, alignment, fresh, root_norm = evidence
        before, short = self.of(nodes), max(np.clip(root_norm / 2, *middle_third(norms)), np.finfo(float).tiny)
        cosines = cosines * np.minimum(norms / short, 1)  # a very short update neither helps nor harms
        centred = cosines - np.average(cosines, weights=before.factors)
        rounds = min(self.rounds + 1, _NOISE_ROUNDS)
        noise = self.noise + (self._noise_of(cosines, centred - before.last, before.factors) - self.noise) / rounds
        noise = max(noise, dimension**-0.5)  # that of unrelated directions

        # Attackers can move the mean, but a minority cannot raise the upper tercile, nor two thirds lower it.
        upper = middle_third(cosines)[1]
        typical = max(0.0, upper - _TERCILE * noise)
        lead = before.lead + ((cosines - upper) / noise - before.lead) / min(rounds, _LEAD_ROUNDS)
        allowance = np.maximum(_CHANCE * before.factors, np.clip(lead.max() - _TERCILE, *_BIAS))
        independence = 1 - alignment**2  # chance and bias cancel between nodes, unlike what an update shares with the others
        shortfall = (typical - cosines) / noise - allowance * independence
        shortfall *= np.where(shortfall > 0, np.clip(norms / short, 1, 2), independence)  # a longer update does more harm
        doubt = np.minimum(_relative(np.maximum(_FADING * before.doubt + np.clip(shortfall, *_STEPS), 0)), _MOST_DOUBT)
        now = Standing(doubt, lead, 1.0 * ((cosines <= max(typical / 2, typical - noise)) | (doubt > _FREE)), centred)
        rows = fresh * np.array(now) + (1 - fresh) * np.array(before)
        return Reputation({**self.nodes, **dict(zip(nodes, rows.T.tolist(), strict=True))}, noise, rounds)

    def _noise_of(self, cosines: Matrix, changes: Matrix, weights: Matrix) -> float:
        """Estimate a cosine's standard deviation from the nodes' changes, within limits that the cosines' size sets.

        One-sided examples give steady cosines, of which one is very large. That is no strong evidence against the others.
        """
        size, lopsided = middle_third(abs(cosines))[1], (cosines.max() - max(0.0, middle_third(cosines)[1])) / 4
        change = np.average(abs(changes), weights=weights) if self.rounds else 0.3 * size
        return min(float(np.clip(max(change, lopsided), 0.15 * size, 1.5 * size)), _MOST_NOISE)


def _relative(doubt: Matrix) -> Matrix:
    """Subtract the doubt that the best sixth of the nodes share, so that some nodes always train."""
    return np.asarray(np.maximum(doubt - np.sort(doubt)[(len(doubt) - 1) // 6], 0))
