"""Batched training of many simulated nodes in one call, which avoids the overhead per message.

A small problem's gradient takes microseconds, and passing a message through a ClientApp takes ten times as long. A network's
gradients are also cheaper in batches. For nodes in one process that received the same model, `train_batch` compresses all
updates as the rows of one matrix. The replies equal the unbatched ones byte for byte.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import cast

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.clients import (
    ClientMomentum,
    CompressionMod,
    LabelAttack,
    LocalPrivacy,
    Poison,
    UpdateAttack,
)
from flwr_robustcomp.clients.incoming import ARRAYS, Received, Unreadable, bundle_reply, reads_bundles, receive
from flwr_robustcomp.clients.mods.momentum import MOMENTUM
from flwr_robustcomp.clients.moved import Moved, is_non_zero
from flwr_robustcomp.clients.node import clipping_norm, is_training, round_of
from flwr_robustcomp.clients.state.residual import RESIDUAL, hold_back
from flwr_robustcomp.clients.state.training import is_inherited, note_run
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.coding.values import BAND, Values, as_numpy, as_view
from flwr_robustcomp.compressors.packing.layout import Layout, Slot
from flwr_robustcomp.compressors.packing.packing import DELTA_METRIC, Span
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice, mark
from flwr_robustcomp.simulations.problems import Relabel
from flwr_robustcomp.simulations.problems.base import BatchedProblem, draws_minibatches, true_labels
from flwr_robustcomp.simulations.scenario.setup import Setup, setup_of
from flwr_robustcomp.wire.downlink.records import HELD, has_downlink
from flwr_robustcomp.wire.flower.containers import content_of, record_of
from flwr_robustcomp.wire.protocol import client_momentum
from flwr_robustcomp.wire.protocol.ef21_estimate import ESTIMATE

__all__ = ["Batch", "BatchClientApp", "train_batch"]

_CHUNK_ENTRIES = 1 << 20
"""The number of gradient entries processed at a time: 4 MB in float32, which fits the CPU cache.

Larger chunks are slower for large networks, and smaller chunks for small ones. A model of more than half this size, such as the
paper's network, gets one node per chunk.
"""

Batch = Callable[[Sequence[Message], Sequence[Context]], list[Message] | None]


class BatchClientApp(ClientApp):
    """A ClientApp that can also compute the replies of many nodes in one call, for the simulation Grids.

    ``batch`` takes messages with the same content and the nodes' contexts, and returns the replies in the same order. If it
    returns None, the messages are handled one by one.
    """

    def __init__(self, batch: Batch) -> None:
        super().__init__()
        self.batch = batch


def train_batch(messages: Sequence[Message], contexts: Sequence[Context]) -> list[Message] | None:
    """Return the training replies of many nodes, computed in one batch; None if the messages must be handled one by one.

    Batching does not support:

    - evaluation, replies of weights, attacks after compression, a clipping norm, or EF21 estimates on the server;
    - uncompressed buffers, non-finite updates, or a compressed global model that a node cannot decode;
    - nodes that hold state from an earlier run, or a run that has restarted training or been rolled back;
    - the compressor `Arraywise` on a model so large that a node encodes it in groups of arrays.
    """
    setup = setup_of(contexts[0].run_config)
    mods = _mods(setup)
    content = messages[0].content
    starts_afresh = any(wire.offer.offered(content, key) for key in (wire.offer.TRAINING, wire.offer.BRANCH))
    if ESTIMATE in content or starts_afresh or any(map(is_inherited, contexts)) or clipping_norm(messages[0]) is not None:
        return None
    arrived = _received(content, contexts)
    if arrived is None:
        return None
    record = content.get("arrays") if arrived[0] is None else arrived[0].model
    if mods is None or setup.problem.reply != "update" or not isinstance(record, ArrayRecord) or not is_training(messages[0]):
        return None
    model = wire.shared_tensors(record)
    layout = mods.compression.packing.layout(model)
    is_arraywise = isinstance(mods.compression.packing.compressor, Arraywise)
    if layout.uncompressed or (is_arraywise and len(blocks_of(layout.shapes).groups) > 1):
        return None
    replies: list[Message] = []
    states: list[_States] = []
    size = min(len(messages), max(1, _CHUNK_ENTRIES // layout.dim))
    buffer = torch.empty(size, layout.dim, dtype=layout.working_dtype, device="cpu")  # reused, so that it stays in the cache
    for start in range(0, len(messages), size):
        now = slice(start, start + size)
        rows = buffer[: len(messages[now])]
        try:
            answered, kept_by_each = _answer(setup, mods, model, layout, messages[now], contexts[now], rows, arrived[now])
        except ConfigurationError:  # the compressor rejected a non-finite update
            return None
        replies += answered
        states += kept_by_each
    # Store state last: a failed batch is retried node by node, and no update may count twice.
    for context, kept in zip(contexts, states, strict=True):
        context.state.update(kept)
        note_run(context)
    return replies


_States = dict[str, ArrayRecord | ConfigRecord]
"""The records to store in a node's `Context.state` for the next round."""


