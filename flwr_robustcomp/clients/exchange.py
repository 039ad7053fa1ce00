"""The base class of mods that rewrite a training reply, and the request-reply pair that they work on."""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from flwr.app import Array, ArrayRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp._internal.device import on_cpu
from flwr_robustcomp.clients.incoming import with_arrays, with_model
from flwr_robustcomp.clients.node import array_records, check_sender, is_training, model_keys
from flwr_robustcomp.clients.state.folder import call_with_own_copy, with_vectors
from flwr_robustcomp.clients.state.vectors import in_training, remember_model
from flwr_robustcomp.clients.update import Reply, check_reply, read_exact
from flwr_robustcomp.compressors.packing.layout import Layout, checked_patterns
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.downlink.records import has_downlink
from flwr_robustcomp.wire.flower import allow_time_to_end, with_content
from flwr_robustcomp.wire.flower.containers import content_of, record_of
from flwr_robustcomp.wire.old_api_records import FIT_MODEL

if TYPE_CHECKING:
    from torch import Tensor


def chosen_keys(request: RecordDict, reply: RecordDict) -> tuple[str, str] | None:
    """Return the key of the model that a reply's label names, and that of the trained one; None if the keys alone must tell."""
    replied = reply.array_records
    key = "arrays" if "arrays" in replied else next(iter(replied), None)
    if key is None or (key != "arrays" and len(replied) > 1):
        return None
    choices = wire.choice.choices(request)
    if key in request or not choices:
        return None
    label = wire.choice.label_name(request)
    named = [name for name in choices if wire.choice.labels(reply, name, {label})]
    return (named[0], key) if named else None


_SLOWEST = 1e6
"""A pessimistic rate for saving a node's state, in bytes per second; 80 MB took over five seconds on two busy cores."""


def allow_time_to_save(context: Context) -> None:
    """Extend Flower's exit timeout in proportion to the size of the node's state, so that the state gets saved.

    Otherwise Flower 1.42 kills the process while it saves. The node then loses its copy of the model and its residual, and
    Flower answers one of the next messages with an error.
    """
    size = sum(record.count_bytes() for record in array_records(context.state).values())
    allow_time_to_end(5.0 + size / _SLOWEST)


@dataclass(frozen=True)
class Exchange:
    """A training request (``message``) and the node's reply (``answer``), as a mod sees them after training.

    The fields ``received`` and ``key`` hold the name of the model's ArrayRecord in the request and in the reply. ``values``
    is the model that the node received, and ``layout`` gives the position of each of its arrays in the flat update vector.
    """

    message: Message  # the server's request
    answer: Message  # the node's reply, never an error; a mod rewrites its content
    received: str  # the model's key in the server's message
    key: str  # the model's key in the reply
    values: wire.npy.DenseModel  # w_t; shared with other nodes of the process, and not to be written to
    layout: Layout

    @property
    def model(self) -> Mapping[str, Tensor]:
        """The received model as tensors, without a copy."""
        return self.values.tensors

    @property
    def arrays(self) -> ArrayRecord:
        """The model's ArrayRecord in the reply."""
        return cast(ArrayRecord, self.answer.content[self.key])

    def take(self) -> dict[str, Array]:
        """Remove the model's arrays from the reply and return them, so that the caller can free them one by one."""
        taken = dict(self.arrays.items())
        self.write(record_of(()))
        return taken

    def write(self, arrays: ArrayRecord) -> None:
        """Replace the model's ArrayRecord in the reply."""
        self.answer.content[self.key] = arrays


