"""A Grid wrapper that decodes a round's honest replies, and overwrites the Byzantine ones."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self, cast, get_args

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.clients.node import is_training, only_arrays, round_of
from flwr_robustcomp.clients.update import (
    Reply,
    check_reply,
    dense_update,
    packed_names,
    packed_payloads,
    packed_update,
    with_update,
)
from flwr_robustcomp.compressors import Arraywise, Compressor, Payload
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED, Layout, shared_layout
from flwr_robustcomp.compressors.payload import working_dtype
from flwr_robustcomp.defence.measurements import node_label
from flwr_robustcomp.defence.update import combine_norms, sort_norm
from flwr_robustcomp.errors import ConfigurationError, in_words, require
from flwr_robustcomp.ops.norms import NORM_ORDERS, vector_norm
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.simulations.attacks.accomplice import MARK
from flwr_robustcomp.simulations.attacks.base import AttackerData, Collusion, Model, Seen, Tried, crafted
from flwr_robustcomp.simulations.attacks.server_copy import Aggregator, ServerCopy, unnoticed
from flwr_robustcomp.simulations.attacks.variables import Variables
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import layers_of
from flwr_robustcomp.strategies.protected import server_of
from flwr_robustcomp.strategies.report import labels_of
from flwr_robustcomp.wire.downlink.records import HEADER, RESEND
from flwr_robustcomp.wire.ef21 import ESTIMATE, Estimate
from flwr_robustcomp.wire.flower import LOG, private_copy, wanted_ids, with_content
from flwr_robustcomp.wire.flower.grids import PassingGrid


@dataclass(frozen=True)
class Form:
    """The global model and the server's settings, which the adversary needs to decode and rewrite a client's reply.

    Attributes
    ----------
    layout : Layout
        The positions of the model's arrays in the flat update.
    model : dict of str to Tensor
        The global model w_t that the node trained from.
    reply : {"weights", "update"}
        Whether an uncompressed reply holds the new weights or the update.
    norm_order : float
        The p of the lp norm by which the server ranks the decompressed update if the reply reports no norm.
    liar : bool
        True for the arbitrary adversary, which may report any norm that the server accepts. False for the restricted adversary,
        which must report the norm of the compressor's input.
    """

    layout: Layout
    model: dict[str, Tensor]
    reply: Reply
    norm_order: float
    liar: bool

    def sorted_by(self, x: Tensor, sent: Sent, payloads: Sequence[Payload]) -> float:
        """Return the norm by which the server would rank a crafted update x for trimming.

        ``payloads`` is x after compression, or empty without it. ``sent`` is the reply whose update x would replace.
        """
        if not payloads:
            return vector_norm(x, self.norm_order)
        if sent.base is not None:
            return vector_norm(sent.unpacked(payloads), self.norm_order)
        if sent.reported is None:
            return sort_norm(sent.fresh(payloads), self.norm_order)
        return sort_norm(sent.fresh(payloads), sent.reported, self.told(x, sent, payloads))

    def told(self, x: Tensor, sent: Sent, payloads: Sequence[Payload]) -> float:
        """Return the norm for the adversary to report in the reply ``sent``, given its update x, compressed to ``payloads``.

        That is the true norm of x or, if the adversary may lie, the smallest that the server accepts for these payloads. It is
        not simply ||Q(x)||: an unbiased compressor can lengthen x, and the server would reject that norm as impossible.
        """
        order = float(sent.reported or self.norm_order)
        if not self.liar:
            return vector_norm(x, order)
        return combine_norms([c.norm_bounds(p, order)[0] for c, p in sent.fresh(payloads)], order)


@dataclass(frozen=True)
class Sent:
    """A client's reply, with its update decoded for the adversary.

    Attributes
    ----------
    message : Message
        The reply itself.
    dense : Tensor, shape (d,), or None
        The update, unless it is what the payloads decode to.
    norm : float
        The norm by which the server ranks the update for trimming.
    reported : float or None
        The p of the lp norm that the reply reports; None if it reports none.
    names : tuple of str
        The names of the compressed Arrays; empty for an uncompressed reply.
    packed : tuple of (Compressor, Payload)
        The compressor and payload of each of these Arrays.
    base : Tensor, shape (d,), or None
        The server's EF21 estimate of this node's update. The payload is then the difference from it (`wire.ef21`).
    named : Estimate or None
        The identifier of that estimate.
    """

    message: Message
    dense: Tensor | None
    norm: float
    reported: float | None
    names: tuple[str, ...]
    packed: tuple[tuple[Compressor, Payload], ...]
    base: Tensor | None = None
    named: Estimate | None = None

    @functools.cached_property
    def x(self) -> Tensor:
        """The decompressed update, shape (d,), in working precision."""
        return packed_update(self.packed) if self.dense is None else self.dense

    def on_estimate(self, base: Tensor | None, named: Estimate | None, order: float) -> Self:
        """Return a copy of this reply that holds the node's full update, rather than its EF21 difference.

        Under EF21 a node sends its update minus the server's estimate ``base``, shape (d,). ``named`` is that estimate's id;
        ``base`` is added back only if the reply carries the same id. The norm is recomputed as the lp norm with p = ``order``.
        If ``base`` or ``named`` is None, return self.
        """
        if base is None or named is None:
            return self
        x = self.x + base if Estimate.told_by(self.message) == named else self.x
        return replace(self, dense=x, norm=vector_norm(x, order), base=base, named=named)

    def compress(self, x: Tensor, rng: np.random.Generator) -> list[Payload]:
        """Compress x, shape (d,), with this reply's compressors; return no payloads if the reply is uncompressed."""
        if not self.packed:
            return []
        x = x if self.base is None else x - self.base
        pieces = torch.split(x, [payload.size for _, payload in self.packed])
        return [
            compressor.compress(piece.to(old.dtype).reshape(old.shape), rng)
            for (compressor, old), piece in zip(self.packed, pieces, strict=True)
        ]

    def fresh(self, payloads: Sequence[Payload]) -> list[tuple[Compressor, Payload]]:
        """Pair each of the new ``payloads`` with the compressor that this reply uses for the same array."""
        return [(compressor, payload) for (compressor, _), payload in zip(self.packed, payloads, strict=True)]

    def decoded(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return x, shape (d,), after a round trip through this reply's compressors; x itself if there are none."""
        return self.unpacked(self.compress(x, rng)).to(x.dtype) if self.packed else x

    def sketch(self, x: Tensor) -> Tensor:
        """Return `Folding.sketch` of x, shape (d,), in this reply's subspace; x itself unless the reply is folded."""
        for compressor, payload in self.packed:
            if isinstance(compressor, Arraywise) and compressor.folds > 1:
                return torch.from_numpy(compressor.form(payload).folding.sketch(x.numpy()))
        return x

    def unpacked(self, payloads: Sequence[Payload]) -> Tensor:
        """Decompress ``payloads`` into a flat update, (d,). Under EF21, add the server's estimate of the node's update."""
        x = packed_update(self.fresh(payloads))
        return x if self.base is None else x + self.base

    def copy(self) -> Self:
        """Return this reply with a message of its own, which may be overwritten or used up."""
        return replace(self, message=with_content(self.message, private_copy(self.message.content)))

    def compresses_like(self, other: Sent) -> bool:
        """Whether `compress` gives the same payloads for this reply as for another, whatever the generators."""
        forms = [[(compressor, payload.shape, payload.dtype) for compressor, payload in sent.packed] for sent in (self, other)]
        is_random = any(compressor.randomized for compressor, _ in self.packed)
        return self.base is other.base and not is_random and forms[0] == forms[1]

    def overwrite(self, x: Tensor, payloads: Sequence[Payload], form: Form) -> None:
        """Replace the reply's update by x, which `compress` has turned into ``payloads``. Metrics and buffers stay."""
        key, arrays = only_arrays(self.message.content, "the reply")
        if not self.packed:
            _, buffers = dense_update(form.layout, form.model, arrays, form.reply)
            self.message.content[key] = with_update(form.layout, form.model, x, buffers, form.reply)
            return
        fresh = {
            name: wire.pack(payload, compressor)
            for name, (compressor, _), payload in zip(self.names, self.packed, payloads, strict=True)
        }
        if self.named is not None:
            self.message.content[ESTIMATE] = self.named.record()
        self.message.content[key] = ArrayRecord({name: fresh.get(name, array) for name, array in arrays.items()})
        if self.reported is not None:
            norm = form.told(x, self, payloads)
            self.message.content[wire.NORM_RECORD] = ConfigRecord({wire.norm_key(self.reported): norm})


def updates_of(replies: Sequence[Sent]) -> Tensor:
    """Return the decompressed updates of k replies, shape (k, d)."""
    first = replies[0]
    if len(first.packed) == 1 and all(sent.dense is None and sent.compresses_like(first) for sent in replies):
        ((compressor, payload),) = first.packed
        return compressor.decompress_rows([sent.packed[0][1] for sent in replies]).to(working_dtype(payload.dtype))
    return torch.stack([sent.x for sent in replies])


def read_sent(message: Message, form: Form) -> Sent:
    """Return a node's reply with its payloads and norm; raise `ValueError` if it holds no update of the model."""
    _, arrays = only_arrays(message.content, "the reply")
    names = tuple(packed_names(arrays, form.layout))
    if not names:
        x, _ = dense_update(form.layout, form.model, arrays, form.reply)
        return Sent(message, x, vector_norm(x, form.norm_order), None, (), ())
    packed = packed_payloads(arrays, names, form.layout)
    record = message.content.get(wire.NORM_RECORD)
    if isinstance(record, ConfigRecord) and len(record) == 1:
        ((name, value),) = record.items()
        if name.startswith("norm-") and isinstance(value, int | float) and math.isfinite(value):
            order = float(name.removeprefix("norm-"))
            return Sent(message, None, sort_norm(packed, order, float(value)), order, names, tuple(packed))
    return Sent(message, None, sort_norm(packed, form.norm_order), None, names, tuple(packed))


@dataclass
class Rehearsal:
    """The `Oracle` of a simulated round. ``replies`` maps the attackers' updates to fresh copies of all the round's replies."""

    server: Aggregator | None
    objective: AttackerData
    form: Form
    replies: Callable[[Tensor], Sequence[Message]]
    round_: int
    seed: int
    _works: bool = False
    _has_gradient: bool = False

    @functools.cached_property
    def _copy(self) -> ServerCopy:
        if self.server is None:
            raise ConfigurationError("server must be the run's strategy for an attack that tries updates on a copy, got None")
        return ServerCopy(self.server, self.form.layout.dim, self.seed)

    @functools.cached_property
    def _data_variables(self) -> Variables:
        return Variables([self.objective.loss, self.objective.gradient], self.form.layout.dim)

    def after(self, updates: Tensor) -> Tried | None:
        """Return what the server would make of these updates; None if they cannot be sent, or make the app's code raise.

        The round's first trial must work. Otherwise a search would silently do no harm, and flatter the defence.
        """
        try:
            replies = self.replies(updates)
        except ValueError:  # they overflow
            return None
        server, part = self._copy, f"the copy of {self._copy.name}"
        try:
            arrays = server.aggregate(self.round_, replies)
            aggregate = {name: array.clone() for name, array in wire.float_tensors(arrays).items()} if arrays else {}
            model, part = self._like_the_model(aggregate), "the attackers' loss"
            with unnoticed(self._data_variables, self.seed, self.round_):
                loss = float(self.objective.loss(model))
        except (Exception, SystemExit) as error:
            if self._works:
                return None
            raise _failure(part, error) from error
        if not self._works and (not arrays or math.isnan(loss)):
            why = "their loss is NaN" if arrays else f"their copy of {server.name} gives no model"
            LOG.warning("Round %d: the attackers search blindly, because %s", self.round_, why)
        self._works = True
        return Tried(updates, model, math.inf if math.isnan(loss) else loss)

    def _like_the_model(self, arrays: Mapping[str, Tensor]) -> Model:
        return {name: arrays[name].to(old.dtype) if name in arrays else old.clone() for name, old in self.form.model.items()}

    def moved(self, update: Tensor) -> Model:
        """Return the round's model after a step of the server along one update."""
        layout, step_size = self.form.layout, getattr(self.server, "step_size", 1.0)
        return self._like_the_model(layout.split(layout.flatten(self.form.model) - step_size * update))

    def gradient(self, model: Model) -> Tensor | None:
        """Return the gradient of the attackers' loss, shape (d,); None if they have none."""
        if self.objective.gradient is None:
            return None
        try:
            with unnoticed(self._data_variables, self.seed, self.round_):
                given = {name: array.detach().clone() for name, array in self.objective.gradient(model).items()}
        except (Exception, SystemExit) as error:
            if self._has_gradient:  # an app may fail to train from a ruined model
                return None
            raise _failure("the attackers' gradient", error) from error
        self._has_gradient = True
        whole = {name: given[name] if name in given else torch.zeros_like(array) for name, array in model.items()}
        return self.form.layout.flatten_finite(whole) if given else None


def _failure(part: str, error: BaseException) -> ConfigurationError:
    return ConfigurationError(f"the attack cannot go on, because {part} raised {in_words(error)}")


@dataclass
class KnownRound:
    """The replies that the adversary has read so far in one round, kept so that it can also attack replies that come later.

    Attributes
    ----------
    number : int
        The server round.
    nodes : frozenset of int
        The ids of the nodes that were sent the model.
    state : object
        The attack's state before the round.
    read : dict of int to (Sent, Form)
        By node id: (the decoded reply as it arrived, the model and settings that decode it).
    liars : dict of int to int
        The partition id of each Byzantine node, by node id.
    """

    number: int
    nodes: frozenset[int]
    state: Any
    read: dict[int, tuple[Sent, Form]] = field(default_factory=dict)
    liars: dict[int, int] = field(default_factory=dict)

    def of(self, *, lying: bool) -> list[tuple[Sent, Form]]:
        """Return (reply, decoding settings) for each Byzantine node if ``lying``, else each honest one, sorted by node id."""
        return [self.read[node] for node in sorted(self.read) if (node in self.liars) == lying]


Adversary = Literal["restricted", "arbitrary"]
"""The threat model: attackers must compress honestly (the paper's section 4), or may send any payload (section 5)."""


@dataclass
class _Push:
    """The messages of one `push_messages` call, the ids of those still unanswered, and the replies so far."""

    messages: list[Message]
    waiting: set[str]
    replies: list[Message] = field(default_factory=list)


class ColludingGrid(PassingGrid):
    """Wrap a Grid so that an omniscient adversary rewrites the Byzantine replies. It works with every Strategy.

    Parameters
    ----------
    grid : Grid
        A simulation Grid of this package, or Flower's.
    attack : Collusion
        Crafts the updates of the Byzantine nodes, whose replies `Accomplice` has marked.
    adversary : {"restricted", "arbitrary"}
        Whether attackers report their true uncompressed norm (restricted), or the smallest that the server accepts.
    trim : int, optional
        The number of replies that the server trims by norm, for adaptive attacks.
    norm_order : float, optional
        The order of the norm of Q(x) that the server trims by; 2 unless ``server`` has another.
    reply : {"weights", "update"}
        The content of uncompressed replies, as for `CompressionMod`.
    uncompressed : sequence of str
        As for `CompressionMod`.
    seed : int
        The run's seed.
    model_of : callable, optional
        Maps a message to the dense model that its node trains from, or to None if unknown. The default takes the message's only
        ArrayRecord. With a compressed model, replies are left unchanged.
    estimate_of : callable, optional
        Maps a node id to the server's EF21 estimate of its update, shape (d,), or to None.
    roster : Roster, optional
        The data sizes and trust declared to the server, for attacks that use the nodes' weights.
    server : Strategy, optional
        The run's strategy, for `Search` to copy. If it is one of this package's, it supplies the defaults of ``trim``,
        ``norm_order``, ``model_of`` and ``estimate_of``.
    data : AttackerData, optional
        The attackers' loss and its gradient, for `Search` and `BoxedBackdoor`.

    Notes
    -----
    Like the server, the adversary sees the model w_t and the decompressed honest updates Q(x_i). The server accepts only valid
    payloads, so a crafted vector v is compressed too, without error feedback. For identity, sign, l1-sign and top-k, Q(v) is a
    nearest representable vector to v, so this does not weaken the attack.

    Honest replies and error replies pass unchanged, and missing replies are not invented. `pull_messages` withholds Byzantine
    replies until all messages pushed with theirs are answered. So a strategy that streams replies also waits for all of them.
    If the model is resent to a node within a round, its reply is overwritten as if it had arrived with the others.
    """

    whole_rounds = True

    def __init__(
        self,
        grid: Grid,
        attack: Collusion,
        *,
        adversary: Adversary = "restricted",
        trim: int | None = None,
        norm_order: float | None = None,
        reply: Reply = "weights",
        uncompressed: Sequence[str] = DEFAULT_UNCOMPRESSED,
        seed: int = 0,
        model_of: Callable[[Message], ArrayRecord | None] | None = None,
        estimate_of: Callable[[int], torch.Tensor | None] | None = None,
        roster: Roster | None = None,
        server: Aggregator | None = None,
        data: AttackerData | None = None,
    ) -> None:
        require(isinstance(attack, Collusion), "attack", attack, "a Collusion instance")
        has_data = isinstance(data, AttackerData) or not attack.needs_oracle
        require(has_data, "data", type(data).__name__, "an AttackerData for this attack")
        require(adversary in get_args(Adversary), "adversary", adversary, f"one of {', '.join(get_args(Adversary))}")
        require(norm_order in (None, *NORM_ORDERS), "norm_order", norm_order, "one of 1, 2, inf")
        check_reply(reply)
        super().__init__(grid)
        self._attack = attack
        self._adversary = adversary
        self._trim = trim
        self._reply: Reply = reply
        self._uncompressed = tuple(uncompressed)
        self._seed = seed
        self._server, self._data = server, data if attack.needs_oracle else None
        layers: list[Any] = [] if server is None else layers_of(cast("Any", server))
        if packed := next((layer for layer in map(server_of, layers) if isinstance(layer, CompressedStrategy)), None):
            model_of = model_of or packed.downlink_encoder.contents.model_of
            estimate_of = estimate_of or getattr(packed, "estimate_of", None)  # only a strategy with EF21 has it
        self._packed = packed
        self._norm_order = norm_order or self._trimming(1)[1]
        self._model_of = model_of or self._plain_model
        self._estimate_of = estimate_of or (lambda node: None)
        self._roster = None if roster is None else roster.resolved(self.partition_of)
        self._warned = False
        self._round: KnownRound | None = None
        self._state: Any = attack.init()
        self._open: dict[str, _Push] = {}
        self._ready: dict[str, Message] = {}

    @property
    def partition_of(self) -> dict[int, int]:
        """Partition id by node id; empty if the wrapped Grid does not provide it."""
        return getattr(self._grid, "partition_of", {})

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages; return their ids."""
        sent = list(messages)
        ids = list(self._grid.push_messages(sent))
        push = _Push(sent, set(ids))
        self._open.update(dict.fromkeys(ids, push))
        return ids

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> Iterable[Message]:
        """Return the new replies to the given message ids, or to all messages if None. The two parameters are aliases.

        Byzantine replies are withheld until all messages pushed with theirs are answered, and are then overwritten.
        """
        asked = wanted_ids(reply_to_message_ids, message_ids)
        wanted = [*self._ready, *self._open] if asked is None else asked
        for reply in self._grid.pull_messages({*wanted, *self._open}):
            answered = reply.metadata.reply_to_message_id
            push = self._open.pop(answered, None)
            if push is None:
                self._ready[answered] = reply
                continue
            push.waiting.discard(answered)
            push.replies.append(reply)
            if not _is_marked(reply):
                self._ready[answered] = reply
            if not push.waiting:
                marked = [reply for reply in push.replies if _is_marked(reply)]
                self.collude(push.messages, push.replies)
                self._ready.update({reply.metadata.reply_to_message_id: reply for reply in marked})
        return [self._ready.pop(message_id) for message_id in wanted if message_id in self._ready]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages, wait for all replies or the timeout, and overwrite the Byzantine replies."""
        sent = list(messages)
        replies = list(self._grid.send_and_receive(sent, timeout=timeout))
        self.collude(sent, replies)
        return replies

    def collude(self, messages: Sequence[Message], replies: Sequence[Message]) -> None:
        """Overwrite the replies that are marked as Byzantine with crafted updates, in place."""
        attackers = {reply.metadata.src_node_id: _take_mark(reply) for reply in replies if _is_marked(reply)}
        if not messages or not is_training(messages[0]):
            return
        known = self._known(round_of(messages[0]), frozenset(message.metadata.dst_node_id for message in messages))
        known.liars |= attackers
        complete = all(not reply.has_error() and RESEND not in reply.content for reply in replies)
        complete = complete and len(known.nodes) >= len(self.partition_of)  # a busy node is asked later
        self._round = None if complete else known
        if complete and self._data is not None and known.number == 1 and len(known.liars) in (0, len(known.nodes)):
            advice = "unless it starts later, list Accomplice(partitions=...) as the first mod"
            LOG.warning("Round 1 has no attack, which needs both Byzantine and honest replies: %s", advice)
        if complete and not attackers:
            return
        forms = self._forms(messages)
        fresh, named = set(), {message.metadata.dst_node_id: Estimate.told_by(message) for message in messages}
        for reply in replies:
            node = reply.metadata.src_node_id
            if reply.has_error() or RESEND in reply.content or node not in forms:
                continue
            try:
                sent = read_sent(reply, form := forms[node])
                known.read[node] = sent.on_estimate(self._estimate_of(node), named[node], self._norm_order), form
                fresh.add(node)
            except ValueError as error:  # the server will reject it
                label = node_label(node, labels_of({}, self.partition_of))
                LOG.warning("The adversary cannot read the reply of node %s: %s", label, error)
        if fresh & attackers.keys() and known.of(lying=False):
            self._write(known, fresh)
        if self._data is not None and not complete:  # the server uses these messages up before the others come
            known.read |= {node: (sent.copy(), form) for node, (sent, form) in known.read.items() if node in fresh}

    def _trimming(self, nodes: int) -> tuple[int | None, float]:
        """Return how many of ``nodes`` replies the server trims by norm, if that is known, and the order of the norm."""
        return (self._packed.trimmed_by_norm(nodes) if self._packed else None) or (None, 2)

    def _known(self, round_: int, nodes: frozenset[int]) -> KnownRound:
        """Return the record of the replies that the adversary has read so far in this round.

        Start an empty one if the round is new, or if one of ``nodes``, the recipients of the latest messages, already replied.
        """
        last = self._round
        if last is not None and last.number == round_ and nodes.isdisjoint(last.read):
            return last
        return KnownRound(round_, nodes, self._state)

    def _forms(self, messages: Sequence[Message]) -> dict[int, Form]:
        """Return, by node id, the model and settings needed to decode its reply; omit a node if its model is unknown."""
        made: dict[int, Form] = {}
        forms: dict[int, Form] = {}
        models = [(message.metadata.dst_node_id, self._model_of(message)) for message in messages]
        for node, record in models:
            if record is None:
                continue
            if id(record) not in made:
                model = wire.shared_tensors(record)
                layout = shared_layout(model, self._uncompressed).with_app_dtypes(wire.npy.shared_model(record).app_dtypes)
                made[id(record)] = Form(layout, model, self._reply, self._norm_order, self._adversary == "arbitrary")
            forms[node] = made[id(record)]
        return forms

    def _plain_model(self, message: Message) -> ArrayRecord | None:
        if HEADER in message.content:
            allowed = "the strategy that sends the models, such as the result of configured_strategy"
            require(self._data is None, "server", type(self._server).__name__, allowed)
            if not self._warned:
                LOG.warning("The adversary cannot read a packed model, and leaves the replies to it as they are: give model_of")
            self._warned = True
            return None
        models = [record for record in message.content.values() if isinstance(record, ArrayRecord)]
        return models[0] if len(models) == 1 else None

    def _write(self, known: KnownRound, fresh: set[int]) -> None:
        """Craft an attack from the round's replies so far (``known``), and write it into the new Byzantine replies.

        ``fresh`` holds the ids of the nodes whose replies have just arrived.
        """
        honest = [sent for sent, _ in known.of(lying=False)]
        byzantine = [sent for sent, _ in known.of(lying=True)]
        form = known.of(lying=True)[0][1]  # any form will do: norms do not depend on the model

        def rng(attacker: Sent) -> Any:  # reseeded on each call, so the payload sent is the payload measured
            partition = known.liars[attacker.message.metadata.src_node_id]
            return generator(self._seed, "collusion compress", round_=known.number, partition=partition)

        # A deterministic compressor gives every sender the same norm.
        draws = byzantine if any(compressor.randomized for compressor, _ in byzantine[0].packed) else byzantine[:1]

        def norm(x: torch.Tensor) -> float:
            return max(form.sorted_by(x, draw, draw.compress(x, rng(draw))) for draw in draws)

        def sent(rows: torch.Tensor) -> torch.Tensor:
            return torch.stack([sent.decoded(row, rng(sent)) for sent, row in zip(byzantine, rows, strict=True)])  # (b, d)

        def overwrite(replies: Mapping[int, Sent], x: torch.Tensor) -> None:
            last, payloads = None, []
            for (attacker, attacker_form), row in zip(known.of(lying=True), x.expand(len(byzantine), -1), strict=True):
                if (node := attacker.message.metadata.src_node_id) in fresh:
                    if last is None or x.ndim > 1 or not attacker.compresses_like(last):
                        last, payloads = attacker, attacker.compress(row, rng(attacker))
                    replies[node].overwrite(row, payloads, attacker_form)

        def replies_with(x: torch.Tensor) -> list[Message]:
            overwrite(copies := {node: sent.copy() for node, (sent, _) in known.read.items()}, x)
            return [sent.message for sent in copies.values()]

        nodes = [reply.message.metadata.src_node_id for reply in (*honest, *byzantine)]
        seen = Seen(
            updates_of(honest),  # (h, d)
            tuple(nodes[: len(honest)]),
            tuple(sent.norm for sent in honest),
            len(byzantine),
            norm,
            self._trimming(len({*known.nodes, *nodes}))[0] if self._trim is None else self._trim,
            generator(self._seed, f"collusion {self._attack.name}", round_=known.number),
            updates_of(byzantine),  # (b, d)
            sent,
            () if self._roster is None else tuple(map(self._roster.weight, nodes)),
            () if self._roster is None else tuple(self._roster[node].trusted for node in nodes),
            0.0 if self._roster is None else sum(map(self._roster.weight, self.get_node_ids())),
            tuple(slot.stop - slot.start for slot in form.layout.compressed),
            None if self._data is None else Rehearsal(self._server, self._data, form, replies_with, known.number, self._seed),
            sketch=byzantine[0].sketch,
        )
        try:
            x, self._state = crafted(self._attack, seen, known.state)
        except ConfigurationError:  # a faulty attack class, not a numerical problem
            raise
        except ValueError as error:  # the honest updates are sent instead
            if not self._attack.craft.__module__.startswith("flwr_robustcomp."):
                raise
            LOG.warning("Round %d: no update can be crafted: %s", known.number, error)
            return
        try:
            overwrite({node: sent for node, (sent, _) in known.read.items()}, x)
        except ValueError as error:  # the update overflows the dtype, so the honest one is sent
            LOG.warning("Round %d: the crafted update cannot be sent: %s", known.number, error)


def _is_marked(reply: Message) -> bool:
    return not reply.has_error() and MARK in reply.content


def _take_mark(reply: Message) -> int:
    """Remove the Byzantine mark from a reply, and return the partition id stored in it."""
    record = reply.content.pop(MARK)
    return int(str(record["partition"])) if isinstance(record, ConfigRecord) else 0
