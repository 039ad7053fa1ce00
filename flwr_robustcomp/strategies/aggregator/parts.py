"""Filters and stages in a state dict. Ours are stored by name, so that it depends on no module path."""

from __future__ import annotations

import dataclasses
from collections import ChainMap
from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.defence.default import STAGES
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import FILTERS, Filter

__all__ = ["describe", "rebuild"]

_CLASSES = ChainMap[str, Any](FILTERS, STAGES)


def describe(part: Any) -> Any:
    """Return the name and parameters of a built-in filter or stage. Anything else, such as the user's own, stays as it is."""
    if not isinstance(part, Filter | Stage) or _CLASSES.get(part.name) is not type(part):
        return part
    parameters = {field.name: describe(getattr(part, field.name)) for field in dataclasses.fields(part)}
    return {"name": part.name, "parameters": parameters}


def rebuild(described: Any) -> Any:
    """Return the part that `describe` was given."""
    if not isinstance(described, Mapping):
        return described
    name = described["name"]
    require(name in _CLASSES, "a name in the state dict", name, "that of a filter or a stage")
    return _CLASSES[name](**{key: rebuild(value) for key, value in described["parameters"].items()})
