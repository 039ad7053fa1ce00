"""What the stages are built from: weights, lengths, the walk through the filters, and the rule's preconditions."""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Filter, Matrix, Vectors
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.chains import Walk, walk
from flwr_robustcomp.filters.length import overlong
from flwr_robustcomp.filters.vectors import centred, specimen
from flwr_robustcomp.filters.weights import Weights
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.rules import Rule
from flwr_robustcomp.strategies.core.budget import FEWEST_DEFENDED, Budget
from flwr_robustcomp.strategies.report import Verdict

__all__ = [
    "FEWEST_DEFENDED",
    "LONGEST",
    "WeightedUpdates",
    "Weighting",
    "check_leaves",
    "check_served",
    "checked_length_screen",
    "distances",
    "federation_sizes",
    "longest_left",
    "run_filters",
    "stopped_by_length",
    "verdicts",
]


def checked_length_screen(factor: float | None) -> float | None:
    """Return a checked factor of `filters.Length`, or None for no screen, which 0 stands for too: TOML has no None."""
    number = isinstance(factor, int | float) and not isinstance(factor, bool)
    ok = factor is None or (number and (factor == 0 or 1 < factor < math.inf))
    require(ok, "length_screen", factor, "above 1 and finite, or 0 for none")
    return factor or None


def stopped_by_length(norms: dict[int, float], trim: int, factor: float | None, longest: float) -> dict[int, float]:
    """Return the norms of the updates that go no further, by node id.

    Parameters
    ----------
    norms : dict of int to float
        l2 norms by node id.
    trim : int
        How many Byzantine updates to expect.
    factor : float or None
        `filters.Length`'s; None for no screen.
    longest : float
        The largest norm that what follows can compute with.
    """
    lengths = np.array(list(norms.values()))
    stopped = lengths > longest
    if factor is not None:
        stopped |= overlong(lengths, trim, factor)
    return {node: norm for (node, norm), out in zip(norms.items(), stopped, strict=True) if out}


def longest_left(norms: Mapping[int, float], stopped: Collection[int]) -> float | None:
    """Return the largest norm that was let pass; None where nothing was stopped, and norms decided nothing.

    Examples
    --------
    >>> longest_left({1: 2.0, 2: 3.0, 3: 40.0}, stopped=[3])
    3.0
    """
    return max((norm for node, norm in norms.items() if node not in stopped), default=None) if stopped else None


Weighting = Literal["vouched", "equal", "examples"]
"""How far the example counts that clients report are believed."""

LONGEST = 2.0**480
"""The largest norm that filters see: sums of products of longer vectors overflow."""


def federation_sizes(connected: Iterable[int], roster: Roster) -> dict[int, float]:
    """Return each node's declared size, or else the smallest one."""
    return {node: roster.weight(node) for node in sorted(set(connected))}


