"""Scenario and suite files: overrides of their values, and line numbers for their errors."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.user_files import MAX_NESTING, decode_text, user_path
from flwr_robustcomp.errors import ConfigurationError, printable, require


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
    >>> from flwr_robustcomp.simulations.scenario.files import changed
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


_Path = tuple[str | int, ...]

_ONE_OF = {"attacks": "attack", "compressors": "compressor", "seeds": "seed", "strategies": "strategy"}
"""Maps each list in a comparison file to the setting that it varies between runs, such as ``seeds`` to ``seed``."""

_MAX_PARSED = 10**7
"""If a TOML file's line count times its length exceeds this, errors in it get no line number: finding it would be too slow."""


@contextmanager
def located(path: str | Path, elsewhere: Collection[str] = ()) -> Iterator[None]:
    """Prefix a `ConfigurationError` raised in this context with the TOML file's path and, if known, the line number.

    Errors about the keys in ``elsewhere``, whose values do not come from the file, pass unchanged.
    """
    try:
        yield
    except ConfigurationError as error:
        if _field(str(error)) in elsewhere:
            raise
        line = line_of(decode_text(user_path(path).read_bytes()), str(error))
        place = path if line is None else f"{path}:{line}"
        raise ConfigurationError(f"{place}: {error}") from error


def line_of(text: str, message: str) -> int | None:
    r"""Return the number of the TOML line that sets the value which an error message is about.

    Parameters
    ----------
    text : str
        Valid TOML.
    message : str
        An error message that begins with the field's name and quotes its value.

    Returns
    -------
    int or None
        None if the field is absent or ambiguous, or the file is very long.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.scenario.files import line_of
    >>> line_of("nodes = 10\n[strategy]\ntrim = 7\n", "strategy.trim must be below half of the 10 nodes, got 7")
    3
    """
    if text.count("\n") * len(text) > _MAX_PARSED:
        return None
    field = _as_scenario([part for part in _field(message).split(".") if not part.isdigit()])
    candidates = [(line, value) for line, key, value in _written(text) if key in (field, (*field, "name"))]
    if len({line for line, _ in candidates}) > 1:
        candidates = [(line, value) for line, value in candidates if repr(value) in message]
    lines = {line for line, _ in candidates}
    return max(lines) if len(lines) == 1 else None


def _field(message: str) -> str:
    match = re.match(r"[\w.-]+", message)
    return match[0].rstrip(".") if match else ""


def _written(text: str) -> Iterator[tuple[int, tuple[str, ...], Any]]:
    """Yield (line number, key, value) for every value in a TOML text.

    tomllib reports no positions. So every prefix that ends after a statement is parsed, and the values that are new in it are
    attributed to that statement.
    """
    lines = text.splitlines(keepends=True)
    start, seen = 1, set[_Path]()
    for end in range(1, len(lines) + 1):
        try:
            values = dict(_values(tomllib.loads("".join(lines[:end]))))
        except tomllib.TOMLDecodeError:  # in the middle of a list
            continue
        yield from ((start, _as_scenario(path), value) for path, value in values.items() if path not in seen)
        start, seen = end + 1, set(values)


def _values(value: Any, path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    """Yield every value nested in tables and lists, with its path of keys and indices."""
    inside = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in inside:
        yield (*path, key), inner
        yield from _values(inner, (*path, key))


def _as_scenario(path: Sequence[str | int]) -> tuple[str, ...]:
    """Convert a key path in a comparison file to the path in one run's settings: ``base.attacks.0.name`` to ``attack.name``."""
    names = [name for name in path if isinstance(name, str)]
    return tuple(_ONE_OF.get(name, name) for name in (names[1:] if names[:1] in (["base"], ["sweep"]) else names))
