"""A Grid wrapper that reads a round's honest replies and then overwrites the Byzantine ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, cast, get_args

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid

from flwr_robustcomp import wire
from flwr_robustcomp.clients.node import is_training, round_of
from flwr_robustcomp.clients.update import Reply, check_reply
from flwr_robustcomp.compressors.ops.norms import NORM_ORDERS
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED, shared_layout
from flwr_robustcomp.defence.log import node_label
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.simulations.attacks.accomplice import MARK
from flwr_robustcomp.simulations.attacks.base import AttackerData, Collusion, Seen, crafted
from flwr_robustcomp.simulations.attacks.rehearsal import Rehearsal
from flwr_robustcomp.simulations.attacks.sent import Form, Sent, read_sent, updates_of
from flwr_robustcomp.simulations.attacks.server_copy import Aggregator
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import layers_of
from flwr_robustcomp.strategies.protected import server_of
from flwr_robustcomp.strategies.report import labels_of
from flwr_robustcomp.wire.downlink.records import HEADER, RESEND
from flwr_robustcomp.wire.flower import LOG, wanted_ids
from flwr_robustcomp.wire.flower.grids import PassingGrid
from flwr_robustcomp.wire.protocol.ef21_estimate import Estimate

__all__ = ["Adversary", "ColludingGrid", "KnownRound"]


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
