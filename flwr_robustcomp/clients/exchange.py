"""One training exchange as a mod sees it: what the server sent, and what the node replied."""

from __future__ import annotations

import copy
import functools
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from flwr.app import Array, ArrayRecord, Context, Message
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp._internal.device import on_cpu
from flwr_robustcomp.clients.incoming import with_arrays, with_model
from flwr_robustcomp.clients.node import array_records, is_training, model_keys
from flwr_robustcomp.clients.state.folder import with_vectors
from flwr_robustcomp.clients.state.training import in_training, remember_model
from flwr_robustcomp.clients.update import Reply, check_reply, read_exact
from flwr_robustcomp.downlink.records import has_downlink
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.flower import allow_time_to_end
from flwr_robustcomp.packing.layout import Layout, checked_patterns, shared_layout
from flwr_robustcomp.protocol.old_api_records import FIT_MODEL
from flwr_robustcomp.wire.dense import for_numpy

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Exchange", "TrainingMod", "allow_time_to_save"]

_SLOWEST = 1e6
"""Bytes that even a busy machine saves in a second; on two full cores, 80 MB took more than Flower's five seconds."""


def allow_time_to_save(context: Context) -> None:
    """Let the process end later, the more the node keeps.

    Otherwise Flower 1.42 kills the process in the middle. The node then has no replica and no residual in the next round, and
    Flower answers one of the next messages with an error.
    """
    size = sum(record.count_bytes() for record in context.state.array_records.values())
    allow_time_to_end(5.0 + size / _SLOWEST)


@dataclass(frozen=True)
class Exchange:
    """What a node received and what it replied."""

    message: Message  # the server's
    answer: Message  # the node's, and no error; a mod rewrites its content
    received: str  # the model's key in the server's message
    key: str  # and in the answer
    model: Mapping[str, Tensor]  # w_t; shared with other nodes of the process, and not to be written to
    layout: Layout

    @functools.cached_property
    def values(self) -> wire.npy.DenseModel:
        """The same model for NumPy."""
        return for_numpy(self.model)

    @property
    def arrays(self) -> ArrayRecord:
        """The model's arrays in the answer."""
        return cast(ArrayRecord, self.answer.content[self.key])

    def take(self) -> dict[str, Array]:
        """Take these arrays out of the answer: whoever drops one of them frees it."""
        taken = dict(cast(ArrayRecord, self.answer.content[self.key]))
        self.answer.content[self.key] = ArrayRecord()
        return taken

    def write(self, arrays: ArrayRecord) -> None:
        """Put other arrays in their place."""
        self.answer.content[self.key] = arrays


class TrainingMod(ABC):
    """Base of the mods that rewrite a training reply; messages of the old API, evaluation and errors are seen to here.

    Parameters
    ----------
    reply : {"weights", "update"}
        Whether the training function replies with new weights, or with the update itself.
    uncompressed : sequence of str
        As for `Packing`.
    key : str, optional
        Of the model's ArrayRecord, if it cannot be told from the others (`model_keys`).
    """

    hidden: ClassVar[tuple[str, ...]] = ()
    """Records of the message for this mod alone: Flower's clipping, which may be inside, refuses any that it does not know."""

    def __init__(self, reply: Reply, uncompressed: Sequence[str], key: str | None) -> None:
        check_reply(reply)
        self.reply = reply
        self.uncompressed = checked_patterns(uncompressed)
        self.key = key

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Let the node train, and rewrite its reply.

        A message of the old API, or one with a packed model, is translated first and then comes here again.

        Raises
        ------
        ConfigurationError
            If the model cannot be found in the message or in the reply.
        """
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
            return with_model(message, context, lambda dense: self(dense, context, call_next))
        if not self.concerns(message, context):
            if not is_training(message):
                remember_model(message.content, context)
            return call_next(message, context)
        received = array_records(message.content)
        if not received or (self.key is not None and self.key not in received):
            model = "the model" if self.key is None else f"the model under {self.key!r}"
            raise ConfigurationError(f"the server's message must hold {model} as an ArrayRecord, got {sorted(message.content)}")
        with in_training(message.content, context):
            return self.train(message, context, call_next)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Let the node train, and rewrite its reply; a mod that asks it more than once does so here."""
        answer = self.ask(message, context, call_next)
        if not answer.has_error():
            with on_cpu():
                self.rewrite(self.exchange(message, answer), context)
        return answer

    def ask(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Return what the node replies to a message without the records for this mod."""
        # The app gets its own containers: it may empty or overwrite them, and the update is taken against what was sent.
        request = copy.copy(message)
        request.content = message.content.copy()
        request.content.update({key: record.copy() for key, record in array_records(message.content).items()})
        for name in self.hidden:
            request.content.pop(name, None)
        try:
            return call_next(request, context)
        except KeyError as error:
            from flwr_robustcomp.clients.old_api import explain  # noqa: PLC0415 - for the old API only

            explain(error)
            raise

    def exact_arrays(self, exchange: Exchange) -> dict[str, Tensor]:
        """Return the replied arrays that must arrive exactly (`read_exact`); none if ``uncompressed`` is empty."""
        return {name: wire.read_dense(array) for name, array in self._exact(exchange).items()}

    def _exact(self, exchange: Exchange) -> dict[str, Array]:
        wanted = self.reply == "weights" and self.uncompressed
        return read_exact(exchange.layout, exchange.values, exchange.arrays) if wanted else {}

    def exchange(self, message: Message, answer: Message) -> Exchange:
        """Find the model in both; `ConfigurationError` if that cannot be done."""
        received = array_records(message.content)
        theirs, ours = model_keys(received, array_records(answer.content), self.key)
        layout = shared_layout(wire.npy.shared_model(received[theirs]).stored, self.uncompressed)
        return Exchange(message, answer, theirs, ours, self._tensors(received[theirs]), layout)

    def _tensors(self, model: ArrayRecord) -> Mapping[str, Tensor]:
        return wire.shared_tensors(model)

    def concerns(self, message: Message, context: Context) -> bool:
        """Whether the reply to this message is to be rewritten: by default, whether it asks for training."""
        return is_training(message)

    @abstractmethod
    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Change the answer of the exchange in place, and what the node keeps in ``context.state``."""
