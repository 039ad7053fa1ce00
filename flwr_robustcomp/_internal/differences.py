"""A short description of how two models' arrays differ, for an error message."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence

from flwr_robustcomp.errors import printable

Arrays = Mapping[str, Sequence[int]] | Iterable[str]
"""A model's shapes by name, or only its names."""

_LONGEST_NAME = 80
_DEEPEST = 16  # the number of a name's dots at which a prefix is looked for


def array_differences(expected: Arrays, got: Arrays) -> str:
    """Say what ``got`` lacks, has in addition, or has in another shape, with one example each; empty if nothing.

    The order of the arrays does not count. Shapes are compared if both have them. ``got`` may come from a peer.

    Examples
    --------
    >>> array_differences({"body": (4, 4), "head": (10, 4)}, {"body": (4, 4), "head": (12, 4), "bias": (12,)})
    "has the unknown 'bias', and has 'head' in the shape [12, 4] instead of [10, 4]"
    >>> array_differences(["a", "b"], ["module.a", "module.b"])
    "has the prefix 'module.' in its names, as in 'module.a' for 'a'"
    """
    expected_names = dict.fromkeys(expected)
    names = dict.fromkeys(got)
    missing = [name for name in expected_names if name not in names]
    unknown = [name for name in names if name not in expected_names]
    parts = []
    if added := _inserted(missing, unknown):
        parts.append(f"has the prefix {_quoted(added[0])} in its names, as in {_quoted(added[2])} for {_quoted(added[1])}")
    elif lost := _inserted(unknown, missing):
        parts.append(f"lacks the prefix {_quoted(lost[0])} in its names, as in {_quoted(lost[1])} for {_quoted(lost[2])}")
    else:
        if missing:
            parts.append(f"lacks {_quoted(missing[0])}{_further(missing)}")
        if unknown:
            parts.append(f"has the unknown {_quoted(unknown[0])}{_further(unknown)}")
    if isinstance(expected, Mapping) and isinstance(got, Mapping):
        reshaped = [name for name in expected if name in got and tuple(got[name]) != tuple(expected[name])]
        if reshaped:
            shapes = f"{list(got[reshaped[0]])} instead of {list(expected[reshaped[0]])}"
            parts.append(f"has {_quoted(reshaped[0])} in the shape {shapes}{_further(reshaped)}")
    return ", and ".join(parts)


def _inserted(bare: Sequence[str], wrapped: Sequence[str]) -> tuple[str, str, str] | None:
    """Return the prefix by which the ``wrapped`` names differ from the ``bare`` ones, and one of each; None if there is none.

    A wrapper around a submodule puts its prefix into the middle of the names.
    """
    if not bare or len(bare) != len(wrapped):
        return None
    names = set(bare)
    words = wrapped[0].split(".", _DEEPEST)
    for first, last in itertools.combinations(range(len(words)), 2):
        name = ".".join(words[:first] + words[last:])
        prefix = ".".join(words[first:last]) + "."
        if name in names and all(not names.isdisjoint(_without(prefix, each)) for each in wrapped):
            return prefix, name, wrapped[0]
    return None


def _without(prefix: str, name: str) -> list[str]:
    """Return a name without the first, the last and every occurrence of a prefix."""
    return [name.replace(prefix, "", 1), "".join(name.rsplit(prefix, 1)), name.replace(prefix, "")]


def _further(names: Collection[str]) -> str:
    return f" (and {len(names) - 1} more)" if len(names) > 1 else ""


def _quoted(name: str) -> str:
    """Quote a name. Of a long one both ends stay, since either may be what differs."""
    half = _LONGEST_NAME // 2
    return f"'{printable(name if len(name) <= _LONGEST_NAME else f'{name[:half]}...{name[-half:]}')}'"
