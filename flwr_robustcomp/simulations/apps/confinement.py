"""Runs an app in a thread that may write only in some folders.

An audit hook sees Python's writes on every system, and names the file. PyTorch and safetensors write natively, so their
functions are wrapped. Landlock refuses all other writes, but tells only the writer. It binds a thread for good, which is why
the app gets one of its own.
"""

from __future__ import annotations

import contextvars
import ctypes
import functools
import importlib.util
import os
import pkgutil
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.apps.landlock import has_landlock, restrict_thread

__all__ = ["Confinement", "OutsideWriteError"]

_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC

_ON_FILES = {
    "os.chflags": (0,),
    "os.chmod": (0,),
    "os.chown": (0,),
    "os.link": (0, 1),
    "os.removexattr": (0,),
    "os.setxattr": (0,),
    "os.truncate": (0,),
    "os.utime": (0,),
    "_winapi.CopyFile2": (1,),
}
"""The audit events that change the file to which a link leads, and the positions of their paths."""

_ON_ENTRIES = {"os.mkdir": (0,), "os.remove": (0,), "os.rename": (0, 1), "os.rmdir": (0,), "os.symlink": (1,)}
"""The audit events that change a folder's entry, even if that is a link."""

_EVENTS = frozenset({"open", "shutil.rmtree", *_ON_FILES, *_ON_ENTRIES})

_NATIVE_WRITERS = {
    "torch.save": "f",
    "safetensors.numpy.serialize_file": "filename",
    "safetensors.torch.serialize_file": "filename",
}
"""Functions whose second parameter is a path that native code writes, and the name of that parameter."""

_POLL_SECONDS = 0.2
"""Windows delivers Ctrl-C only between waits."""

_GRACE_SECONDS = 5.0
"""How long an interrupted app may take to end. It notices nothing while it waits or computes in native code."""

_CONFINED: weakref.WeakKeyDictionary[threading.Thread, Confinement] = weakref.WeakKeyDictionary()


class OutsideWriteError(ConfigurationError):
    """An app tried to change a real file. Its other runs would try the same, so none of them starts."""


class Confinement:
    """The limits of one run. ``folders`` are the resolved folders in which it may write."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._refused: str | None = None
        self._errands: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def run(self, function: Callable[[], None]) -> None:
        """Call a function in a confined thread. A refused write raises `OutsideWriteError`, even if the function caught it."""
        _install_hook()
        outcome: Future[None] = Future()
        thread = threading.Thread(target=contextvars.copy_context().run, args=(self._main, function, outcome), daemon=True)
        _CONFINED[thread] = self
        with ExitStack() as stack:
            stack.enter_context(patch.object(threading.Thread, "start", _inheriting(threading.Thread.start)))
            for name, parameter in _NATIVE_WRITERS.items():
                if importlib.util.find_spec(name.partition(".")[0]):
                    stack.enter_context(patch(name, _checking(pkgutil.resolve_name(name), parameter)))
            thread.start()
            try:
                self._run_errands()
            except BaseException:  # a signal, which only the main thread gets
                interrupt = ctypes.py_object(KeyboardInterrupt)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), interrupt)
                thread.join(_GRACE_SECONDS)
                raise
            thread.join()
        self.raise_refusal()
        outcome.result()

    def outside(self, function: Callable[[], None]) -> None:
        """Call a function from the confined thread, in the thread that called `run`."""
        outcome: Future[None] = Future()
        self._errands.put(functools.partial(_settle, outcome, function))
        outcome.result()

    def raise_refusal(self) -> None:
        """Raise `OutsideWriteError` if a write has been refused."""
        if self._refused is not None:
            raise OutsideWriteError(
                f"the app was stopped from changing {self._refused!r}, which lies outside its temporary copy: let it write to "
                "a relative path inside its folder, or run it once by itself if that is a download"
            )

    def check(self, path: Path) -> None:
        """Refuse a change to a resolved path outside the folders."""
        # Landlock refuses bytecode quietly, and Python does without.
        if "__pycache__" not in path.parts and not any(map(path.is_relative_to, self._folders)):
            self._refused = self._refused or str(path)
            self.raise_refusal()

    def _main(self, function: Callable[[], None], outcome: Future[None]) -> None:
        def confined() -> None:
            torch.get_num_threads()  # applies the process's setting to this thread
            if has_landlock():
                restrict_thread(self._folders)
            function()

        try:
            _settle(outcome, confined)
        finally:
            self._errands.put(None)

    def _run_errands(self) -> None:
        while True:
            with suppress(queue.Empty):
                errand = self._errands.get(timeout=_POLL_SECONDS)
                if errand is None:
                    return
                errand()


def _settle(outcome: Future[None], function: Callable[[], None]) -> None:
    try:
        function()
    except BaseException as error:  # noqa: BLE001 (the thread that waits raises it)
        outcome.set_exception(error)
    else:
        outcome.set_result(None)


@functools.cache
def _install_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _EVENTS:
        return
    confinement = _CONFINED.get(threading.current_thread())
    if confinement is None:
        return
    for path in _changed_paths(event, arguments):
        confinement.check(path)


def _changed_paths(event: str, arguments: Sequence[Any]) -> list[Path]:
    """Return the resolved paths that the call of an audit event would change."""
    if event == "open":
        return _resolved(arguments[0]) if arguments[2] & _WRITING else []
    if event == "shutil.rmtree":
        return [path for path in _resolved(arguments[0]) if path.exists()]
    if event == "os.mkdir" and os.path.lexists(arguments[0]):
        return []
    if event in ("os.remove", "os.rmdir") and (arguments[1] != -1 or not os.path.lexists(arguments[0])):
        return []  # with a folder's descriptor it is a step of rmtree
    files = [path for position in _ON_FILES.get(event, ()) for path in _resolved(arguments[position])]
    entries = [Path(os.fsdecode(arguments[position])) for position in _ON_ENTRIES.get(event, ())]
    return files + [Path(os.path.realpath(entry.parent), entry.name) for entry in entries]


def _resolved(file: object) -> list[Path]:
    """Return the real path of a file; none for one that is open already."""
    return [Path(os.path.realpath(os.fsdecode(file)))] if isinstance(file, str | bytes | os.PathLike) else []


def _inheriting(start: Callable[[threading.Thread], None]) -> Callable[[threading.Thread], None]:
    """Wrap `Thread.start`, so that a confined thread's children are confined too. Python 3.11 has no audit event for it."""

    def start_confined(thread: threading.Thread) -> None:
        if confinement := _CONFINED.get(threading.current_thread()):
            _CONFINED[thread] = confinement
        start(thread)

    return start_confined


def _checking(writer: Callable[..., Any], parameter: str) -> Callable[..., Any]:
    """Wrap a native writer, so that it is checked like Python's ``open``."""

    @functools.wraps(writer)
    def write(*args: Any, **options: Any) -> Any:
        _audit("open", (args[1] if len(args) > 1 else options.get(parameter), "w", os.O_WRONLY))
        return writer(*args, **options)

    return write
