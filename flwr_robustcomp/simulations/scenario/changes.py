"""Command-line overrides of the values in a scenario or suite file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr_robustcomp._internal.user_files import MAX_NESTING
from flwr_robustcomp.errors import ConfigurationError, printable, require

__all__ = ["changed"]


def changed(data: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of nested tables with overrides applied.

    Parameters
    ----------
    data : mapping
        Nested tables, as in a scenario file; they are not modified.
    changes : mapping of str to object
        New values by dotted key. In a list, a numeric key selects one entry, and any other key applies to all.

    Raises
    ------
    ConfigurationError
        If a key descends into a value that cannot have fields.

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
    """Return a copy of ``current`` with ``value`` set at the nested keys ``path[depth:]``."""
    if depth == len(path):
        return value
    key = path[depth]
    if isinstance(current, list):
        if not key.isdecimal():
            return [_replaced(entry, path, depth, value) for entry in current]
        require(int(key) < len(current), ".".join(path), int(key), f"about an entry in [0, {len(current) - 1}]")
        return [_replaced(entry, path, depth + 1, value) if i == int(key) else entry for i, entry in enumerate(current)]
    table = {"name": current} if isinstance(current, str) else current  # a string is short for a component's name
    if not isinstance(table, Mapping):
        raise ConfigurationError(f"{'.'.join(path)} must stand in a table, got another value at {path[depth - 1]!r}")
    return {**table, key: _replaced(table.get(key, {}), path, depth + 1, value)}
