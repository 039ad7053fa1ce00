"""The test of whether the filters drop a node more often than by chance."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection

__all__ = ["Drops", "weigh_drops"]

Drops = tuple[frozenset[int], frozenset[int]]
"""One round's node ids: (those whose updates the Byzantine filters kept, those whose updates they dropped)."""

_SIGNIFICANCE = 0.05


def weigh_drops(rounds: Collection[Drops]) -> tuple[set[int], bool]:
    """Return (the nodes that filters dropped significantly more often than by chance, whether that test was conclusive).

    Conclusive means that at least half of all drops hit nodes that took part in enough rounds to reach significance.

    Let r be the share of replies that were dropped and n the number of nodes. A node that took part in k rounds and was dropped
    in j of them stands out if n P(Binomial(k, r) >= j) < 0.05 (Bonferroni's bound).

    Examples
    --------
    >>> nodes = frozenset(range(10))
    >>> weigh_drops([(nodes - {3, t}, frozenset({3, t})) for t in range(10)])
    ({3}, True)
    """
    replies = Counter(node for kept, out in rounds for node in kept | out)
    drops = Counter(node for _, out in rounds for node in out)
    if not drops:
        return set(), False
    drop_rate = drops.total() / replies.total()
    level = _SIGNIFICANCE / len(replies)
    outliers = {node for node in drops if _binomial_tail(drops[node], replies[node], drop_rate) < level}
    testable_drops = sum(count for node, count in drops.items() if drop_rate ** replies[node] < level)
    return outliers, 2 * testable_drops >= drops.total()


def _binomial_tail(successes: int, trials: int, chance: float) -> float:
    """Return P(Binomial(trials, chance) >= successes)."""
    return sum(math.comb(trials, k) * chance**k * (1 - chance) ** (trials - k) for k in range(successes, trials + 1))
