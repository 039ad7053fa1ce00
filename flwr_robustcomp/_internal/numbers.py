"""Type check for numeric settings."""

from __future__ import annotations

import math
from typing import TypeGuard


def is_number(value: object) -> TypeGuard[float]:
    """Whether a setting is a finite integer or float; a bool is neither."""
    return isinstance(value, int | float) and not isinstance(value, bool) and -math.inf < value < math.inf
