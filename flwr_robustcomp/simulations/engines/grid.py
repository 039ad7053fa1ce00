"""The base of the simulation Grids, the nodes that one process hosts, and the Grid that runs them all here."""

from __future__ import annotations

import importlib
import itertools
import threading
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from types import TracebackType
from typing import Self

from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from flwr_robustcomp.errors import ConfigurationError, NodeError, require
from flwr_robustcomp.simulations.engines.batch import Batch, BatchClientApp
from flwr_robustcomp.simulations.scenario import RunConfig
from flwr_robustcomp.wire.flower import (
    UNKNOWN_ERROR,
    Run,
    addressed,
    assume_identity,
    empty_run,
    envelope,
    private_copy,
    server_context,
    wanted_ids,
    with_sender,
)

_FIRST_NODE_ID = 1000


def node_id_of(partition: int) -> int:
    """Return the node id of a partition. It is fixed, so that replies sort the same way on every simulation engine."""
    return _FIRST_NODE_ID + partition


def load_client_app(app: ClientApp | str) -> ClientApp:
    """Return a ClientApp, imported if it is named as ``"package.module:attribute"``."""
    if isinstance(app, ClientApp):
        return app
    module, _, attribute = app.partition(":")
    try:
        loaded = getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigurationError(
            f'client_app must be importable as "package.module:attribute", got {app!r}: {error}'
        ) from error
    if not isinstance(loaded, ClientApp):
        raise ConfigurationError(f"client_app must be a ClientApp, got {app!r}, a {type(loaded).__name__}")
    return loaded


class NodeShard:
    """A group of simulated nodes in this process: it keeps their contexts and runs the ClientApp on their messages.

    ``client_app`` may be an import path. ``partitions`` lists this shard's partition ids, out of ``num_partitions`` in the
    whole run. All nodes share ``run_config``.
    """

    def __init__(
        self, client_app: ClientApp | str, partitions: Iterable[int], num_partitions: int, run_id: int, run_config: RunConfig
    ) -> None:
        assume_identity(run_id)
        self._app = load_client_app(client_app)
        self._contexts = {
            node_id_of(partition): Context(
                run_id=run_id,
                node_id=node_id_of(partition),
                node_config={"partition-id": partition, "num-partitions": num_partitions},
                state=RecordDict(),
                run_config=run_config,
            )
            for partition in partitions
        }

    def states(self) -> dict[int, RecordDict]:
        """Return `Context.state` of every node of this shard by its id."""
        return {node: context.state for node, context in self._contexts.items()}

    def restore(self, states: Mapping[int, RecordDict]) -> None:
        """Replace each node's `Context.state`, by node id; nodes missing from ``states`` get an empty state."""
        for node, context in self._contexts.items():
            context.state = states.get(node, RecordDict())

    def handle_all(self, messages: Sequence[Message]) -> list[Message]:
        """Run the app on messages to distinct nodes; an exception becomes an error reply, as in a deployment.

        A `BatchClientApp` gets one batch per distinct message content. Contents differ if nodes hold different model versions.
        """
        if not isinstance(self._app, BatchClientApp):
            return [self._handle(message) for message in messages]
        groups: dict[int, list[Message]] = {}
        for message in messages:
            groups.setdefault(id(message.content), []).append(message)
        replies: dict[int, Message] = {}
        for group in groups.values():
            answered = self._batch(self._app.batch, group) or [self._handle(message) for message in group]
            replies.update(zip(map(id, group), answered, strict=True))
        return [replies[id(message)] for message in messages]

    def _batch(self, batch: Batch, messages: Sequence[Message]) -> list[Message] | None:
        """Return the replies to all ``messages`` from one call of ``batch``; None if that call returns None or raises."""
        try:
            return batch(messages, [self._contexts[m.metadata.dst_node_id] for m in messages])
        except Exception:  # noqa: BLE001 (the retry node by node gives each fault its error reply)
            return None

    def _handle(self, message: Message) -> Message:
        delivered = addressed(private_copy(message.content), message.metadata)
        try:
            return self._app(delivered, self._contexts[message.metadata.dst_node_id])
        except NodeError:
            raise
        except (Exception, SystemExit) as error:  # noqa: BLE001 (a client's fault must not end the run, whatever it is)
            reason = " ".join(f"the ClientApp raised {type(error).__name__}: {error}".split())
            return Message(Error(code=UNKNOWN_ERROR, reason=reason), reply_to=message)


_run_ids = itertools.count(1)


