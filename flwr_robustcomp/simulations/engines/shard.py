"""`NodeShard`: a group of simulated nodes that one process hosts."""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Mapping, Sequence

from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp.errors import ConfigurationError, NodeError
from flwr_robustcomp.simulations.engines.batch import Batch, BatchClientApp
from flwr_robustcomp.simulations.scenario import RunConfig
from flwr_robustcomp.wire.flower import UNKNOWN_ERROR, addressed, assume_identity, private_copy

__all__ = ["NodeShard", "load_client_app", "node_id_of"]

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
