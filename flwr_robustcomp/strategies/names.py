"""Published rules as strategies, by this package's names and by those of the field."""

from __future__ import annotations

import dataclasses
from typing import Any

from flwr_robustcomp.component import Component, unaliased
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.strategies.registry import STRATEGIES

ALIASES: dict[str, tuple[str, ...]] = {
    "adaptive-clipping": ("ARC",),
    "align-ins": ("AlignIns",),
    "bucketing": ("Bucketing",),
    "bulyan": ("Bulyan",),
    "caf": ("CAF",),
    "cclip": ("CC", "CClip", "CenteredClipping"),
    "dnc": ("DnC",),
    "fed-avg": ("FedAvg",),
    "fed-median": ("CWMed", "FedMedian", "median"),
    "fed-trimmed-avg": ("CWTM", "TrMean", "FedTrimmedAvg", "trimmed-mean"),
    "fl-detector": ("FLDetector",),
    "fl-trust": ("FLTrust",),
    "flame": ("FLAME",),
    "fools-gold": ("FoolsGold",),
    "geometric-median": ("RFA", "GM", "GeoMed", "GeometricMedian"),
    "krum": ("Krum",),
    "multi-krum": ("MultiKrum",),
    "nearest-neighbor-mixing": ("NNM",),
    "robust-learning-rate": ("RLR",),
    "sign-guard": ("SignGuard",),
    "weak-dp": ("WeakDP",),
    "zeno": ("Zeno",),
}
"""What papers and other libraries call a strategy or a filter. Capitals do not matter."""

FILTER_RULES = tuple(name for name in FILTERS if name not in (*STRATEGIES, "over-time"))
"""The filters whose name alone is a strategy."""

COORDINATE_RULES = {"fed-median": "median", "fed-trimmed-avg": "trimmed-mean"}
"""The strategies that may end a chain of filters, with the ``rule`` that does their work there."""

_MEMORY = 0.9
"""The ``memory`` for a rule that judges the nodes' histories."""


def _parts(name: str) -> list[str]:
    return [unaliased(part.strip(), ALIASES) for part in name.split("+")]


def filter_parameters(name: str) -> list[str]:
    """Return the parameters of the filters in a rule's name, except ``trim`` and ``seed``, which are the strategy's."""
    fields = (field for part in _parts(name) if part in FILTER_RULES for field in dataclasses.fields(FILTERS[part]))
    return [field.name for field in fields if field.name not in ("trim", "seed")]


def spelled_out(strategy: Component) -> Component:
    """Return a strategy under its name in the registry. An unknown name stays as it is.

    A filter, or a chain of them, becomes ``robust-compressed`` with nothing but these. Each parameter goes to the filters
    that have one of its name, or else to that strategy.

    Examples
    --------
    >>> from flwr_robustcomp.component import Component
    >>> from flwr_robustcomp.strategies.names import spelled_out
    >>> spelled_out(Component(name="ARC+CWTM")).params
    {'filters': 'adaptive-clipping', 'rule': 'trimmed-mean', 'length_screen': 0}
    """
    names = _parts(strategy.name)
    params = strategy.params
    if len(names) == 1 and names[0] not in FILTER_RULES:
        return Component(name=names[0], **params)
    rule = COORDINATE_RULES[names.pop()] if names[-1] in COORDINATE_RULES else "mean"
    for name in names:
        if name not in FILTERS:
            allowed = f"a chain of filters ({', '.join(FILTERS)}), which may end with CWTM or CWMed"
            raise ConfigurationError(f"strategy must be {allowed}, got {name!r} in {strategy.name!r}")
    for key in ("filters", "rule"):
        require(key not in params, f"strategy.{key}", params.get(key), f"left out, because {strategy.name!r} names the rule")
    own = {name: {key: params[key] for key in filter_parameters(name) if key in params} for name in names}
    params = {key: value for key, value in params.items() if not any(key in table for table in own.values())}
    filters = [{"name": name, **own[name]} for name in names] if any(own.values()) else "+".join(names)
    alone: dict[str, Any] = {"filters": filters, "rule": rule, "length_screen": 0}
    if any("history" in FILTERS[name]().looks_at for name in names):
        alone["memory"] = _MEMORY
    return Component(name="robust-compressed", **alone | params)