def _received(content: RecordDict, contexts: Sequence[Context]) -> list[Received | None] | None:
    """Decode the compressed global model in ``content``, and return a list with each node's result.

    An uncompressed model gives a list of Nones. A bare None rules out batching: a node cannot decode the model, or the nodes
    end up with different models. Nodes that hold the same copy of the previous model share one decoding.
    """
    if not has_downlink(content):
        return [None] * len(contexts)
    known: dict[tuple[int, ...], Received | None] = {}
    arrived: list[Received | None] = []
    for context in contexts:
        keeps = tuple(id(context.state.get(name)) for name in (ARRAYS, HELD))
        if keeps not in known:
            try:
                known[keeps] = receive(content, context.state)
            except Unreadable:  # the node reports this in the unbatched path
                return None
        arrived.append(known[keeps])
    models = [received.model for received in arrived if received is not None and received.key == "arrays"]
    same_model = len(models) == len(contexts) and all(model is models[0] for model in models)
    return arrived if same_model else None


@dataclass(frozen=True)
class _Mods:
    """The client mods that batched training applies: compression, and any attack, momentum and local privacy."""

    compression: CompressionMod
    attack: UpdateAttack | LabelAttack | Accomplice | None
    momentum: ClientMomentum | None
    privacy: LocalPrivacy | None


def _answer(
    setup: Setup,
    mods: _Mods,
    model: dict[str, Tensor],
    layout: Layout,
    messages: Sequence[Message],
    contexts: Sequence[Context],
    rows: Tensor,
    arrived: Sequence[Received | None],
) -> tuple[list[Message], list[_States]]:
    """Train k nodes and compress their updates; return their replies and the records to store in each node's state.

    ``rows``, shape (k, d), is a scratch buffer for the updates. ``arrived`` holds each node's decoding of the global model, or
    None if that came uncompressed. Raises `ConfigurationError` for a non-finite update.
    """
    seed, server_round = setup.scenario.seed, round_of(messages[0])
    compression, attack = mods.compression, mods.attack
    partitions = [int(context.node_config["partition-id"]) for context in contexts]
    states: list[_States] = [{} for _ in contexts]
    _gradients(setup, mods, model, layout, partitions, server_round, rows)
    if (privacy := mods.privacy) is not None:
        for kept, context in zip(states, contexts, strict=True):
            kept[privacy.record] = privacy.counted(context.state)
        privacy.release(rows, [privacy.generator(privacy.seed, server_round, partition) for partition in partitions])
    if mods.momentum is not None:
        for kept, momentum in zip(states, mods.momentum.mix(rows, [context.state for context in contexts]), strict=True):
            kept[MOMENTUM.record] = momentum
    if isinstance(attack, UpdateAttack):
        attack.falsify(rows, partitions, server_round, seed)
    packing, feedback = compression.for_message(messages[0])
    randomized = compression.packing.randomized
    rngs = [compression.generator(seed, server_round, p) if randomized else None for p in partitions]
    split = [
        hold_back(row, RESIDUAL.load(context.state, layout.dim, rows.dtype), layout.compressed)
        for row, context in (zip(rows, contexts, strict=True) if feedback else ())
    ]
    residuals = [residual for residual, _ in split]

    tells_release = wire.release.is_asked(messages[0].content)
    bundles = reads_bundles(messages[0].content)
    replies, order = [], compression.report_norm
    for run, spans in _prepared(packing.spans(layout, server_round), layout, model, rows, feedback=feedback):
        packed = compression.pack(rows[run], residuals[run] or None, spans, rngs[run])
        for j, i in enumerate(range(run.start, run.stop)):
            if packed.residuals is not None:
                residual, (_, held) = packed.residuals[j], split[i]
                states[i][RESIDUAL.record] = RESIDUAL.kept(residual if held is None else residual + held)
            records: dict[str, ConfigRecord] = {}
            if privacy is not None:
                records.update(privacy.account(privacy.cost * cast(int, states[i][privacy.record]["replies"])))
            if mods.momentum is not None:
                records.update(client_momentum.declaration(mods.momentum.beta))
            if order is not None:
                records[wire.NORM_RECORD] = ConfigRecord({wire.norm_key(order): packed.norms[j]})
            if (received := arrived[i]) is not None:
                records[HELD] = received.acknowledgement()
                states[i].update(received.kept)  # last, as the mod does
            arrays = record_of(
                (span.name or wire.MODEL_ARRAY, wire.pack(payload, span.compressor))
                for span, payload in zip(spans, packed.payloads[j], strict=True)
            )
            metrics = MetricRecord({"num-examples": setup.problem.num_examples(partitions[i])})
            if packed.deltas and math.isfinite(packed.deltas[j]):
                metrics[DELTA_METRIC] = packed.deltas[j]
            reply = Message(content_of({"arrays": arrays, "metrics": metrics, **records}), reply_to=messages[i])
            if tells_release:
                wire.release.answer(reply.content)
            if bundles:
                bundle_reply(reply)
            if isinstance(attack, Accomplice) and attack.lies(partitions[i], server_round, seed):
                mark(reply, partitions[i])
            replies.append(reply)
    return replies, states


