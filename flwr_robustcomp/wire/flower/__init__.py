"""All uses of Flower's internals, kept together so that a change in Flower breaks only one package and one test.

Most helpers serve this package's simulation grids; under `flwr run` and in a deployment Flower does that work itself.
Differences between Flower versions (docs/reference/installation.md) are detected by names and parameters, never by version
numbers. No private name is required: where one has changed, the public API takes over, with a warning if anything is lost.

These are all the patches that a client or a server applies to Flower:

======================  ========================================  ==============================================================
Where                   What it replaces                          What it guards
======================  ========================================  ==============================================================
`privacy`               NumPy's global generator in the wrappers  Privacy: noise that can be drawn again can be subtracted.
`privacy`               the adaptive clipping norm, for one call  Privacy: the noise must fit the norm that clipped the updates.
`strategies.shortcut`   FedAvg's weighted mean                    Memory: an override that passes all replies on decodes none.
`strategies.CHECK`      FedAvg's check of replies, for one call   The run: one reply with other metrics would end it.
`allow_time_to_end`     the timeout of a ClientApp's exit         A node's state, which is lost if its upload is cut off.
`size_mod`              the count in `arrays_size_mod`            The run: that mod raises on a packed scalar.
`commands`              how a SuperNode begins a task             Only under `robustcomp supernode`, which exists for this.
======================  ========================================  ==============================================================

`callers` changes nothing, but reads from the stack what Flower does not pass on.

Simulations apply two more: `local_ray` keeps their Ray private, and `server_loops` enters the loop of an unchanged app.
"""

from __future__ import annotations

import copy
import functools
import logging
import pkgutil
import sys
from collections.abc import Callable, Iterable, Mapping
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from flwr.app import Context, Error, Message, Metadata, RecordDict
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
from flwr.server import ClientManager
from flwr.server.strategy import Strategy as OldApiStrategy
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower.containers import private_copy, shallow_copy
from flwr_robustcomp.wire.flower.versions import TESTED, flower_version, is_newer_than_tested

__all__ = [
    "LOG",
    "REPLY_UNAVAILABLE",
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
    "internal",
    "ndarrays_to_parameters",
    "parameters_to_ndarrays",
    "private_copy",
    "reply_to",
    "sent_again",
    "server_context",
    "start_options",
    "wanted_ids",
    "warn_once",
    "warn_renamed",
    "with_content",
    "with_sender",
]


def internal(path: str, default: Any = None) -> Any:
    """Return Flower's private ``module:name``, or ``default`` if this Flower has none."""
    try:
        return pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return default


if TYPE_CHECKING:
    from flwr.server.client_proxy import ClientProxy
    from flwr.server.criterion import Criterion
    from flwr.supercore.run import Run
else:  # Flower never checks that our objects have these types
    ClientProxy = internal("flwr.server.client_proxy:ClientProxy", object)
    Criterion = internal("flwr.server.criterion:Criterion", object)
    Run = internal("flwr.supercore.run:Run", SimpleNamespace)

TaskIdentity: Any = next(
    (cls for cls in vars(sys.modules[Message.__module__]).values() if isinstance(cls, type) and hasattr(type(cls), "run_id")),
    SimpleNamespace(task_id=None, run_id=0, node_id=0),
)
"""The class whose properties tell `Message` this process's ids. Flower has none before 1.38; see `with_sender`."""

LOG = logging.getLogger("flwr")
"""Flower's logger, so that this package's messages appear in Flower's log."""

SERVER_NODE_ID = 1
"""The node id that Flower's SuperLink uses for itself."""

UNKNOWN_ERROR = 0
"""Flower's error code for an error of unknown cause."""

REPLY_UNAVAILABLE = 4
"""Flower's error code for a reply that is not to be had."""

_METADATA_FIELDS = tuple(name for name in signature_of(Metadata).parameters if hasattr(Metadata, name))


def warn_renamed(name: str, consequence: str) -> None:
    """Warn that the installed Flower has renamed or changed something private, and state the consequence."""
    advice = "Upgrade flwr_robustcomp, or use an older Flower"
    LOG.warning("Flower %s has changed %s: %s. %s", flower_version(), name, consequence, advice)


warn_once = functools.cache(warn_renamed)
"""`warn_renamed`, once in a process."""


