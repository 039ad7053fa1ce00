"""Every touch of Flower's internals, in one place, so that a Flower that changes them breaks one package and one test.

Most of it serves our own grids: under `flwr run` and in a deployment Flower does this itself. Versions differ
(docs/installation.md). What differs is found by its name or parameter, never by comparing version numbers.
"""

from __future__ import annotations

import copy
import importlib
import inspect
import logging
from collections.abc import Callable, Iterable, Mapping
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from flwr.app import Array, Context, Error, Message, RecordDict
from flwr.app.metadata import Metadata
from flwr.common import (
    Code,
    EvaluateIns,
    EvaluateRes,
    FitIns,
    FitRes,
    Parameters,
    Scalar,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server.client_manager import ClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.criterion import Criterion
from flwr.server.strategy import Strategy as OldApiStrategy
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp.errors import ConfigurationError

__all__ = [
    "LOG",
    "SERVER_NODE_ID",
    "UNKNOWN_ERROR",
    "ClientManager",
    "ClientProxy",
    "Code",
    "Criterion",
    "EvaluateIns",
    "EvaluateRes",
    "FitIns",
    "FitRes",
    "Metadata",
    "OldApiStrategy",
    "Parameters",
    "Run",
    "Scalar",
    "addressed",
    "allow_time_to_end",
    "answering",
    "assume_identity",
    "check_internals",
    "empty_run",
    "envelope",
    "error_reply",
    "flower_version",
    "ndarrays_to_parameters",
    "parameters_to_ndarrays",
    "private_copy",
    "reply_to",
    "sent_again",
    "server_context",
    "start_options",
    "wanted_ids",
    "warn_renamed",
    "with_sender",
]


def flower_version() -> str:
    """Return the version of the Flower that is installed, a nightly build included."""
    for name in ("flwr-nightly", "flwr"):
        try:
            return version(name)
        except PackageNotFoundError:
            continue
    return "unknown"


try:
    from flwr.supercore.run import Run
except ImportError as error:
    raise ImportError(f"flwr_robustcomp needs Flower 1.32 or newer, found {flower_version()}") from error

try:
    from flwr.supercore.task_identity import TaskIdentity
except ImportError:

    class TaskIdentity:  # type: ignore[no-redef]
        """What stands in for Flower's class where Flower has none (before 1.38): there a message may be made by anybody.

        The grid of such a Flower writes run and sender into a message when it is pushed. `with_sender` does that for our grids.
        """

        task_id: int | None = None
        run_id: int = 0
        node_id: int = 0


LOG = logging.getLogger("flwr")
"""Flower's own log, so that our lines stand among its."""

SERVER_NODE_ID = 1
"""The node id that Flower's SuperLink uses for itself."""

UNKNOWN_ERROR = 0
"""The code of an error reply that Flower has no name for."""


def warn_renamed(name: str, consequence: str) -> None:
    """Report a private name that this Flower lacks."""
    LOG.warning("Flower %s has no %s: %s. Upgrade flwr_robustcomp, or use an older Flower", flower_version(), name, consequence)


def check_internals() -> None:
    """Report renamed fields of messages: this package writes them through ``__dict__``, which would not fail."""
    metadata = Metadata(0, "", 0, 0, "", "", 0.0, 1.0, "train")
    written = [(metadata, name) for name in ("_run_id", "_src_node_id", "_message_id", "_reply_to_message_id")]
    for owner, name in (*written, (RecordDict(), "_data")):
        if name not in vars(owner):
            warn_renamed(f"{type(owner).__name__}.{name}", "honest replies may be rejected")


def assume_identity(run_id: int, node_id: int = SERVER_NODE_ID) -> None:
    """Give this process the identity that Flower's runners set before an app may construct a `Message`."""
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = run_id
    TaskIdentity.node_id = node_id


def with_sender(message: Message) -> Message:
    """Write this process's run and node into a message that names none, in place; return it.

    From 1.38 on, Flower does so when the message is made. Before that, the grid did so when it was pushed.
    """
    metadata = message.metadata.__dict__
    if not metadata["_run_id"] and not metadata["_src_node_id"]:
        metadata.update(_run_id=TaskIdentity.run_id, _src_node_id=TaskIdentity.node_id)
    return message


def empty_run(run_id: int) -> Run:
    """Make the `Run` that a Grid carries."""
    return Run.create_empty(run_id)


def envelope(message: Message, message_id: str) -> Metadata:
    """Give a message the id and the sender that a pushed message has, in place; return its metadata."""
    with_sender(message).metadata.__dict__["_message_id"] = message_id
    return message.metadata


def addressed(content: RecordDict, metadata: Metadata) -> Message:
    """Join content and metadata to the message that a node receives."""
    return Message(content=content, metadata=metadata)  # type: ignore[call-overload, no-any-return]  # internal signature


def reply_to(request: Metadata, content: RecordDict) -> Message:
    """Return content as the reply of the node to which a request went."""
    return Message(content, reply_to=addressed(RecordDict(), request))


def error_reply(request: Metadata, error: Error) -> Message:
    """Return an error as the reply of the node to which a request went."""
    return Message(error, reply_to=addressed(RecordDict(), request))


def sent_again(message: Message, content: RecordDict) -> Message:
    """Return a new message to the node of another one, of the same type and group, with its own id to come."""
    metadata = message.metadata
    return with_sender(Message(content, metadata.dst_node_id, metadata.message_type, group_id=metadata.group_id))


def answering(reply: Message, first: Mapping[str, Metadata]) -> Message:
    """Let a reply to a resent message answer the ``first`` one, which is listed under the resent id; in place."""
    if (asked := first.get(reply.metadata.reply_to_message_id)) is not None:
        reply.metadata.__dict__["_reply_to_message_id"] = asked.message_id
    return reply


def private_copy(content: RecordDict) -> RecordDict:
    """Copy the containers of a message's content, so that no node sees what another does to its own.

    The bytes inside the Arrays are shared: they are immutable, and copying a model for each node is what makes stock simulation
    slow.
    """
    own = content.copy()
    # Past the type checks of __setitem__: what is copied was checked when it was set.
    own.__dict__["_data"] = {key: _private_record(record) for key, record in content.items()}
    return own


def _private_record(record: Any) -> Any:
    own = record.copy()
    for name, value in record.items():
        if isinstance(value, Array | list):
            own.__dict__["_data"][name] = copy.copy(value)
    return own


def allow_time_to_end(seconds: float) -> None:
    """Let this process take so long to end: Flower 1.42 kills it after five seconds, though it saves the node's state there."""
    try:
        ending = vars(importlib.import_module("flwr.supercore.exit.exit"))
    except ImportError:
        ending = {}
    if "FORCE_EXIT_TIMEOUT_SECONDS" not in ending:
        warn_renamed("supercore.exit.exit.FORCE_EXIT_TIMEOUT_SECONDS", "a node may lose a large state between rounds")
    ending["FORCE_EXIT_TIMEOUT_SECONDS"] = max(seconds, 5.0)


def server_context(run_id: int, run_config: dict[str, str | int | float | bool]) -> Context:
    """Make the context that Flower hands to a ServerApp."""
    return Context(run_id=run_id, node_id=SERVER_NODE_ID, node_config={}, state=RecordDict(), run_config=run_config)


# -- signatures that differ -----------------------------------------------------------------------------------------------


def wanted_ids(reply_to_message_ids: Iterable[str] | None, message_ids: Iterable[str] | None) -> list[str] | None:
    """Return the ids that `Grid.pull_messages` was asked for, under either name; None where it was asked for all replies.

    Until 1.42 the parameter is ``message_ids``. In 1.43 it is ``reply_to_message_ids``, None asks for all replies, and the old
    name is left as a keyword. Giving both raises `TypeError`, as in Flower.
    """
    if reply_to_message_ids is not None and message_ids is not None:
        raise TypeError("pull_messages takes reply_to_message_ids or message_ids, got both")
    ids = message_ids if reply_to_message_ids is None else reply_to_message_ids
    return None if ids is None else list(ids)


def start_options(should_stop: Callable[[int, Result], bool] | None) -> dict[str, Any]:
    """Return ``should_stop`` as an option of `Strategy.start`; `ConfigurationError` if this Flower has none."""
    if should_stop is None:
        return {}
    if "should_stop" not in inspect.signature(Strategy.start).parameters:
        here = f"Flower {flower_version()} (1.43 brings it)"
        raise ConfigurationError(f"should_stop must be None with {here}, got {should_stop!r}")
    return {"should_stop": should_stop}
