"""Values that the command line puts in the place of a file's."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp._internal.user_files import MAX_NESTING
from flwr_robustcomp.errors import ConfigurationError, printable, require

__all__ = ["changed"]


def changed(data: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return tables with some values replaced or added.

    Parameters
    ----------
    data : mapping
        Nested tables, as a scenario file has them; they stay as they are.
    changes : mapping of str to object
        New values by their keys, with dots for nesting. In a list, a number picks an entry and any other key applies to all.

    Raises
    ------
    ConfigurationError
        If a key leads through a value that has no parts.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.scenario.changes import changed
    >>> changed({"rounds": 200, "strategy": "norm-threshold"}, {"rounds": 3, "strategy.trim": 2})
    {'rounds': 3, 'strategy': {'name': 'norm-threshold', 'trim': 2}}
    """
    result = dict(data)
    for key, value in changes.items():
        require(key.count(".") < MAX_NESTING, "a key", printable(key, 40), f"nested at most {MAX_NESTING} deep")
        result = _replaced(result, key.split("."), 0, value)
    return result


def _replaced(current: Any, path: list[str], depth: int, value: Any) -> Any:
    """Return a copy of ``current``, which stands at ``path[:depth]``, with the value at the end of the path."""
    if depth == len(path):
        return value
    key = path[depth]
    if isinstance(current, list):
        if not key.isdecimal():
            return [_replaced(entry, path, depth, value) for entry in current]
        require(int(key) < len(current), ".".join(path), int(key), f"about an entry in [0, {len(current) - 1}]")
        return [_replaced(entry, path, depth + 1, value) if i == int(key) else entry for i, entry in enumerate(current)]
    table = {"name": current} if isinstance(current, str) else current  # a component by its name alone
    if not isinstance(table, Mapping):
        raise ConfigurationError(f"{'.'.join(path)} must stand in a table, got another value at {path[depth - 1]!r}")
    return {**table, key: _replaced(table.get(key, {}), path, depth + 1, value)}