def check_internals() -> None:
    """Log a note if the installed Flower is newer than all tested ones. Each private name is checked where it is used."""
    if is_newer_than_tested(installed := flower_version()):
        LOG.info("flwr_robustcomp was tested with Flower up to %s, and this is %s", TESTED[-1], installed)


def assume_identity(run_id: int, node_id: int = SERVER_NODE_ID) -> None:
    """Set this process's task, run and node ids, as Flower's runners do before an app may construct a `Message`."""
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = run_id
    TaskIdentity.node_id = node_id


def with_sender(message: Message) -> Message:
    """Fill in this process's run id and node id on a message that lacks them, in place; return the message.

    Flower does this at construction from 1.38 on. Before that, the grid did it when the message was pushed.
    """
    metadata = message.metadata
    if not metadata.run_id and not metadata.src_node_id:
        _overwrite(metadata, run_id=TaskIdentity.run_id, src_node_id=TaskIdentity.node_id)
    return message


def _overwrite(metadata: Metadata, **changes: Any) -> None:
    """Set read-only fields in place. Running the constructor again does that without knowing where Flower stores them."""
    Metadata.__init__(metadata, **{name: getattr(metadata, name) for name in _METADATA_FIELDS} | changes)


def empty_run(run_id: int) -> Run:
    """Create a placeholder `Run` with this id, for a Grid."""
    try:
        return Run.create_empty(run_id)
    except (AttributeError, TypeError):
        return SimpleNamespace(run_id=run_id)  # type: ignore[return-value]  # our grids read nothing else


def envelope(message: Message, message_id: str) -> Metadata:
    """Set a message's id and sender in place, as pushing it to a Grid would; return its metadata."""
    _overwrite(with_sender(message).metadata, message_id=message_id)
    return message.metadata


def addressed(content: RecordDict, metadata: Metadata) -> Message:
    """Build a message from content and existing metadata, as a node would receive it."""
    try:
        return Message(content=content, metadata=metadata)  # type: ignore[call-overload, no-any-return]  # private signature
    except TypeError:
        message = Message(content, metadata.dst_node_id, metadata.message_type)
        # The metadata is shared and not copied, because a Grid writes the message's id into it.
        vars(message).update({name: metadata for name, value in vars(message).items() if value is message.metadata})
        return message


def _request(metadata: Metadata) -> Message:
    # A new Message clears `delivered_at` in its metadata. Flower's simulation would then deliver the original again.
    return addressed(RecordDict(), copy.copy(metadata))


def reply_to(request: Metadata, content: RecordDict) -> Message:
    """Build a reply with this content, as if sent by the node that received ``request``."""
    return Message(content, reply_to=_request(request))


def error_reply(request: Metadata, error: Error) -> Message:
    """Build an error reply, as if sent by the node that received ``request``."""
    return Message(error, reply_to=_request(request))


def sent_again(message: Message, content: RecordDict) -> Message:
    """Build a message for resending: new content, the same destination, type and group, and no message id yet."""
    metadata = message.metadata
    return with_sender(Message(content, metadata.dst_node_id, metadata.message_type, group_id=metadata.group_id))


def answering(reply: Message, first: Mapping[str, Metadata]) -> Message:
    """Make a reply to a resent message look like a reply to the original message, in place; return the reply.

    ``first`` maps the id of each resent message to the metadata of its original.
    """
    if (asked := first.get(reply.metadata.reply_to_message_id)) is not None:
        _overwrite(reply.metadata, reply_to_message_id=asked.message_id)
    return reply


def with_content(message: Message, content: RecordDict) -> Message:
    """Return a shallow copy of a message with its content replaced."""
    other = shallow_copy(message)
    other.content = content
    return other


def allow_time_to_end(seconds: float) -> None:
    """Set Flower's forced-exit timeout to ``max(seconds, 5)``, so that a node's process has time to save its state."""
    module, name = _exit_module(), "FORCE_EXIT_TIMEOUT_SECONDS"
    if isinstance(getattr(module, name, None), int | float):
        setattr(module, name, max(seconds, 5.0))
    else:
        warn_once(name, "a node may lose a large state between rounds")


@functools.cache
def _exit_module() -> object:
    return internal("flwr.supercore.exit.exit:")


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
    if "should_stop" not in signature_of(Strategy.start).parameters:
        here = f"Flower {flower_version()} (1.43 brings it)"
        raise ConfigurationError(f"should_stop must be None with {here}, got {should_stop!r}")
    return {"should_stop": should_stop}
