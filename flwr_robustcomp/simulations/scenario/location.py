"""Line numbers for errors in TOML files."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.user_files import decode_text, user_path
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["line_of", "located"]

_Path = tuple[str | int, ...]

_ONE_OF = {"attacks": "attack", "compressors": "compressor", "seeds": "seed", "strategies": "strategy"}
"""Lists of a suite, and the field of a scenario that each element becomes."""

_MAX_PARSED = 10**7
"""Lines times characters of a file in which a line is looked for: the search parses every prefix."""


@contextmanager
def located(path: str | Path, elsewhere: Collection[str] = ()) -> Iterator[None]:
    """Put the file, and the line where it is known, before a `ConfigurationError` that is raised inside.

    Parameters
    ----------
    path : str or Path
        A scenario or a suite.
    elsewhere : collection of str
        Keys whose values do not come from the file.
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
    r"""Return the line at which the value that an error line is about begins.

    Parameters
    ----------
    text : str
        Valid TOML.
    message : str
        In the house form: the field is its first word, and the value stands in it.

    Returns
    -------
    int or None
        None where the file does not have the field, has several that could be meant, or is very long.

    Examples
    --------
    >>> from flwr_robustcomp.simulations.scenario.location import line_of
    >>> line_of("nodes = 10\n[strategy]\ntrim = 7\n", "strategy.trim must be below half of the 10 nodes, got 7")
    3
    """
    if text.count("\n") * len(text) > _MAX_PARSED:
        return None
    field = _as_scenario([part for part in _field(message).split(".") if not part.isdigit()])
    found = [(line, value) for line, key, value in _written(text) if key in (field, (*field, "name"))]
    if len({line for line, _ in found}) > 1:
        found = [(line, value) for line, value in found if repr(value) in message]
    lines = {line for line, _ in found}
    return max(lines) if len(lines) == 1 else None


def _field(message: str) -> str:
    found = re.match(r"[\w.-]+", message)
    return found[0].rstrip(".") if found else ""


def _written(text: str) -> Iterator[tuple[int, tuple[str, ...], Any]]:
    """Yield the values of a file with their keys and the lines of their statements.

    tomllib does not say where it is. But a file that is cut off behind a statement is a file, and what it has more than the one
    before it is what that statement wrote.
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
    """Yield everything inside tables and lists, with the keys and places that lead to it."""
    inside = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in inside:
        yield (*path, key), inner
        yield from _values(inner, (*path, key))


def _as_scenario(path: Sequence[str | int]) -> tuple[str, ...]:
    """Return the field of a scenario that a place in a file is for: those of a suite become fields of many."""
    names = [name for name in path if isinstance(name, str)]
    return tuple(_ONE_OF.get(name, name) for name in (names[1:] if names[:1] == ["base"] else names))
