"""Running the app's code for an attacker, so that the real run sees no trace of it.

A copy of a strategy still shares the process with the original: its log, random generators, variables and files. This module
keeps ordinary Python code from changing them. It is no sandbox: the network, other processes, files that are already open, and
files that native code other than `torch.save` writes are not covered.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from flwr_robustcomp.randomness import seeded_globals
from flwr_robustcomp.strategies.flower.variables import Variables

__all__ = ["unnoticed"]


@contextlib.contextmanager
def unnoticed(variables: Variables, seed: int, round_: int) -> Iterator[None]:
    """Silence the log and the output, send writes to a scratch folder, and restore ``variables`` afterwards.

    The global generators give the same numbers in every such context of a round, and others than the real server will draw.
    """
    with contextlib.ExitStack() as stack:
        stack.callback(variables.restore)
        stack.enter_context(patch.object(logging.Logger, "handle", _skip))
        stack.enter_context(patch.object(logging.Logger, "addHandler", _skip))  # its file would be a scratch file
        stack.enter_context(contextlib.redirect_stdout(io.StringIO()))
        stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
        stack.enter_context(np.errstate(all="ignore"))
        stack.enter_context(seeded_globals(seed, "server copy", round_=round_))
        _ScratchFiles(stack)
        yield


class _ScratchFiles:
    """Until ``stack`` closes, this thread and new ones change copies of files instead of the files, and read them back."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack.enter_context(contextlib.ExitStack())  # closes after the functions are back
        self._active, self._spared = True, set(threading.enumerate()) - {threading.current_thread()}
        self._lock = threading.Lock()
        self._copies: dict[str, str] = {}
        diverted: list[tuple[object, str, Callable[..., Any]]] = [
            *((owner, "open", self._open) for owner in (builtins, io)),
            *((os, name, self._move) for name in ("rename", "replace")),
            *((os, name, self._read) for name in ("stat", "lstat")),
            *((os, name, self._change) for name in ("mkdir", "remove", "unlink", "chmod", "utime")),
            *((os, name, _skip) for name in ("rmdir", "symlink", "link")),
            (os, "open", self._open_descriptor),
            (torch._C, "PyTorchFileWriter", self._change),
        ]
        for owner, name, divert in diverted:
            stack.callback(setattr, owner, name, original := getattr(owner, name))
            setattr(owner, name, functools.partial(self._call, divert, original))
        stack.callback(setattr, self, "_active", False)  # a module imported meanwhile may keep one of these functions

    def _call(self, divert: Callable[..., Any], original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        diverted = self._active and threading.current_thread() not in self._spared
        return divert(original, *args, **options) if diverted else original(*args, **options)

    @functools.cached_property
    def _folder(self) -> str:
        return self._stack.enter_context(tempfile.TemporaryDirectory(prefix="robustcomp-", ignore_cleanup_errors=True))

    def _path(self, path: Any, *, writes: bool) -> Any:
        if not isinstance(path, str | bytes | os.PathLike):
            return path
        self._spared.add(thread := threading.current_thread())  # the copies are made with the real functions
        try:
            with self._lock:
                real = os.path.realpath(os.fsdecode(path))
                if writes and real not in self._copies and not os.path.isdir(real):
                    scratch = os.path.join(os.path.realpath(self._folder), str(len(self._copies)))
                    self._copies |= {real: scratch, scratch: scratch}
                    if os.path.isfile(real):
                        shutil.copyfile(real, scratch)
                return self._copies.get(real, path)
        finally:
            self._spared.remove(thread)

    def _open(self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        return original(self._path(file, writes=not set(mode).isdisjoint("wax+")), mode, *args, **options)

    def _open_descriptor(self, original: Callable[..., Any], path: Any, flags: int, *args: Any, **options: Any) -> Any:
        return original(self._path(path, writes=bool(flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT))), flags, *args, **options)

    def _read(self, original: Callable[..., Any], path: Any, **options: Any) -> Any:
        return original(self._path(path, writes=False), **options)

    def _change(self, original: Callable[..., Any], path: Any, *args: Any, **options: Any) -> Any:
        return original(self._path(path, writes=True), *args, **options) if options.get("dir_fd") is None else None

    def _move(self, original: Callable[..., Any], src: Any, dst: Any) -> None:
        if not (os.path.isdir(src) or os.path.isdir(dst)):
            original(self._path(src, writes=True), self._path(dst, writes=True))


def _skip(*args: object, **options: object) -> None:
    pass