class LocalGrid(Grid):
    """Base class of the simulation Grids, which host their nodes for one run. As a context manager it closes on exit.

    Parameters
    ----------
    num_nodes : int
        The number of nodes, at least 1. Each partition has a fixed node id.
    run_config : dict, optional
        The run config that the ServerApp and every ClientApp receive.

    Attributes
    ----------
    partition_of : dict of int to int
        Partition id of each node id.
    """

    def __init__(self, num_nodes: int, run_config: RunConfig | None = None) -> None:
        require(num_nodes >= 1, "num_nodes", num_nodes, "at least 1")
        self.run_config: RunConfig = dict(run_config or {})
        self.partition_of = {node_id_of(partition): partition for partition in range(num_nodes)}
        self._run = empty_run(next(_run_ids))
        self._message_ids = itertools.count(1)
        assume_identity(self._run.run_id)

    def set_run(self, run: Run) -> None:
        """Set the Flower run that this Grid's messages belong to."""
        self._run = run
        assume_identity(run.run_id)

    @property
    def run(self) -> Run:
        """The Flower run that this Grid's messages belong to."""
        return self._run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Create a message from the server to the node ``dst_node_id``, without sending it."""
        return with_sender(Message(content, dst_node_id, message_type, group_id=group_id, ttl=ttl))

    def get_node_ids(self) -> Iterable[int]:
        """Return all node ids; every node is there from the start."""
        return list(self.partition_of)

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> Iterable[Message]:
        """Return the replies that have arrived for the given message ids, each once.

        Without ids, all replies are returned; not every Flower version allows that. ``message_ids`` is the first parameter's
        name up to Flower 1.42; passing both raises `TypeError`.
        """
        return self._pull(wanted_ids(reply_to_message_ids, message_ids))

    def wait_for_any(self, message_ids: Iterable[str], timeout: float | None) -> bool:
        """Wait until another reply to these messages may be ready; return False if no more will come.

        Strategies that stream replies use this method if the Grid has it. Flower's Grids can only be polled.
        """
        return False

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        """Return the arrived replies to the ``wanted`` message ids, or to all messages if None, each once."""
        raise NotImplementedError(f"{type(self).__name__} must define pull_messages or _pull")

    @abstractmethod
    def close(self) -> None:
        """Release the nodes and any processes started for them."""

    def __enter__(self) -> Self:
        """Return self."""
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the Grid, releasing its nodes and any processes started for them."""
        self.close()

    def _next_message_id(self) -> str:
        return str(next(self._message_ids))


def run_server_app(app: ServerApp, grid: LocalGrid) -> None:
    """Run an unchanged ServerApp on one of our grids."""
    app(grid, server_context(grid.run.run_id, grid.run_config))


class InProcessGrid(LocalGrid):
    """A Flower Grid that calls the ClientApp directly.

    Parameters
    ----------
    client_app : ClientApp or str
        An unmodified ClientApp, or its import path ``"package.module:attribute"``.
    num_nodes : int
        The number of nodes.
    run_config : dict, optional
        The run config that the ServerApp and every ClientApp receive.

    Notes
    -----
    Messages are handled when they are pushed, so ``timeout`` has no effect. Every node gets its own copy of a message's
    containers; the immutable bytes of the model are shared.
    """

    def __init__(self, client_app: ClientApp | str, num_nodes: int, *, run_config: RunConfig | None = None) -> None:
        super().__init__(num_nodes, run_config)
        self._shard = NodeShard(client_app, range(num_nodes), num_nodes, self.run.run_id, self.run_config)
        self._replies: dict[str, Message] = {}
        self._turn = threading.RLock()  # the old API's server sends from a thread for each node

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Run the nodes on their messages; return the messages' ids."""
        delivered = list(messages)
        with self._turn:
            for message in delivered:
                envelope(message, self._next_message_id())
            if delivered:
                self._replies.update({r.metadata.reply_to_message_id: r for r in self._shard.handle_all(delivered)})
        return [message.metadata.message_id for message in delivered]

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        ids = list(self._replies) if wanted is None else wanted
        return [self._replies.pop(message_id) for message_id in ids if message_id in self._replies]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Run the nodes on their messages and return the replies; ``timeout`` is ignored."""
        return self.pull_messages(self.push_messages(messages))

    def node_states(self) -> dict[int, RecordDict]:
        """Return `Context.state` of every node by its id."""
        return self._shard.states()

    def restore_node_states(self, states: Mapping[int, RecordDict]) -> None:
        """Replace each node's `Context.state`, by node id; nodes missing from ``states`` get an empty state."""
        self._shard.restore(states)

    def close(self) -> None:
        """Discard the replies that were never pulled."""
        self._replies.clear()