@dataclass(frozen=True)
class WeightedUpdates:
    """The norms and weights of m updates.

    Attributes
    ----------
    nodes : list of int
        Their senders.
    norms, scales : numpy.ndarray, shape (m,), float64
        Their l2 norms, and the factor of each that its node's size explains.
    sizes : numpy.ndarray, shape (m,), float64
        The numbers of examples that count.
    believed : numpy.ndarray, shape (m,), bool
        The sizes that the operator has declared, or has said to believe.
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
        """Return updates of one weight."""
        return cls(nodes, np.array(norms), np.ones(len(nodes)), np.ones(len(nodes)), np.zeros(len(nodes), np.bool_))

    @property
    def lengths(self) -> Matrix:
        """The norms as if every node had the median size, shape (m,)."""
        with np.errstate(over="ignore"):
            return np.minimum(self.norms / self.scales, np.finfo(float).max)

    def without(self, nodes: Container[int]) -> WeightedUpdates:
        """Return the other updates; the weight of these is charged to the budget."""
        kept = np.flatnonzero([node not in nodes for node in self.nodes])
        weights = self.weights and self.weights.subset(kept)
        nodes = [self.nodes[i] for i in kept]
        return WeightedUpdates(nodes, self.norms[kept], self.scales[kept], self.sizes[kept], self.believed[kept], weights)

    def evened(self, belief: float) -> WeightedUpdates:
        """Return the updates with the sizes that are only claimed moved to their mean: not at all for a ``belief`` of 1."""
        if self.weights is None or self.believed.all() or belief == 1:
            return self
        sizes = np.where(self.believed, self.sizes, belief * self.sizes + (1 - belief) * self.sizes[~self.believed].mean())
        return replace(self, sizes=sizes, weights=replace(self.weights, shares=sizes / sizes.sum() * self.weights.shares.sum()))

    def rescaled(self, vectors: Vectors) -> Vectors:
        """Return the updates as filters see them."""
        return vectors if self.weights is None else vectors.scaled(1 / self.scales)


def run_filters(filters: Sequence[Filter], vectors: Vectors, budget: Budget, asked: int) -> tuple[Walk, str | None]:
    """Walk the chain once; return what it leaves, and a description of any trims that had to be reduced.

    A filter that is left with too few updates works for a smaller trim. Faulty replies pay for that first. Beyond them, a
    fractional trim is reduced as long as one filter still works against somebody, or against everybody if nodes are late.
    An integer trim is reduced only if enough updates came and an earlier filter left too few. Otherwise whoever can make that
    filter drop many could hold up the run. A round of at most three nodes has no reply to spare, and goes on undefended.

    Parameters
    ----------
    filters : sequence of Filter
        With the trims of the configuration.
    vectors : Vectors
        m of them.
    budget : Budget
        What the screens have left.
    asked : int
        How many nodes were asked and did not abstain.

    Raises
    ------
    ConfigurationError
        If the filters need more updates than came.
    """
    full, charged = ([replace(stage, trim=budget.left(stage.trim, scarce=s)) for stage in filters] for s in (False, True))
    wanted = full if full == charged or _are_enough(len(vectors), full) else charged
    result = walk(wanted, vectors, [True] * len(filters))
    if not result.needs:
        return result, None
    enough, pairs = _are_enough(len(vectors), wanted), list(zip(result.filters, wanted, strict=True))
    if not enough and (counts := [need for i, need in result.needs.items() if isinstance(filters[i].trim, int)]):
        raise ConfigurationError(counts[0])
    defended = any(used.trim and (enough or not budget.missing or used == stage) for used, stage in pairs)
    if not defended and asked > FEWEST_DEFENDED:
        raise ConfigurationError(next(iter(result.needs.values())))
    return result, ", ".join(f"{used.name} for {used.trim} of {stage.trim}" for used, stage in pairs if used != stage)


def _are_enough(m: int, filters: Sequence[Filter]) -> bool:
    """Whether filters can work on m updates of which none stands out."""
    return not walk(filters, specimen(m), [True] * len(filters)).needs


def distances(vectors: Vectors, survived: Matrix) -> Matrix | None:
    """Return each vector's distance from the mean of what survived, over the median distance; None without a Gram matrix."""
    if not vectors.has_gram or not survived.any():
        return None
    apart = np.sqrt(np.maximum(np.diag(centred(vectors.gram, survived / np.count_nonzero(survived))), 0.0))
    median = float(np.median(apart))
    return apart / median if median else None


def verdicts(
    causes: Mapping[int, str], lengths: Mapping[int, float], survived: Mapping[int, float], apart: Mapping[int, float]
) -> dict[int, Verdict]:
    """Return a verdict on each node that has a cause and did not survive whole; all arguments are by node id."""
    median = statistics.median_low(lengths.values())
    return {
        node: Verdict(cause, survived.get(node, 0.0), lengths[node] / median if median else None, apart.get(node))
        for node, cause in sorted(causes.items())
        if survived.get(node, 0.0) < 1 - 1e-9
    }


_MANY = 1000
"""Of so many updates a share of them is at least one."""


def check_served(rule: Rule, packing: Packing, trim: int | float, *, dense: bool = False) -> None:
    """Raise `ConfigurationError` if a compressor cannot serve the rule; warn if the rule cuts nothing.

    ``dense`` says that the rule sees dense vectors, whatever is sent. The warning is no error: a run without Byzantine clients
    is compared with the same run under attack, where ``trim`` is their number.
    """
    sparse = [compressor.name for compressor in packing.compressors if compressor.sparse and not dense]
    allowed = f"mean with {', '.join(sparse)}, whose updates are mostly zeros (drive and l1-sign serve every rule)"
    require(not (rule.by_coordinate and sparse), "rule", rule.name, allowed)
    if rule.by_coordinate and not rule.cut(_MANY, trim_of(trim, _MANY)):
        _warn(rule.name, trim)


def check_leaves(rule: Rule, trim: int, nodes: int) -> None:
    """Raise `ConfigurationError` if so many updates are too few for the rule."""
    if rule.by_coordinate and nodes < 2 * trim + 1:
        raise ConfigurationError(f"{rule.name!r} with trim {trim} needs at least {2 * trim + 1} updates, got {nodes}")


@functools.cache  # once in a process: every side builds a strategy to check its settings
def _warn(rule: str, trim: int | float) -> None:
    LOG.warning("the rule %r with trim=%r cuts nothing, and is the mean: set trim to how many nodes may lie", rule, trim)
