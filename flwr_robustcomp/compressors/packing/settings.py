"""The compression that a run's settings ask for, which clients and server must read alike."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping
from typing import Any, cast

from flwr_robustcomp.component import Component, build
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS, Choice, Compressor


def build_compressor(field: str, component: Component) -> Compressor | Choice:
    """Build a compressor or per-array rule from its registered name or import path. Errors name the setting ``field``."""
    registry = ChainMap[str, Any](COMPRESSORS, CHOICES)
    return cast("Compressor | Choice", build(field, registry, component, base=(Compressor, Choice)))


OWN_COMPRESSOR: dict[str, str] = {"majority-vote": "sign"}
"""For each strategy that supports only one compressor, that compressor's name, keyed by the strategy's name."""


def with_own_compressor(fields: Any) -> Any:
    """Fill in the compressor if the configuration names none and its strategy works with only one.

    ``fields`` are the unvalidated fields of `Settings` or of a scenario. Any other input is returned unchanged.

    Examples
    --------
    >>> from flwr_robustcomp.compressors.packing import with_own_compressor
    >>> with_own_compressor({"strategy": "majority-vote"})
    {'strategy': 'majority-vote', 'compressor': 'sign'}
    """
    strategy = component_name(fields, "strategy")
    if not isinstance(strategy, str) or strategy not in OWN_COMPRESSOR or "compressor" in fields:
        return fields
    return {**fields, "compressor": OWN_COMPRESSOR[strategy]}


def component_name(fields: Any, key: str) -> Any:
    """Return the name of the component under ``key`` in unvalidated settings, where it is a table, an object or a name."""
    if not isinstance(fields, Mapping):
        return None
    component = fields.get(key)
    if isinstance(component, Mapping):
        return component.get("name")
    return getattr(component, "name", component)


def reported_norm(strategy: Component) -> float | None:
    """Return the order (1, 2 or inf) of the update norm that clients must report to this strategy; None if it needs none."""
    params = strategy.params
    if params.get("norm") != "reported":
        return None
    return cast("float", params.get("norm_order", 2))