def _prepared(
    spans: Sequence[Span], layout: Layout, model: dict[str, Tensor], rows: Tensor, *, feedback: bool
) -> Iterator[tuple[slice, Sequence[Span]]]:
    """Yield runs of the updates ``rows`` to compress together, each with `Moved.prepare` of the ``spans``."""
    slots = layout.compressed if any(isinstance(span.compressor, Arraywise) for span in spans) else ()

    def moved_in(row: Values) -> dict[str, Slot]:
        return {slot.name: slot for slot in slots if is_non_zero(row[slot.start : slot.stop])}

    def values(slot: Slot) -> tuple[Values, Values]:
        before = as_view(model[slot.name])
        return before, before

    step = max(1, BAND // layout.dim)  # so that the updates stay in the cache until their error is measured
    stop = 0
    for moved, alike in itertools.groupby(rows.numpy(), moved_in):
        first, stop = stop, stop + len([*alike])
        prepared = Moved(layout, moved, values).prepare(spans, feedback=feedback)
        for start in range(first, stop, step):
            yield slice(start, min(start + step, stop)), prepared


def _gradients(
    setup: Setup,
    mods: _Mods,
    model: dict[str, Tensor],
    layout: Layout,
    partitions: Sequence[int],
    server_round: int,
    rows: Tensor,
) -> None:
    """Write the flat gradients of the k nodes in ``partitions`` into ``rows``, (k, d). Attackers may use poisoned labels."""
    problem = setup.problem
    relabels = [_relabel(mods.attack, setup.scenario.seed, partition, server_round) for partition in partitions]
    gradients: Iterable[dict[str, Tensor]]
    if isinstance(problem, BatchedProblem):
        gradients = problem.gradients(partitions, model, relabels, server_round)
    else:
        train = functools.partial(problem.train, round_=server_round) if draws_minibatches(problem) else problem.gradient
        gradients = map(train, partitions, itertools.repeat(model), relabels)
    for row, gradient in zip(rows.numpy(), gradients, strict=True):  # NumPy assigns to a small slice faster than torch
        for slot in layout.compressed:
            row[slot.start : slot.stop] = as_numpy(gradient[slot.name].detach().cpu()).ravel()


def _mods(setup: Setup) -> _Mods | None:
    """Return the scenario's client mods for training many nodes in one batch; None if any mod does not support batching."""
    if setup.has_own_mods:  # each node needs its own seed
        return None
    momentum = next((mod for mod in setup.mods if isinstance(mod, ClientMomentum)), None)
    privacy = next((mod for mod in setup.mods if isinstance(mod, LocalPrivacy)), None)
    match [mod for mod in setup.mods if mod is not momentum and mod is not privacy]:
        case [CompressionMod() as compression]:
            return _Mods(compression, None, momentum, privacy)
        case [CompressionMod() as compression, (UpdateAttack(batches=True) | LabelAttack(batches=True)) as attack]:
            return _Mods(compression, attack, momentum, privacy)
        case [Accomplice() as attack, CompressionMod() as compression]:
            return _Mods(compression, attack, momentum, privacy)
        case _:
            return None


def _relabel(attack: object, seed: int, partition: int, round_: int) -> Relabel:
    if isinstance(attack, LabelAttack) and attack.lies(partition, round_, seed):
        return Poison(attack, seed, partition)
    return true_labels
