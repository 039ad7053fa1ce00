"""Unified diffs that leave the values of an app's run config out of their context."""

from __future__ import annotations

import difflib
import itertools
import re
import tomllib
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.scenario.flower_app import DESCRIBING

__all__ = ["config_lines", "unified"]

_CONTEXT = 2
_CONFIG = "tool.flwr.app.config."


def config_lines(manifest: str) -> set[int]:
    """Return the indices of the lines of a ``pyproject.toml`` that have a value of the run config, or a part of one."""
    lines = _lines(manifest.removeprefix("\ufeff"))
    indices: set[int] = set()
    start = 0
    known = 0
    for end in range(1, len(lines) + 1):
        with suppress(tomllib.TOMLDecodeError):  # within a value of several lines
            entries = flatten(tomllib.loads("".join(lines[:end])))
            keys = [key for key in entries if key.startswith(_CONFIG) and key.removeprefix(_CONFIG) not in DESCRIBING]
            if len(keys) > known:
                indices.update(range(start, end))
            start = end
            known = len(keys)
    return indices


def unified(name: str, before: str, after: str, private: Collection[int] = ()) -> str:
    """Return a file's diff without the ``private`` lines of ``before``; `ConfigurationError` if it cannot do without."""
    old = _lines(before)
    new = _lines(after)
    if len(old) - 1 in private and not before.endswith("\n"):
        new = _with_open_line(new, old[-1])
    changes = [change[1:] for change in difflib.SequenceMatcher(None, old, new).get_opcodes() if change[0] != "equal"]
    lines = []
    for hunk in _hunks(changes, private):
        start, _, new_start, _ = hunk[0]
        _, end, _, new_end = hunk[-1]
        trailing = _public(range(end, len(old)), private)
        leading = _public(range(start - 1, -1, -1), private)
        # Both git and patch expect a hunk at the file's end if it lacks trailing context, and patch also if it has less.
        if end + trailing < len(old):
            leading = min(leading, trailing)
        if (end < len(old) and not trailing) or any(index in private for index in range(start, end)):
            raise ConfigurationError(f"it would show values of the run config in {name}")
        lines.append(f"@@ -{_span(start - leading, end + trailing)} +{_span(new_start - leading, new_end + trailing)} @@\n")
        position = start - leading
        for first, last, new_first, new_last in hunk:
            lines += [f" {line}" for line in old[position:first]]
            lines += [f"-{line}" for line in old[first:last]]
            lines += [f"+{line}" for line in new[new_first:new_last]]
            position = last
        lines += [f" {line}" for line in old[end : end + trailing]]
    body = "".join(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n" for line in lines)
    return f"--- a/{name}\n+++ b/{name}\n{body}" if body else ""


def _lines(text: str) -> list[str]:
    return re.findall(r".*\n|.+", text)


def _with_open_line(lines: list[str], last: str) -> list[str]:
    """Make the line end after a file's former ``last`` line a line of its own, which a diff can add without quoting."""
    for index, line in reversed(list(enumerate(lines))):
        if line in (f"{last}\n", f"{last}\r\n"):
            return [*lines[:index], last, line.removeprefix(last), *lines[index + 1 :]]
    return lines


def _hunks(changes: Sequence[tuple[int, ...]], private: Collection[int]) -> Iterator[list[tuple[int, ...]]]:
    """Group the changes whose contexts would touch, unless a private line lies between them."""
    hunk: list[tuple[int, ...]] = []
    for change in changes:
        between = range(hunk[-1][1], change[0]) if hunk else ()
        if len(between) > 2 * _CONTEXT or any(index in private for index in between):
            yield hunk
            hunk = []
        hunk.append(change)
    if hunk:
        yield hunk


def _public(indices: range, private: Collection[int]) -> int:
    """Return how many of these lines can be context."""
    return len(list(itertools.takewhile(lambda index: index not in private, indices[:_CONTEXT])))


def _span(start: int, end: int) -> str:
    return f"{start + 1},{end - start}" if end > start else f"{start},0"
