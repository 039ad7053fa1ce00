"""An unchanged app's training on one partition, as the server's root."""

from __future__ import annotations

import math
from typing import cast

import torch
from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.node import is_training, model_keys, partition_of
from flwr_robustcomp.simulations.apps.attacker_data import model_key
from flwr_robustcomp.simulations.attacks.isolation import unnoticed
from flwr_robustcomp.simulations.engines.shard import node_id_of
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.strategies.flower.variables import Traced, Variables
from flwr_robustcomp.wire.flower import private_copy, with_content
from flwr_robustcomp.wire.protocol.old_api_records import FIT_MODEL, FIT_REPLY

__all__ = ["AppRoot"]


class AppRoot(Traced):
    """Repeats the round's training request on one partition. As the innermost client mod, it sees requests as the app does.

    Attributes
    ----------
    client_app : callable
        The app's ClientApp, without the scenario's mods.
    request : Message or None
        The partition's training request, or the round's first if it was not sampled. Set it to None after each round.
    """

    client_app: ClientAppCallable
    request: Message | None = None
    _context: Context

    def __init__(self, app: FlowerApp, partition: int, seed: int) -> None:
        self._app, self._partition, self._seed = app, partition, seed

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Remember a request, and pass it on."""
        if not hasattr(self, "_context"):
            config = {**context.node_config, "partition-id": self._partition}
            self._context = Context(context.run_id, node_id_of(self._partition), config, RecordDict(), context.run_config)
        if is_training(message) and (self.request is None or partition_of(context) == self._partition):
            self.request = with_content(message, private_copy(message.content))
        return call_next(message, context)

    def train(self, server_round: int, arrays: ArrayRecord) -> ArrayRecord:
        """Return the app's reply to a model. The nodes share this process, so only the root's own context keeps a trace."""
        request, context = cast("Message", self.request), with_copied_state(self._context)
        content, named = private_copy(request.content), str(self._app.run_config.get("robustcomp.key", "")) or None
        if FIT_MODEL in content:  # the old API's arrays go by their order
            content[FIT_MODEL] = ArrayRecord(dict(zip(content[FIT_MODEL], arrays.values(), strict=True)))
        else:
            content[named or model_key(content, len(arrays)) or "arrays"] = ArrayRecord(dict(arrays))
        dimension = sum(math.prod(array.shape) for array in arrays.values())
        with unnoticed(Variables([self.client_app], dimension), self._seed, server_round):
            reply = self.client_app(with_content(request, content), context)
        self._context = context  # replaced and not changed, so that `Variables` can undo the attackers' calls
        if reply.has_error():
            raise RuntimeError(reply.error.reason)
        replied = reply.content.array_records
        if FIT_REPLY in replied:
            return ArrayRecord(dict(zip(arrays, replied[FIT_REPLY].values(), strict=True)))
        return self._completed(replied[model_keys(request.content.array_records, replied, named)[1]], arrays)

    def _completed(self, reply: ArrayRecord, model: ArrayRecord) -> ArrayRecord:
        """Add the arrays that a partial reply leaves out, as unchanged."""
        if self._app.reply == "update":
            zeros = {name: torch.zeros_like(array) for name, array in wire.shared_tensors(model).items()}
            model = wire.for_app(wire.to_arrays(zeros), wire.npy.shared_model(model).app_dtypes)
        return ArrayRecord({**model, **reply})
