"""A round's Byzantine budget, and the norms and weights of its updates."""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.defence.measurements import LOG
from flwr_robustcomp.defence.verdicts import Rejection, Verdict
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.clipping import overlong
from flwr_robustcomp.filters.rules import Rule
from flwr_robustcomp.filters.vectors import Weights
from flwr_robustcomp.roster import Roster

FEWEST_DEFENDED = 3
"""The smallest number of nodes in which honest nodes can outnumber one Byzantine node."""


class TrimPolicy(Protocol):
    """Says whether the senders of malformed replies lower a ``trim``. The server's `Policy` is one."""

    def to_trim(self, trim: int | float, rejected: Sequence[Rejection], accepted: int, left_out: int = 0) -> int:
        """Return how many of the ``accepted`` replies to drop as Byzantine."""

    def left_to_trim(
        self, trim: int | float, rejected: Sequence[Rejection], left_out: int = 0, *, short: bool = False
    ) -> int | float:
        """Return ``trim``, less the nodes that are known to be faulty."""


@dataclass(frozen=True)
class Budget:
    """Converts a configured count or fraction of Byzantine nodes (``trim``) into the number to assume in one round.

    Attributes
    ----------
    accepted : int
        The number of updates.
    missing, absent : int
        The numbers of nodes that the round did not wait for, and of others that sent no update.
    rejected, policy
        The invalid replies, and how they are handled.
    spent : int
        The number of updates that stages have already dropped; they count as Byzantine.
    rounds_down : bool
        Whether a fraction is rounded down, though not to zero, where rounding it up would reach a third of the nodes.
    left_out : int
        The number of nodes that the operator has taken out of the run. They count as Byzantine if too few updates remain.
    """

    accepted: int
    missing: int
    absent: int
    rejected: Sequence[Rejection]
    policy: TrimPolicy
    spent: int = 0
    rounds_down: bool = False
    left_out: int = 0

    @property
    def nodes(self) -> int:
        """The number of nodes that a Byzantine fraction applies to: all except the senders of malformed replies."""
        return self.accepted + self.missing + self.absent

    def _rounded(self, trim: int | float) -> int | float:
        down = math.floor(trim * self.nodes + 1e-9) if self.rounds_down and isinstance(trim, float) else 0
        return down / self.nodes if down and 3 * trim_of(trim, self.nodes) >= self.nodes else trim

    def counted(self, trim: int | float) -> int | float:
        """Return how many updates may be Byzantine, given the configured count or fraction ``trim``.

        If every node sent an update, a fraction is returned as a fraction. Otherwise it becomes a count out of all nodes, since
        every attacker may have replied. Late nodes count in full. Nodes that are absent for other reasons raise the count only
        while it stays below half of the updates.
        """
        trim = self._rounded(trim)
        if not self.missing and not self.absent:
            return trim
        return max(trim_of(trim, self.accepted + self.missing), min(self.wanted(trim), (self.accepted - 1) // 2))

    def wanted(self, trim: int | float) -> int:
        """Convert the configured Byzantine count or fraction ``trim`` to a count, including nodes that sent no update."""
        return trim_of(self._rounded(trim), self.nodes)

    def _remaining(self, trim: int | float, *, scarce: bool = False) -> int | float:
        """Return `counted`; a count is lowered by the nodes that are left out if it would otherwise stall the run."""
        count = self.counted(trim)
        if isinstance(count, int) and (scarce or 2 * count >= self.accepted):
            return max(0, count - self.left_out)
        return count

    def expected(self, trim: int | float) -> int:
        """Return the number of Byzantine updates to expect, before dropped and rejected replies are deducted."""
        return trim_of(self._remaining(trim), self.accepted)

    def left(self, trim: int | float, *, scarce: bool = False) -> int:
        """Return how many of the updates not yet dropped may be Byzantine, for a configured count or fraction ``trim``.

        ``scarce`` says that updates are too few; malformed replies are then deducted from a count, whatever the policy.
        """
        remaining = self._remaining(trim, scarce=scarce)
        charged = trim_of(self.policy.left_to_trim(remaining, self.rejected, short=scarce), self.accepted)
        return max(0, charged - self.spent)

    def shortfall(self, trim: int | float) -> str | None:
        """Return a warning if too few updates arrived to tolerate ``trim`` attackers; otherwise None."""
        expected = trim_of(self.counted(trim), self.accepted)
        wanted = self.wanted(trim)
        return f"trim {expected} of {wanted}, because {self.absent} nodes sent no update" if expected < wanted else None

    def charged(self, count: int) -> Budget:
        """Return a copy in which ``count`` more updates have been dropped as Byzantine, so fewer attackers remain."""
        return replace(self, spent=self.spent + count)


def checked_length_screen(factor: float | None) -> float | None:
    """Validate and return ``factor``: updates above this multiple of the median norm are dropped. 0 becomes None (off)."""
    number = isinstance(factor, int | float) and not isinstance(factor, bool)
    ok = factor is None or (number and (factor == 0 or 1 < factor < math.inf))
    require(ok, "length_screen", factor, "above 1 and finite, or 0 for none")
    return factor or None


def overlong_norms(norms: dict[int, float], trim: int, factor: float | None, longest: float) -> dict[int, float]:
    """Return the l2 norms, by node id, of the updates that are dropped for being too long.

    A norm fails if it exceeds the overflow limit ``longest``, or ``factor`` times the median (`filters.Length`, with ``trim``
    Byzantine updates expected). With a ``factor`` of None only the first test applies.
    """
    lengths = np.array(list(norms.values()))
    stopped = lengths > longest
    if factor is not None:
        stopped |= overlong(lengths, trim, factor)
    return {node: norm for (node, norm), out in zip(norms.items(), stopped, strict=True) if out}


def largest_kept_norm(norms: Mapping[int, float], stopped: Collection[int]) -> float | None:
    """Return the largest norm among the nodes that were not dropped (``stopped``); None if none or all were dropped.

    Examples
    --------
    >>> largest_kept_norm({1: 2.0, 2: 3.0, 3: 40.0}, stopped=[3])
    3.0
    """
    return max((norm for node, norm in norms.items() if node not in stopped), default=None) if stopped else None


Weighting = Literal["vouched", "equal", "examples"]
"""The modes for weighting updates by reported example counts: capped ("vouched"), ignored ("equal") or in full."""

LONGEST = 2.0**480
"""The largest update norm passed to the filters. Inner products of longer vectors would overflow float64."""


def federation_sizes(connected: Iterable[int], roster: Roster) -> dict[int, float]:
    """Return each connected node's example count, as declared by the operator. Unlisted nodes get the smallest declared."""
    return {node: roster.weight(node) for node in sorted(set(connected))}


@dataclass(frozen=True)
class WeightedUpdates:
    """The norms and weights of m updates.

    Attributes
    ----------
    nodes : list of int
        The senders' node ids.
    norms, scales : numpy.ndarray, shape (m,), float64
        The l2 norms, and each norm's expected ratio to that of a node with the median data size.
    sizes : numpy.ndarray, shape (m,), float64
        The example counts used for weighting.
    believed : numpy.ndarray, shape (m,), bool
        Which sizes the operator has declared, or has configured to be trusted.
    weights : Weights or None
        None if all weigh the same and none is trusted.
    """

    nodes: list[int]
    norms: Matrix
    scales: Matrix
    sizes: Matrix
    believed: npt.NDArray[np.bool_]
    weights: Weights | None = None

    @classmethod
    def equal(cls, nodes: list[int], norms: Sequence[float]) -> WeightedUpdates:
        """Return an instance in which all updates have equal weight."""
        return cls(nodes, np.array(norms), np.ones(len(nodes)), np.ones(len(nodes)), np.zeros(len(nodes), np.bool_))

    @property
    def lengths(self) -> Matrix:
        """The norms, rescaled as if every node had the median data size, shape (m,)."""
        with np.errstate(over="ignore"):
            return np.minimum(self.norms / self.scales, np.finfo(float).max)

    def without(self, nodes: Container[int]) -> WeightedUpdates:
        """Return a copy without the updates of ``nodes``. Their weight is deducted from the assumed Byzantine weight."""
        kept = np.flatnonzero([node not in nodes for node in self.nodes])
        weights = self.weights and self.weights.subset(kept)
        nodes = [self.nodes[i] for i in kept]
        return WeightedUpdates(nodes, self.norms[kept], self.scales[kept], self.sizes[kept], self.believed[kept], weights)

    def evened(self, belief: float) -> WeightedUpdates:
        """Return a copy in which each self-reported example count n becomes belief * n + (1 - belief) * their mean."""
        if self.weights is None or self.believed.all() or belief == 1:
            return self
        sizes = np.where(self.believed, self.sizes, belief * self.sizes + (1 - belief) * self.sizes[~self.believed].mean())
        return replace(self, sizes=sizes, weights=replace(self.weights, shares=sizes / sizes.sum() * self.weights.shares.sum()))

    def rescaled(self, vectors: Vectors) -> Vectors:
        """Return the vectors as if every node had the median data size, so that filters do not penalise large nodes."""
        return vectors if self.weights is None else vectors.scaled(1 / self.scales)


def distances(vectors: Vectors, survived: Matrix) -> Matrix | None:
    """Return each update's distance from the mean of those that ``survived``, over the median distance; None if undefined."""
    if not vectors.has_products or not survived.any():
        return None
    shares = survived / np.count_nonzero(survived)
    with_mean = vectors.cross_products(shares) + shares * vectors.squares
    apart = np.sqrt(np.maximum(vectors.squares - 2 * with_mean + shares @ with_mean, 0.0))
    median = float(np.median(apart))
    return apart / median if median else None


def verdicts(
    causes: Mapping[int, str], lengths: Mapping[int, float], survived: Mapping[int, float], apart: Mapping[int, float]
) -> dict[int, Verdict]:
    """Return, for the round's report, a `Verdict` on each node in ``causes`` whose update was dropped or clipped.

    By node id, the arguments give the responsible stage, the norm, the fraction kept, and the distance from the mean.
    """
    median = statistics.median_low(lengths.values())
    return {
        node: Verdict(cause, survived.get(node, 0.0), lengths[node] / median if median else None, apart.get(node))
        for node, cause in sorted(causes.items())
        if survived.get(node, 0.0) < 1 - 1e-9
    }


_MANY = 1000
"""A large dummy number of nodes, used to test whether a rule trims anything at the configured Byzantine fraction."""


def check_rule_fits_packing(rule: Rule, packing: Packing, trim: int | float, *, dense: bool = False) -> None:
    """Raise `ConfigurationError` for a coordinate-wise rule with a sparse compressor; warn if such a rule trims nothing.

    With ``dense``, the rule sees dense vectors, so any compressor is allowed. ``trim`` is the expected number of attackers.
    Zero is not an error, because experiments include a baseline without attackers.
    """
    sparse = [compressor.name for compressor in packing.compressors if compressor.sparse and not dense]
    allowed = f"mean with {', '.join(sparse)}, whose updates are mostly zeros (drive and l1-sign serve every rule)"
    require(not (rule.by_coordinate and sparse), "rule", rule.name, allowed)
    if rule.by_coordinate and not rule.cut(_MANY, trim_of(trim, _MANY)):
        _warn(rule.name, trim)


def check_rule_fits_nodes(rule: Rule, trim: int, nodes: int) -> None:
    """Raise `ConfigurationError` if a coordinate-wise rule gets fewer than 2 * trim + 1 updates."""
    if rule.by_coordinate and nodes < 2 * trim + 1:
        raise ConfigurationError(f"{rule.name!r} with trim {trim} needs at least {2 * trim + 1} updates, got {nodes}")


@functools.cache  # once in a process: every side builds a strategy to check its settings
def _warn(rule: str, trim: int | float) -> None:
    LOG.warning("the rule %r with trim=%r cuts nothing, and is the mean: set trim to how many nodes may lie", rule, trim)
