"""All uses of Flower's internals, kept together so that a change in Flower breaks only one package and one test.

Most helpers serve this package's simulation grids; under `flwr run` and in a deployment Flower does that work itself.
Differences between Flower versions (docs/installation.md) are detected by names and parameters, never by version numbers.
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
        """A substitute for Flower's class before 1.38, when creating a message needed no process identity.

        Those versions write the run and the sender into a message when it is pushed. `with_sender` does that for our grids.
        """

        task_id: int | None = None
        run_id: int = 0
        node_id: int = 0


LOG = logging.getLogger("flwr")
"""Flower's logger, so that this package's messages appear in Flower's log."""

SERVER_NODE_ID = 1
"""The node id that Flower's SuperLink uses for itself."""

UNKNOWN_ERROR = 0
"""Flower's error code for an error of unknown cause."""


def warn_renamed(name: str, consequence: str) -> None:
    """Warn that the installed Flower lacks a private attribute that this package uses, and state the consequence."""
    LOG.warning("Flower %s has no %s: %s. Upgrade flwr_robustcomp, or use an older Flower", flower_version(), name, consequence)


def check_internals() -> None:
    """Warn if Flower has renamed any private message field that this package sets, since setting it would have no effect."""
    metadata = Metadata(0, "", 0, 0, "", "", 0.0, 1.0, "train")
    written = [(metadata, name) for name in ("_run_id", "_src_node_id", "_message_id", "_reply_to_message_id")]
    for owner, name in (*written, (RecordDict(), "_data")):
        if name not in vars(owner):
            warn_renamed(f"{type(owner).__name__}.{name}", "honest replies may be rejected")


def assume_identity(run_id: int, node_id: int = SERVER_NODE_ID) -> None:
    """Set this process's task, run and node ids, as Flower's runners do before an app may construct a `Message`."""
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = run_id
    TaskIdentity.node_id = node_id


def with_sender(message: Message) -> Message:
    """Fill in this process's run id and node id on a message that lacks them, in place; return the message.

    Flower does this at construction from 1.38 on. Before that, the grid did it when the message was pushed.
    """
    metadata = message.metadata.__dict__
    if not metadata["_run_id"] and not metadata["_src_node_id"]:
        metadata.update(_run_id=TaskIdentity.run_id, _src_node_id=TaskIdentity.node_id)
    return message


def empty_run(run_id: int) -> Run:
    """Create a placeholder `Run` with this id, for a Grid."""
    return Run.create_empty(run_id)


def envelope(message: Message, message_id: str) -> Metadata:
    """Set a message's id and sender in place, as pushing it to a Grid would; return its metadata."""
    with_sender(message).metadata.__dict__["_message_id"] = message_id
    return message.metadata


def addressed(content: RecordDict, metadata: Metadata) -> Message:
    """Build a message from content and existing metadata, as a node would receive it."""
    return Message(content=content, metadata=metadata)  # type: ignore[call-overload, no-any-return]  # internal signature


def reply_to(request: Metadata, content: RecordDict) -> Message:
    """Build a reply with this content, as if sent by the node that received ``request``."""
    return Message(content, reply_to=addressed(RecordDict(), request))


def error_reply(request: Metadata, error: Error) -> Message:
    """Build an error reply, as if sent by the node that received ``request``."""
    return Message(error, reply_to=addressed(RecordDict(), request))


def sent_again(message: Message, content: RecordDict) -> Message:
    """Build a message for resending: new content, the same destination, type and group, and no message id yet."""
    metadata = message.metadata
    return with_sender(Message(content, metadata.dst_node_id, metadata.message_type, group_id=metadata.group_id))


def answering(reply: Message, first: Mapping[str, Metadata]) -> Message:
    """Make a reply to a resent message look like a reply to the original message, in place; return the reply.

    ``first`` maps the id of each resent message to the metadata of its original.
    """
    if (asked := first.get(reply.metadata.reply_to_message_id)) is not None:
        reply.metadata.__dict__["_reply_to_message_id"] = asked.message_id
    return reply


def private_copy(content: RecordDict) -> RecordDict:
    """Copy the containers of a message's content, so that one node's changes are invisible to other nodes.

    The Arrays' immutable bytes are shared, because copying a model for each node is what makes Flower's simulation slow.
    """
    copied = content.copy()
    # Bypass the type checks of __setitem__: the records were checked when they were set.
    copied.__dict__["_data"] = {key: _private_record(record) for key, record in content.items()}
    return copied


def _private_record(record: Any) -> Any:
    copied = record.copy()
    for name, value in record.items():
        if isinstance(value, Array | list):
            copied.__dict__["_data"][name] = copy.copy(value)
    return copied


def allow_time_to_end(seconds: float) -> None:
    """Set Flower's forced-exit timeout to ``max(seconds, 5)``, so that a node's process has time to save its state."""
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
    """Return the message ids passed to `Grid.pull_messages` under either parameter name; None means all replies.

    Until 1.42 the parameter is ``message_ids``. In 1.43 it is ``reply_to_message_ids``, None asks for all replies, and the old
    name is left as a keyword. Giving both raises `TypeError`, as in Flower.
    """
    if reply_to_message_ids is not None and message_ids is not None:
        raise TypeError("pull_messages takes reply_to_message_ids or message_ids, got both")
    ids = message_ids if reply_to_message_ids is None else reply_to_message_ids
    return None if ids is None else list(ids)


def start_options(should_stop: Callable[[int, Result], bool] | None) -> dict[str, Any]:
    """Return the keyword arguments that pass ``should_stop``, if any, to `Strategy.start`; raise if Flower is too old."""
    if should_stop is None:
        return {}
    if "should_stop" not in inspect.signature(Strategy.start).parameters:
        here = f"Flower {flower_version()} (1.43 brings it)"
        raise ConfigurationError(f"should_stop must be None with {here}, got {should_stop!r}")
    return {"should_stop": should_stop}
