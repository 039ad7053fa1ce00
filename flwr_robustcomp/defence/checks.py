"""Checks that the settings of a `Defence` can work. Each raises `ConfigurationError`."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Filter
from flwr_robustcomp.filters.base import fitted, own_budgets, trim_of, walk
from flwr_robustcomp.filters.rules import Rule
from flwr_robustcomp.filters.vectors import specimen
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, check_rule_fits_nodes

__all__ = [
    "check_filters",
    "check_round_size",
    "checked_seed",
]

_MOST_NODES = 30_000
"""The maximum number of nodes in a round. Their Gram matrix, if a filter needs it, takes 7 GB."""

_MANY = 1000
"""A large dummy number of updates, used to test whether a filter drops updates or only clips them."""


def checked_seed(seed: int | None) -> int:
    """Return the setting ``seed``, or a secret one for None."""
    if seed is None:
        return secret_seed()
    require(isinstance(seed, int) and seed >= 0, "seed", seed, "an integer from 0, or None")
    return seed


def check_filters(filters: Sequence[Filter], inputs: Collection[str]) -> None:
    """Refuse filters that need more than the strategy's extra ``inputs``, or that drop half of the updates together."""
    available = {*inputs, "array_norms"}
    for filter_ in filters:
        missing = [name for name in filter_.looks_at if name not in available]
        require(not missing, "filters", filter_.name, f"one that works without {' and '.join(missing)}, which is not set up")

    dropping = [filter_ for filter_ in own_budgets(filters) if filter_.left(_MANY, trim_of(filter_.trim, _MANY)) < _MANY]
    dropped_share = sum(filter_.trim for filter_ in dropping if isinstance(filter_.trim, float))
    trims = [f"{filter_.name}: {filter_.trim}" for filter_ in filters]
    require(dropped_share < 0.5, "filters", trims, "trimming less than half together")


def check_round_size(filters: Sequence[Filter], rule: Rule, trim: int | float, nodes: int) -> None:
    """Run the filters on so many dummy updates, and refuse the number if they or the rule cannot work with it."""
    require(nodes <= _MOST_NODES, "nodes", nodes, f"at most {_MOST_NODES:,} in a round: sample fewer")
    checked = list(fitted(filters, nodes))
    if nodes >= FEWEST_DEFENDED:
        for i, configured in enumerate(filters):
            if not checked[i].trim:  # a fraction that was fitted down to zero defends nothing
                checked[i] = configured
    vectors_left = nodes
    if filters:
        vectors_left = len(walk(checked, specimen(nodes), [False] * len(checked)).rows)
    check_rule_fits_nodes(rule, trim_of(trim, nodes), nodes)
    rule_is_idle = rule.by_coordinate and vectors_left == 1 < nodes
    require(not rule_is_idle, "rule", rule.name, "mean behind filters that leave a single vector")
