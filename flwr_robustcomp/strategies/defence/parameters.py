"""The numeric parameters of a stage, which are declared with their ranges."""

from __future__ import annotations

import math
from dataclasses import field, fields
from numbers import Integral, Real
from typing import Any, TypeVar

from flwr_robustcomp.errors import require

__all__ = ["check_tuned", "tuned"]

Number = TypeVar("Number", int, float)


def tuned(default: Number, least: float, most: float = math.inf) -> Number:
    """Declare a dataclass field as a finite number from ``least`` to ``most``. `check_tuned` enforces that."""
    return field(default=default, metadata={"tuned": (least, most)})


def check_tuned(part: Any, owner: str) -> None:
    """Raise `ConfigurationError` if a `tuned` field of the dataclass ``part`` is out of range. The message names ``owner``."""
    for parameter in fields(part):
        if "tuned" not in parameter.metadata:
            continue
        least, most = parameter.metadata["tuned"]
        value = getattr(part, parameter.name)
        is_count = parameter.type in (int, "int")
        is_number = isinstance(value, Integral if is_count else Real) and math.isfinite(value)
        if most < math.inf:
            allowed = f"in [{least:g}, {most:g}]"
        elif is_count:
            allowed = f"an integer from {least:g}"
        else:
            allowed = f"a finite number from {least:g}"
        require(is_number and least <= value <= most, f"{parameter.name} of {owner!r}", value, allowed)