class TrainingMod(ABC):
    """Base class of mods that rewrite a training reply; it handles old-API messages, evaluation and error replies.

    Parameters
    ----------
    reply : {"weights", "update"}
        Whether the training function replies with new weights, or with the update itself.
    uncompressed : sequence of str
        Shell patterns of the floating arrays, such as batch statistics, that are not part of the update.
    key : str, optional
        The key of the model's ArrayRecord, if it is ambiguous (`model_keys`).
    """

    hidden: ClassVar[tuple[str, ...]] = ()
    """Names of request records to hide from the app and inner mods; Flower's clipping mods refuse unknown records."""

    needs_model: ClassVar[bool] = False
    """Whether a training request must hold one model. Otherwise one without arrays passes, and the app may choose a model."""

    def __init__(self, reply: Reply, uncompressed: Sequence[str], key: str | None) -> None:
        check_reply(reply)
        self.reply = reply
        self.uncompressed = checked_patterns(uncompressed)
        self.key = key

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the node's training and rewrite its reply; `ConfigurationError` if the request or the reply lacks the model.

        A message of the old API, or with a compressed model, is first converted and then passed to this method again.
        """
        check_sender(message, context)
        return with_arrays(message, lambda plain: self._with_state(plain, context, call_next))

    def _with_state(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        try:
            if is_training(message) or has_downlink(message.content):
                return with_vectors(context, lambda loaded: self._answer(message, loaded, call_next))
            return self._answer(message, context, call_next)  # evaluating a dense model needs nothing that the node keeps
        finally:  # Flower saves the state of a node whose training failed, too
            allow_time_to_save(context)

    def _answer(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if FIT_MODEL in message.content:
            from flwr_robustcomp.clients.old_api import through_old_api  # noqa: PLC0415 - for the old API only

            return through_old_api(self, message, context, call_next)
        if has_downlink(message.content):
            call_app = functools.partial(call_with_own_copy, call_next)
            return with_model(message, context, lambda dense: self(dense, context, call_app))
        if not self.concerns(message, context):
            if not is_training(message):
                remember_model(message.content, context)
            return call_next(message, context)
        received = array_records(message.content)
        if not received and not self.needs_model:
            return call_next(message, context)
        if not received or (self.key is not None and self.key not in received):
            model = "the model" if self.key is None else f"the model under {self.key!r}"
            raise ConfigurationError(f"the server's message must hold {model} as an ArrayRecord, got {sorted(message.content)}")
        with in_training(message.content, context):
            return self.train(message, context, call_next)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the node's training and rewrite its reply; override this to call the app more than once."""
        answer = self.ask(message, context, call_next)
        if not answer.has_error():
            with on_cpu():
                self.rewrite(self.exchange(message, answer), context)
        return answer

    def ask(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Call the app and return its reply; the app gets a copy of the request without the records that this mod hides."""
        # The app gets its own containers: it may empty or overwrite them, and the update is taken against what was sent.
        shown = {key: record for key, record in message.content.items() if key not in self.hidden}
        copies = {key: record.copy() for key, record in shown.items() if isinstance(record, ArrayRecord)}
        request = with_content(message, content_of(shown | copies))
        try:
            return call_next(request, context)
        except KeyError as error:
            from flwr_robustcomp.clients.old_api import explain  # noqa: PLC0415 - for the old API only

            explain(error)
            raise

    def exact_arrays(self, exchange: Exchange) -> dict[str, Tensor]:
        """Detect and return the reply's arrays, such as running statistics, that must be sent uncompressed.

        These add to the arrays that the ``uncompressed`` patterns match. Nothing is detected if there are no such patterns, or
        if the app replies with an update instead of weights.
        """
        return {name: wire.read_dense(array) for name, array in self._exact(exchange).items()}

    def _exact(self, exchange: Exchange) -> dict[str, Array]:
        wanted = self.reply == "weights" and self.uncompressed
        return read_exact(exchange.layout, exchange.values, exchange.arrays) if wanted else {}

    def exchange(self, message: Message, answer: Message) -> Exchange:
        """Pair a request with its reply, and find the model in each; `ConfigurationError` if it is missing or ambiguous."""
        received = array_records(message.content)
        chosen = chosen_keys(message.content, answer.content) if self._may_choose(message) else None
        request_key, reply_key = chosen or model_keys(received, array_records(answer.content), self.key)
        model = wire.npy.shared_model(received[request_key])
        return Exchange(message, answer, request_key, reply_key, model, model.layout(self.uncompressed))

    def _may_choose(self, message: Message) -> bool:
        """Whether the app may train any of the models in a request."""
        return self.key is None and not self.needs_model

    def concerns(self, message: Message, context: Context) -> bool:
        """Whether this mod rewrites the reply to this message; by default true for training requests."""
        return is_training(message)

    @abstractmethod
    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Modify the training reply in ``exchange`` in place, and update the node's state in ``context.state``."""
