"""Run an app in a thread that may write only in its temporary copy, devices and caches.

An audit hook sees Python's writes on every system, and names the file. PyTorch and safetensors write natively, so their
functions are wrapped. Landlock refuses all other writes, but tells only the writer. It binds a thread for good, which is why
the app gets one of its own.
"""

from __future__ import annotations

import contextvars
import ctypes
import functools
import importlib.util
import multiprocessing.util
import os
import pkgutil
import queue
import struct
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from flwr_robustcomp.errors import ConfigurationError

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


_SYSTEM = (os.devnull, "/dev", "/proc", "~/Library/Caches")  # CUDA names its threads in /proc

_CACHES = {
    "HF_HOME": "{cache}/huggingface",
    "TORCH_HOME": "{cache}/torch",
    "KERAS_HOME": "~/.keras",
    "TFDS_DATA_DIR": "~/tensorflow_datasets",
    "SCIKIT_LEARN_DATA": "~/scikit_learn_data",
    "MPLCONFIGDIR": "{cache}/matplotlib",
    "TRITON_CACHE_DIR": "~/.triton/cache",
    "CUDA_CACHE_PATH": "~/.nv/ComputeCache",
}
"""The variable that names each library's cache, and the folder to use without it."""

_CACHES_IF_SET = ("HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_XET_CACHE", "TORCHINDUCTOR_CACHE_DIR")


@contextmanager
def writable_folders(temporary: Path, copy: Path) -> Iterator[list[Path]]:
    """Yield the resolved folders for one run of an app's ``copy``. Temporary files and Flower's home move to ``temporary``."""
    sockets = multiprocessing.util.get_temp_dir()  # made before the move, since a socket's path must be short
    scratch = temporary / "tmp"
    scratch.mkdir(exist_ok=True)
    caches = _caches()
    variables = caches | {"FLWR_HOME": tempfile.mkdtemp(dir=scratch)}
    if has_landlock():  # elsewhere nothing stops native code, and the path may be too long for its sockets
        variables["TMPDIR"] = str(scratch)
    named = [os.environ[name] for name in (*_CACHES, *_CACHES_IF_SET) if os.environ.get(name)]
    for folder in (caches["XDG_CACHE_HOME"], *named):
        with suppress(OSError):  # Landlock can allow only a folder that exists
            os.makedirs(os.path.expanduser(folder), exist_ok=True)
    folders: list[str | Path] = [temporary, copy, sockets, *_SYSTEM, *caches.values(), *named]
    with _environment(variables), patch.object(tempfile, "tempdir", str(scratch)):
        yield [Path(os.path.realpath(os.path.expanduser(folder))) for folder in folders]


def _caches() -> dict[str, str]:
    """Return each cache by its variable. One that does not exist yet goes into the user's general cache."""
    general = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    caches = {"XDG_CACHE_HOME": general}
    for variable, default in _CACHES.items():
        usual = Path(os.path.expanduser(default.format(cache=general)))
        folder = usual if usual.is_relative_to(general) or usual.is_dir() else Path(general, "flwr-robustcomp", variable)
        caches[variable] = os.environ.get(variable) or str(folder)
    return caches


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set variables. On exit, undo that and whatever else was set, which may name a temporary folder."""
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before.items() - os.environ.items())
