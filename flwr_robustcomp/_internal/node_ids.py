"""Replacement of node ids wherever they stand in a JSON value."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

Replace = Callable[[int], int]
"""Returns the id that takes the place of a number, which is mostly the number itself."""

_SMALLEST = 10**9
"""A smaller number may be a count, and is left alone. One random id in 18 billion is so small."""

_NUMBER = re.compile(r"(?<![0-9.])[1-9][0-9]{9,19}(?![0-9]|\.[0-9])")


def with_ids(value: Any, replace: Replace) -> Any:
    """Return a value with ``replace`` applied to each whole number that may be an id, also in keys and within texts.

    Examples
    --------
    >>> with_ids({"node 12345678901": [12345678901, 7]}, lambda node: node + 1)
    {'node 12345678902': [12345678902, 7]}
    """
    if isinstance(value, dict):
        return {with_ids(key, replace): with_ids(inner, replace) for key, inner in value.items()}
    if isinstance(value, list):
        return [with_ids(inner, replace) for inner in value]
    if isinstance(value, str):
        return _NUMBER.sub(lambda number: str(replace(int(number[0]))), value)
    return replace(value) if isinstance(value, int) and value >= _SMALLEST else value
