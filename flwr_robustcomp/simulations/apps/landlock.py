"""Landlock, by which Linux lets a thread give up its right to write outside some folders. See ``man 7 landlock``."""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from pathlib import Path

__all__ = ["has_landlock", "restrict_thread"]

_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_GET_VERSION = 1
_PATH_BENEATH = 1
_SET_NO_NEW_PRIVS = 38

_WRITE = 0b11_1101_1111_0010
"""The rights to write a file, and to remove, make or move any entry but a socket."""

_TRUNCATE = 1 << 14
"""A right of its own from version 3."""


def has_landlock() -> bool:
    """Whether the kernel offers version 2, as Linux 5.19 does. Version 1 forbids every move to another folder."""
    return _version() >= 2


def restrict_thread(folders: Iterable[Path]) -> None:
    """Let this thread, and the threads and processes that it starts, write only in these folders. That cannot be undone."""
    rights = _WRITE | _TRUNCATE if _version() >= 3 else _WRITE
    attributes = struct.pack("=Q", rights)
    ruleset = _checked(_call("syscall", _CREATE_RULESET, attributes, len(attributes), 0))
    try:
        for folder in filter(os.path.isdir, folders):
            parent = os.open(folder, getattr(os, "O_PATH"))  # noqa: B009 (only Linux has it)
            try:
                _checked(_call("syscall", _ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", rights, parent), 0))
            finally:
                os.close(parent)
        _checked(_call("prctl", _SET_NO_NEW_PRIVS, 1, 0, 0, 0))
        _checked(_call("syscall", _RESTRICT_SELF, ruleset, 0))
    finally:
        os.close(ruleset)


def _version() -> int:
    return _call("syscall", _CREATE_RULESET, 0, 0, _GET_VERSION) if sys.platform == "linux" else 0


def _call(function: str, *arguments: int | bytes) -> int:
    words = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    return int(ctypes.CDLL(None, use_errno=True)[function](*words))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result
