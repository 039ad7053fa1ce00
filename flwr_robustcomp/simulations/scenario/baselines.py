"""What a scenario implies for a strategy: a baseline runs alone and expects the attackers, and the default is an app's.

Nothing here imports a user's class, because a report reads the scenarios of untrusted records.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.component import Component
from flwr_robustcomp.defence.stages import STAGES, names_in
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.filters.clipping import FACTOR
from flwr_robustcomp.strategies.flower.builtin import SHARE
from flwr_robustcomp.strategies.names import spelled_out
from flwr_robustcomp.strategies.registry import STRATEGIES

_DEFAULT = "robust-compressed"
_WITH_FILTERS = (_DEFAULT, "byz-ef21", "fed-nl", "node-momentum")

_TRIM_WORDS = {
    **dict.fromkeys((*_WITH_FILTERS, "byzfl", "norm-threshold"), "trim"),
    **dict.fromkeys(("bulyan", "krum", "multi-krum"), "num_malicious_nodes"),
    "fed-trimmed-avg": "beta",
}
"""Written out, because the signatures would load torch for reading a suite. A test holds the two equal."""


def trim_word(name: str) -> str | None:
    """Return the parameter that tells a built-in strategy how many attackers to expect; None if it has none."""
    return _TRIM_WORDS.get(name)


def _chain(strategy: Component) -> list[str] | None:
    """Return the names in a strategy's ``filters``; None if it has the default ones, or takes none."""
    filters = strategy.params.get("filters")
    if filters is None or strategy.name not in _WITH_FILTERS:
        return None
    return names_in(filters) or [""]


def is_default(strategy: Component) -> bool:
    """Whether a strategy is the default defence, perhaps with other settings."""
    return strategy.name == _DEFAULT and _chain(strategy) is None and strategy.params.get("rule", "mean") == "mean"


def _is_bare_rule(strategy: Component) -> bool:
    """Whether a strategy consists of named rules, without a stage of the defence."""
    chain = _chain(strategy)
    if chain is None:
        return strategy.name == "byzfl"
    return not any(name in STAGES for name in chain) and "stages" not in strategy.params


def _can_be_screened(strategy: Component) -> bool:
    return _is_bare_rule(strategy) and not any(FILTERS[name].trusts_root for name in _chain(strategy) or () if name in FILTERS)


def runs_alone(strategy: Component) -> bool:
    """Whether a scenario turns off the length screen that an app would put before this rule."""
    return "length_screen" not in strategy.params and _can_be_screened(strategy)


def _screens(settings: Mapping[str, Any]) -> bool:
    screen = settings.get("length_screen")
    return bool(screen) and not (screen == "auto" and settings.get("trim") == 0)


def was_screened(strategy: Component, recorded: Mapping[str, Any]) -> bool:
    """Whether the ``recorded`` settings of a run have a length screen that its strategy did not ask for."""
    return runs_alone(strategy) and _screens(recorded)


def expects_attackers(strategy: Component) -> bool:
    """Whether a scenario tells a strategy of its attackers unasked. A user's class may turn out to have no use for that."""
    if "trim" in strategy.params or (strategy.name == _DEFAULT and not _is_bare_rule(strategy)):
        return False
    word = trim_word(strategy.name)
    return ":" in strategy.name if word is None else word not in strategy.params


def as_in_an_app(strategy: Component) -> Component:
    """Return a strategy of an app's table with those defaults written out that a scenario would choose otherwise."""
    rule = spelled_out(strategy)
    defaults: dict[str, Any] = {}
    if runs_alone(rule):
        defaults["length_screen"] = FACTOR if rule.name == "byzfl" else "auto"
    if expects_attackers(rule) and rule.name in STRATEGIES:
        defaults["trim"] = SHARE
    return Component(name=strategy.name, **strategy.params | defaults)


def own_parts(strategy: Component) -> str | None:
    """Name the parts of this package's defence that run with a published rule, for its label; None if none do."""
    chain = _chain(strategy)
    if chain is None and strategy.name in _WITH_FILTERS:
        return None if is_default(strategy) else "default filters"
    if chain is not None and not _is_bare_rule(strategy):
        return None if all(name in STAGES for name in chain) else "stages"
    return "length screen" if _can_be_screened(strategy) and _screens(strategy.params) else None
