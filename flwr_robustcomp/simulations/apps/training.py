"""An unchanged app's training and evaluation, as the attackers' objective and as the server's root."""

from __future__ import annotations

import functools
import math
import numbers
import statistics
from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

import torch
from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp._internal.metric_names import better_of
from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.attacks.gradients import collected_gradients, gradients_by_name
from flwr_robustcomp.clients.node import is_training, model_keys, partition_of
from flwr_robustcomp.simulations.attacks.base import AttackerData, Model
from flwr_robustcomp.simulations.attacks.server_copy import unnoticed
from flwr_robustcomp.simulations.attacks.variables import Traced, Variables
from flwr_robustcomp.simulations.engines.grid import node_id_of
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.simulations.scenario.setup import loss_of
from flwr_robustcomp.strategies.streaming.downloads import kind_of
from flwr_robustcomp.wire.flower import private_copy, with_content
from flwr_robustcomp.wire.old_api_records import FIT_MODEL, FIT_REPLY


class AppData(Traced):
    """Repeats the app's latest calls with other models. As the innermost client mod, it sees the requests as the app does.

    Attributes
    ----------
    client_app : callable
        The app's ClientApp, without the scenario's mods.
    central : callable or None
        Maps a model to the metrics of the server's evaluation, once that has given any.
    """

    client_app: ClientAppCallable
    central: Callable[[ArrayRecord], Mapping[str, Any] | None] | None = None

    def __init__(self, app: FlowerApp, attackers: Collection[int]) -> None:
        self._app, self._attackers = app, attackers
        self._trainings: dict[int, tuple[Message, Context]] = {}
        self._evaluation: Message | None = None
        self._slope = functools.cache(self._gradient_as_received)

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Remember a request, and pass it on."""
        kind, request = kind_of(message.metadata), with_content(message, private_copy(message.content))
        if kind == "train" and (partition := partition_of(context)) in self._attackers:
            self._trainings.pop(partition, None)  # the latest comes last
            self._trainings[partition] = request, with_copied_state(context)
            self._slope.cache_clear()
        reply = call_next(message, context)
        if kind == "evaluate" and reply.has_content():
            self._evaluation = request
        return reply

    @property
    def objective(self) -> AttackerData:
        """The loss and the gradient, for a `ColludingGrid`."""
        return AttackerData(self._loss, self._gradient)

    def _loss(self, model: Model) -> float:
        """Evaluate on the server, or on the attackers' nodes. Until the app has evaluated, linearise their training loss."""
        evaluations: list[Mapping[str, Any]] = []
        if self.central is not None and not self._app.metric.startswith("nodes."):
            evaluations = [self.central(self._for_app(model)) or {}]
        elif self._evaluation is not None:
            replies = (self._repeat(self._evaluation, context, model) for _, context in self._trainings.values())
            evaluations = [_scalars(reply) for reply in replies]
        if losses := [loss for loss in map(self._loss_in, evaluations) if loss is not None]:
            return statistics.fmean(losses)
        return sum(float((slope.double() * model[name]).sum()) for name, slope in self._slope(tuple(model)).items())

    def _loss_in(self, metrics: Mapping[str, Any]) -> float | None:
        if (main := self._app.metric.partition(".")[2]) in metrics:
            return loss_of(metrics, main, self._app.better)
        return next((loss_of(metrics, name, better) for name in metrics if (better := better_of(name))), None)

    def _gradient_as_received(self, names: tuple[str, ...]) -> Model:
        request, _ = next(reversed(self._trainings.values()))
        return self._gradient(_model_in(request.content, names))

    def _gradient(self, model: Model) -> Model:
        total: Model = {}
        for request, context in self._trainings.values():
            for name, gradient in self._node_gradient(request, context, model).items():
                total[name] = total.get(name, torch.zeros_like(gradient)) + gradient
        return total

    def _node_gradient(self, request: Message, context: Context, model: Model) -> Model:
        """Return what a node's `torch.optim` optimisers see at a model; without any, the update of its training."""
        replies: list[RecordDict] = []
        collected = collected_gradients(lambda: replies.append(self._repeat(request, context, model)))
        if gradients := gradients_by_name(collected, model):
            return gradients
        replied = _model_in(self._repeat(request, context, model) if collected else replies[0], model)
        floating = {name: array for name, array in replied.items() if array.is_floating_point()}
        return floating if self._app.reply == "update" else {name: model[name] - array for name, array in floating.items()}

    def _for_app(self, model: Model) -> ArrayRecord:
        """Return a model in the dtypes in which the attackers' nodes have received it."""
        return wire.for_app(wire.to_arrays(model), self._app_dtypes(tuple(model)))

    def _app_dtypes(self, names: tuple[str, ...]) -> Mapping[str, str]:
        for request, _ in self._trainings.values():
            if (received := _record_in(request.content, names)) is not None:
                return wire.npy.shared_model(received).app_dtypes
        return {}

    def _repeat(self, request: Message, context: Context, model: Model) -> RecordDict:
        content = private_copy(request.content)
        if (key := model_key(content, len(model))) is not None:
            content[key] = ArrayRecord(dict(zip(content[key], self._for_app(model).values(), strict=True)))
        reply = self.client_app(with_content(request, content), with_copied_state(context))
        return reply.content if reply.has_content() else RecordDict()


def model_key(content: RecordDict, arrays: int) -> str | None:
    """Return the key of the record that holds a model of so many arrays; None if there is none."""
    keys = [key for key, record in content.array_records.items() if len(record) == arrays]
    return "arrays" if "arrays" in keys else next(iter(keys), None)


def _model_in(content: RecordDict, names: Collection[str]) -> Model:
    record = _record_in(content, names)
    if record is None:
        return {}
    return {name: array.clone() for name, array in wire.float_tensors(record).items()}


def _record_in(content: RecordDict, names: Collection[str]) -> ArrayRecord | None:
    """Find the model of a request or a reply. The old API's arrays have no names, so they go by their order."""
    if (key := model_key(content, len(names))) is None:
        return None
    record = content.array_records[key]
    order = list(record) if set(record) == set(names) else names
    return wire.npy.record_of(zip(order, record.values(), strict=True))


def _scalars(content: RecordDict) -> dict[str, Any]:
    return {name: value for record in content.values() for name, value in record.items() if isinstance(value, numbers.Real)}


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
