"""The attackers' copy of the server, which runs the app's code without a trace in the real run.

Running the app's code for an attacker, so that the real run sees no trace of it. A copy of a strategy still shares the process
with the original: its log, random generators, variables and files. This module keeps ordinary Python code from changing them.
It is no sandbox: the network, other processes, files that are already open, and files that native code other than `torch.save`
writes are not covered.
"""

from __future__ import annotations

import builtins
import contextlib
import copy
import enum
import functools
import io
import logging
import os
import pickle
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any, NoReturn, Protocol, cast
from unittest.mock import patch

import numpy as np
import torch
from flwr.app import ArrayRecord, Message
from flwr.serverapp import Grid

from flwr_robustcomp.checkpoints import Checkpointed
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.construction import ANY_CLASS, constructing
from flwr_robustcomp.defence.packed_updates import PackedUpdates
from flwr_robustcomp.errors import ConfigurationError, in_words
from flwr_robustcomp.randomness import seeded_globals
from flwr_robustcomp.simulations.attacks.variables import Variables
from flwr_robustcomp.strategies.downlink.encoder import Sent
from flwr_robustcomp.strategies.downlink.forms import ModelForms
from flwr_robustcomp.strategies.flower.builtin import layers_of
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.observer import Observer
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.server.collector import Collected
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.strategies.streaming.grid import Overdue
from flwr_robustcomp.wire.flower import ClientManager, ClientProxy
from flwr_robustcomp.wire.flower.grids import PassingGrid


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


_CLIENTS = tuple({ClientManager, ClientProxy} - {object})  # `object` stands in for a class that this Flower lacks

_SHARED = (bytes, enum.Enum, ModuleType, *_CLIENTS, Layout, PackedUpdates, Packing, RoundReport, RoundRequest, Sent)
"""What aggregation only reads, so that copies need none of their own."""

_PLAIN = frozenset({str, int, float, bool, type(None), tuple, list, dict, set})


class Aggregator(Protocol):
    """The part of a strategy that attackers try their replies on."""

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, Any]:
        """Return the next model, if there is one, and metrics."""


class ServerCopy:
    """A strategy in the middle of a round. Each `aggregate` runs on a fresh copy, which has no observer and reaches no node.

    ``dimension`` is the model's, and ``seed`` the run's. Copies share the app's functions and classes, so they run `unnoticed`.

    Attributes
    ----------
    name : str
        The class of the innermost strategy, for messages.

    Raises
    ------
    ConfigurationError
        If the strategy cannot be copied.
    """

    def __init__(self, strategy: Aggregator, dimension: int = 0, seed: int = 0) -> None:
        strategy = strategy.strategy if isinstance(strategy, Checkpointed) else strategy
        layers: list[Any] = layers_of(strategy)
        self.name, self._seed = type(layers[-1]).__name__, seed
        try:
            with constructing(ANY_CLASS):
                self._frozen = _Frozen(strategy)
                self._variables = Variables(self._frozen.code, dimension)
        except Exception as error:
            names = (name for layer in reversed(layers) for name, value in vars(layer).items() if not _copies(value))
            culprit = ".".join(filter(None, (self.name, next(names, None))))
            raise ConfigurationError(
                f"strategy must be one that a searching attack can copy, got {culprit} ({in_words(error)}): "
                "create it where it is used, or leave it out in __getstate__ and create it again in __setstate__"
            ) from error

    def aggregate(self, server_round: int, replies: Sequence[Message]) -> ArrayRecord | None:
        """Return the model that these replies would lead to; None if the round would be skipped. They are used up."""
        with unnoticed(self._variables, self._seed, server_round):
            return self._frozen.thaw().aggregate_train(server_round, list(replies))[0]


def _copies(value: object) -> bool:
    try:
        with constructing(ANY_CLASS):
            _Frozen(value)
    except Exception:  # noqa: BLE001 - the app's own __reduce__ or __getstate__ may raise anything
        return False
    return True


class _Frozen(pickle.Pickler):
    """An object to make many deep copies of. Unlike `copy.deepcopy`, a pickler can treat its parts by their type."""

    def __init__(self, root: object) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file, pickle.HIGHEST_PROTOCOL)
        self.code: list[object] = []
        self._parts: dict[int, tuple[object, Callable[[Any], object]]] = {}
        self.dump(root)

    def persistent_id(self, part: object) -> int | None:
        if type(part) in _PLAIN:
            return None
        if id(part) not in self._parts:
            if (copier := _copier_of(part)) is None:
                return None
            self._parts[id(part)] = part, copier
            self.code += [part] if isinstance(part, type | FunctionType) else [type(part)]
        return id(part)

    def reducer_override(self, part: object) -> Any:
        """Keep the round in progress, which an ordinary pickle leaves out, and drop the observer."""
        if isinstance(part, Transport):
            changes: dict[str, object] = {"_collector": _Collector(part)}
        elif isinstance(part, RunHistory):
            changes = {"on_round": None}
        elif isinstance(part, StrategyAdapter):
            changes = {}
        else:
            return NotImplemented
        return _blank, (type(part),), vars(part) | changes

    def thaw(self) -> Aggregator:
        copies = {key: copier(part) for key, (part, copier) in self._parts.items()}
        return cast("Aggregator", _Thawing(io.BytesIO(self._file.getvalue()), copies).load())


class _Thawing(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, parts: dict[int, object]) -> None:
        super().__init__(file)
        self._parts = parts

    def persistent_load(self, key: int) -> object:
        return self._parts[key]


def _copier_of(part: object) -> Callable[[Any], object] | None:
    """Return the function that gives a copy's version of one of the strategy's parts; None to pickle it."""
    if isinstance(part, (type, FunctionType, *_SHARED)):
        return lambda shared: shared
    if isinstance(part, Observer):
        return lambda _: Observer()
    if isinstance(part, Grid):
        return _SilentGrid
    if isinstance(part, ModelForms):
        return _shallow
    return copy.deepcopy if hasattr(type(part), "__deepcopy__") else None


def _blank(cls: type) -> object:
    return object.__new__(cls)


def _shallow(part: object) -> object:
    vars(other := _blank(type(part))).update(vars(part))
    return other


class _SilentGrid(PassingGrid):
    """The Grid of a copy: it lists the nodes, and exchanges no messages with them."""

    def push_messages(self, *args: object, **options: object) -> NoReturn:
        raise ConfigurationError("a copy of the server cannot exchange messages with the nodes")

    pull_messages = send_and_receive = push_messages


class _Collector:
    """The `Collector` of a copy. The nodes without a reply count as busy, so their earlier updates stand in."""

    def __init__(self, transport: Transport) -> None:
        self._transport, self.stale_updates, self.overdue = transport, transport._stale_updates, Overdue()
        self._replied: set[int] = set()

    def collect(self, replies: Sequence[Message]) -> Iterable[Message]:
        self._replied = {reply.metadata.src_node_id for reply in replies}
        return self._transport.downlink_encoder.collect(replies)

    def close(self) -> Collected:
        return Collected(busy=set(self._transport.receiver.expected.nodes - self._replied))
