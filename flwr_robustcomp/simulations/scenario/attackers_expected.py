"""``trim`` as the one way to tell any rule how many attackers to expect, whatever its own parameters are called."""

from __future__ import annotations

from typing import Any

from flwr.serverapp.strategy import FedTrimmedAvg

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.component import Component, parameters_of
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.registry import find_strategy

__all__ = ["expected_by", "in_own_words", "is_told"]


def _settings_of(strategy: Component) -> dict[str, Any]:
    """Return the parameters of a strategy's class, with their given values or else their defaults."""
    parameters = parameters_of(find_strategy("strategy", strategy.name))
    return {parameter.name: strategy.params.get(parameter.name, parameter.default) for parameter in parameters}


def _own_word(strategy: Component) -> str | None:
    """Return the parameter that says how many attackers a rule expects; None if it has none."""
    settings = _settings_of(strategy)
    factory = find_strategy("strategy", strategy.name)
    words = ["trim", "num_malicious_nodes"]
    if isinstance(factory, type) and issubclass(factory, FedTrimmedAvg):
        words.append("beta")
    return next((word for word in words if word in settings), None)


def is_told(strategy: Component) -> bool:
    """Whether a strategy's settings say how many attackers to expect, in the words of its class."""
    return _own_word(strategy) in strategy.params


def in_own_words(strategy: Component, nodes: int, *, optional: bool) -> Component:
    """Turn a strategy's ``trim`` into the parameters of its class. If it has none, an ``optional`` trim is left out."""
    params = strategy.params
    trim = params.pop("trim", None)
    word = None if trim is None else _own_word(strategy)
    if word == "trim" or (word is None and not optional):
        return strategy
    if word is not None:
        require(is_number(trim) and trim >= 0, "strategy.trim", trim, 'a count, a fraction in [0, 0.5) or "byzantine+K"')
        require(word not in params, f"strategy.{word}", params.get(word), "left out beside strategy.trim, which sets it")
        count = trim_of(trim, nodes)
        params[word] = (count + 0.25) / nodes if word == "beta" else count  # Flower rounds beta times the nodes down
        if "num_nodes_to_select" in _settings_of(strategy):
            params.setdefault("num_nodes_to_select", nodes - count)
    return Component(name=strategy.name, **params)


def expected_by(strategy: Component, nodes: int) -> tuple[str, int] | None:
    """Return the setting that says how many of a round's nodes may attack, and that count; None for a rule without one."""
    word = _own_word(strategy)
    value = _settings_of(strategy).get(word or "")
    if not isinstance(value, int | float):
        return None
    count = int(value * nodes) if word == "beta" else trim_of(value, nodes)
    return f"strategy.{word} = {value:g}", count
