"""Validation of JSON values read from checkpoint files."""

from __future__ import annotations

from pathlib import Path
from typing import Any, TypeVar

from flwr_robustcomp.errors import ConfigurationError, printable

_T = TypeVar("_T", dict[str, Any], list[Any], str)
_NAMES: dict[type[Any], str] = {dict: "an object", list: "a list", str: "a string"}


def damaged(path: Path, error: Exception) -> ConfigurationError:
    """Return a one-line `ConfigurationError` for a damaged checkpoint file, given the exception from reading it."""
    why = "nested too deeply" if isinstance(error, RecursionError) else str(error) or type(error).__name__
    return ConfigurationError(f"checkpoint must be whole, got {str(path)!r}: {printable(' '.join(why.split()), 300)}")


def typed(value: object, type_: type[_T], what: str) -> _T:
    """Return ``value`` if it has the JSON type ``type_``; else raise ValueError, naming it ``what``."""
    if not isinstance(value, type_):
        raise ValueError(f"{what} must be {_NAMES[type_]}, got {_short(value)}")
    return value


def whole(value: object, what: str) -> int:
    """Return ``value`` if it is a non-negative integer; else raise ValueError, naming it ``what``."""
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError(f"{what} must be an integer from 0, got {_short(value)}")
    return value


def key_number(key: str, what: str) -> int:
    """Parse a JSON key as a non-negative integer in canonical decimal form; else raise ValueError."""
    number = int(key) if key.isascii() and key.isdigit() else -1
    if str(number) != key:
        raise ValueError(f"{what} must be an integer from 0, got {_short(key)}")
    return number


def field(table: dict[str, Any], name: str, what: str) -> Any:
    """Return ``table[name]``; raise ValueError if it is missing."""
    if name not in table:
        raise ValueError(f"{what} must have {name!r}")
    return table[name]


def _short(value: object, most: int = 60) -> str:
    text = repr(value[:most] if isinstance(value, str | list) else value)
    return text if len(text) <= most else text[:most] + "..."
