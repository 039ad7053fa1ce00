"""Support for argument forms and loosely typed values that version 0.1.0 accepted."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from typing import Any

from pydantic import TypeAdapter, ValidationError

from flwr_robustcomp._compat.deprecation import Class, warn

__all__ = ["coerced", "optional_measured"]

_LAX: dict[str, type] = {
    **dict.fromkeys(("nodes", "byzantine", "rounds", "seed", "seeds"), int),
    "client_momentum": float,
    "error_feedback": bool,
}


def coerced(fields: Any) -> Any:
    """Convert loosely typed scenario or suite fields, such as ``nodes = 12.0`` or ``"12"``, with a deprecation warning."""
    if not isinstance(fields, Mapping):
        return fields
    return {name: _coerced(name, value) if name in _LAX else value for name, value in fields.items()}


def _coerced(name: str, value: Any) -> Any:
    if isinstance(value, list):
        return [entry if isinstance(entry, list) else _coerced(name, entry) for entry in value]
    if type(value) not in (_LAX[name], bool) and (type(value), _LAX[name]) != (int, float):
        with contextlib.suppress(ValidationError):  # the field's own check names the fault
            converted: object = TypeAdapter(_LAX[name]).validate_python(value)
            warn(f"{name} = {value!r}", str(converted).lower())
            return converted
    return value


def optional_measured(cls: Class) -> Class:
    """Patch `theory.Coverage` to be constructible without its ``measured`` field, as in 0.1.0, with a deprecation warning."""
    construct = vars(cls)["__init__"]

    @functools.wraps(construct)
    def init(self: object, *args: Any, **fields: Any) -> None:
        if len(args) + len(fields) == 5 and "measured" not in fields:
            warn("Coverage without measured", "theory.cover")
            fields.update(zip(("theorem", "needed", "guaranteed", "covered", "obstacles"), args, strict=False))
            args, fields["measured"] = (), fields["needed"].get("sharp", float("inf"))
        construct(self, *args, **fields)

    cls.__init__ = init  # type: ignore[misc]
    return cls
