"""Parsing of command-line options of the form KEY=VALUE."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from flwr_robustcomp._internal.user_files import parse_toml
from flwr_robustcomp.errors import ConfigurationError, printable

__all__ = ["assignments", "toml_value"]


def assignments(option: str, given: Sequence[str]) -> dict[str, Any]:
    """Parse the values of a repeated KEY=VALUE option into a dict.

    Raises
    ------
    ConfigurationError
        If an item is not KEY=VALUE, or its value is not TOML. The message names the option.

    Examples
    --------
    >>> from flwr_robustcomp.cli.assignments import assignments
    >>> assignments("set", ["rounds=3", "attack=sign-flip"])
    {'rounds': 3, 'attack': 'sign-flip'}
    """
    values = {}
    for item in given:
        key, sign, value = item.partition("=")
        if not sign or not key.strip():
            raise ConfigurationError(f"{option} must be KEY=VALUE, got {item!r}")
        values[key.strip()] = toml_value(option, value)
    return values


def toml_value(field: str, text: str) -> Any:
    """Parse a TOML value; a bare word, such as a name or a path, is read as a string. ``field`` names the option in errors."""
    try:
        return parse_toml(f"value = {text}")["value"]
    except ValueError as error:
        if re.fullmatch(r"[\w.:+~/\\-][^=\n]*", text.strip()):
            return text.strip()
        raise ConfigurationError(f"{field} must be a TOML value, got {printable(text, 80)!r}: {error}") from error
