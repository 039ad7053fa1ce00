"""Signatures and annotations of users' code, which may name what is imported only under ``TYPE_CHECKING``.

Python 3.14 evaluates annotations when they are read, so `inspect` raises NameError for such code unless it is told otherwise.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import typing
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

_SIGNATURE_OPTIONS: dict[str, Any] = {}
_ANNOTATION_OPTIONS: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _SIGNATURE_OPTIONS["annotation_format"] = Format.FORWARDREF
    _ANNOTATION_OPTIONS["format"] = Format.FORWARDREF


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a callable's signature, with forward references for undefined names."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, **_SIGNATURE_OPTIONS)


def annotations_of(owner: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a class or function, with forward references for undefined names."""
    return inspect.get_annotations(owner, **_ANNOTATION_OPTIONS)


def type_hints(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's resolved type hints, except those with an undefined name."""
    with contextlib.suppress(NameError):
        return typing.get_type_hints(function)
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    hints: dict[str, Any] = {}
    for name, annotation in annotations_of(function).items():
        with contextlib.suppress(NameError):
            hints |= typing.get_type_hints(SimpleNamespace(__annotations__={name: annotation}), namespace)
    return hints
