"""Batched training of many simulated nodes in one call, which avoids the overhead per message.

A small problem's gradient takes microseconds, and passing a message through a ClientApp takes ten times as long. A network's
gradients are also cheaper in batches. For nodes in one process that received the same model, `train_batch` compresses all
updates as the rows of one matrix. The replies equal the unbatched ones byte for byte.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import cast

import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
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
from flwr_robustcomp.clients.node import clipping_norm, is_training, round_of
from flwr_robustcomp.clients.state.vectors import is_inherited, note_run
from flwr_robustcomp.clients.update import Moved, is_non_zero
from flwr_robustcomp.clients.uplink import Compressed, Records, Sender, Uplink, compress_updates
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import BAND, Values, as_numpy, as_view
from flwr_robustcomp.compressors.packing.layout import Layout, Slot
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice, mark
from flwr_robustcomp.simulations.problems import Relabel
from flwr_robustcomp.simulations.problems.base import BatchedProblem, draws_minibatches, true_labels
from flwr_robustcomp.simulations.scenario.setup import Setup, setup_of
from flwr_robustcomp.wire import client_momentum
from flwr_robustcomp.wire.downlink.records import HELD, has_downlink
from flwr_robustcomp.wire.flower.containers import content_of, record_of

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

    - evaluation, replies of weights, attacks after compression, a clipping norm, or a research algorithm's requests;
    - uncompressed buffers, non-finite updates, or a compressed global model that a node cannot decode;
    - nodes that hold state from an earlier run, or a run that has restarted training or been rolled back.
    """
    setup = setup_of(contexts[0].run_config)
    mods = _mods(setup)
    content = messages[0].content
    starts_afresh = any(wire.offer.offered(content, key) for key in (wire.offer.TRAINING, wire.offer.BRANCH))
    if starts_afresh or any(map(is_inherited, contexts)):
        return None
    if wire.offer.RESEARCH_RECORD in content or clipping_norm(messages[0]) is not None:
        return None
    arrived = _received(content, contexts)
    if arrived is None:
        return None
    record = content.get("arrays") if arrived[0] is None else arrived[0].model
    if mods is None or setup.problem.reply != "update" or not isinstance(record, ArrayRecord) or not is_training(messages[0]):
        return None
    model = wire.shared_tensors(record)
    layout = mods.compression.packing.layout(model)
    if layout.uncompressed:
        return None
    uplink = mods.compression.uplink(messages[0])
    compressed: list[Compressed] = []
    states: list[Records] = []
    size = min(len(messages), max(1, _CHUNK_ENTRIES // layout.dim))
    buffer = torch.empty(size, layout.dim, dtype=layout.working_dtype, device="cpu")  # reused, so that it stays in the cache
    for start in range(0, len(messages), size):
        chunk = contexts[start : start + size]
        rows = buffer[: len(chunk)]
        try:
            states += _train(setup, mods, model, layout, uplink.round_, chunk, rows)
            senders = [mods.compression.sender(uplink, context) for context in chunk]
            compressed += _compress(uplink, model, layout, rows.numpy(), senders)
        except ConfigurationError:  # the compressor rejected a non-finite update
            return None
    nodes = zip(messages, contexts, compressed, states, arrived, strict=True)
    replies = [_reply(setup, mods, *node) for node in nodes]
    _pass_outer_mods(setup, mods, messages[0], replies, contexts)
    # Store state last: a failed batch is retried node by node, and no update may count twice.
    for context, kept in zip(contexts, states, strict=True):
        context.state.update(kept)
        note_run(context)
    return replies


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


def _train(
    setup: Setup,
    mods: _Mods,
    model: dict[str, Tensor],
    layout: Layout,
    server_round: int,
    contexts: Sequence[Context],
    rows: Tensor,
) -> list[Records]:
    """Write the updates of k nodes, ready to be compressed, into ``rows``, shape (k, d); return the records to store."""
    partitions = [int(context.node_config["partition-id"]) for context in contexts]
    states: list[Records] = [{} for _ in contexts]
    _gradients(setup, mods, model, layout, partitions, server_round, rows)
    if (privacy := mods.privacy) is not None:
        for kept, context in zip(states, contexts, strict=True):
            kept[privacy.record] = privacy.counted(context.state)
        privacy.release(rows, [privacy.generator(privacy.seed, server_round, partition) for partition in partitions])
    if mods.momentum is not None:
        for kept, momentum in zip(states, mods.momentum.mix(rows, [context.state for context in contexts]), strict=True):
            kept[MOMENTUM.record] = momentum
    if isinstance(mods.attack, UpdateAttack):
        mods.attack.falsify(rows, partitions, server_round, setup.scenario.seed)
    return states


class _Rows:
    """The `Updates` of k nodes, as the rows of a matrix."""

    def __init__(self, moved: Moved, rows: Floats) -> None:
        self.moved = moved
        self._rows = rows
        self._taken = rows

    def take(self, slots: Sequence[Slot], *, keep_range: bool, will_store: bool) -> Floats:
        """Return a view of the columns of some consecutive arrays. A gradient has no range to keep."""
        self._taken = self._rows[:, slots[0].start : slots[-1].stop]
        return self._taken

    def store(self) -> list[Array]:
        """Return a copy of each row that was taken last."""
        return [wire.to_array(row) for row in self._taken]


def _compress(
    uplink: Uplink, model: dict[str, Tensor], layout: Layout, rows: Floats, senders: Sequence[Sender]
) -> list[Compressed]:
    """Compress the updates ``rows``, in runs of those that have moved the same arrays. Only `Arraywise` asks for that."""
    has_arraywise = any(isinstance(compressor, Arraywise) for compressor in uplink.packing.compressors)
    slots = layout.compressed if has_arraywise else ()

    def moved_in(row: Values) -> dict[str, Slot]:
        return {slot.name: slot for slot in slots if is_non_zero(row[slot.start : slot.stop])}

    def values(slot: Slot) -> tuple[Values, Values]:
        before = as_view(model[slot.name])
        return before, before

    step = max(1, BAND // layout.dim)  # so that the updates stay in the cache until their error is measured
    compressed: list[Compressed] = []
    for moved_slots, alike in itertools.groupby(rows, moved_in):
        first = len(compressed)
        stop = first + len([*alike])
        moved = Moved(layout, moved_slots, values)
        parts = uplink.parts(moved)
        for start in range(first, stop, step):
            run = slice(start, min(start + step, stop))
            compressed += compress_updates(uplink, parts, _Rows(moved, rows[run]), senders[run])
    return compressed


def _reply(
    setup: Setup,
    mods: _Mods,
    message: Message,
    context: Context,
    compressed: Compressed,
    kept: Records,
    received: Received | None,
) -> Message:
    """Return a node's reply, and complete the records that are ``kept`` for its state. ``received`` is None if dense."""
    partition = int(context.node_config["partition-id"])
    records: dict[str, ConfigRecord] = {}
    if (privacy := mods.privacy) is not None:
        records.update(privacy.account(privacy.cost * cast(int, kept[privacy.record]["replies"])))
    if mods.momentum is not None:
        records.update(client_momentum.declaration(mods.momentum.beta))
    metrics = MetricRecord({"num-examples": setup.problem.num_examples(partition)})
    content = content_of({"arrays": record_of(compressed.arrays.items()), "metrics": metrics, **records})
    compressed.finish(content, kept)
    if received is not None:
        content[HELD] = received.acknowledgement()
        kept.update(received.kept)
    return Message(content, reply_to=message)


def _pass_outer_mods(
    setup: Setup, mods: _Mods, request: Message, replies: Sequence[Message], contexts: Sequence[Context]
) -> None:
    """Do to the replies what happens after their compression: name the release, bundle them, and mark an accomplice's."""
    if wire.release.is_asked(request.content):
        for reply in replies:
            wire.release.answer(reply.content)
    if reads_bundles(request.content):
        for reply in replies:
            bundle_reply(reply)
    if isinstance(mods.attack, Accomplice):
        server_round = round_of(request)
        for reply, context in zip(replies, contexts, strict=True):
            partition = int(context.node_config["partition-id"])
            if mods.attack.lies(partition, server_round, setup.scenario.seed):
                mark(reply, partition)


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
