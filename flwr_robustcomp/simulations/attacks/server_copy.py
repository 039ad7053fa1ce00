"""`ServerCopy`, on which attackers try their replies before the real server gets any."""

from __future__ import annotations

import copy
import enum
import io
import pickle
from collections.abc import Callable, Iterable, Sequence
from types import FunctionType, ModuleType
from typing import Any, NoReturn, Protocol, cast

from flwr.app import ArrayRecord, Message
from flwr.serverapp import Grid

from flwr_robustcomp.checkpoints import Checkpointed
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.construction import ANY_CLASS, constructing
from flwr_robustcomp.errors import ConfigurationError, in_words
from flwr_robustcomp.simulations.attacks.isolation import unnoticed
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates
from flwr_robustcomp.strategies.downlink.encoder import Sent
from flwr_robustcomp.strategies.downlink.forms import ModelForms
from flwr_robustcomp.strategies.flower.builtin import layers_of
from flwr_robustcomp.strategies.flower.variables import Variables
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

__all__ = ["Aggregator", "ServerCopy"]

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
