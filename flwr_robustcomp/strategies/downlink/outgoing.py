"""The messages of a round on their way out, and the replies on their way in: packed, counted, and sent again where need be.

This is not a Grid wrapper, because custom loops bring their own Grid. Unless the downlink negotiates, the first message to a
node is already packed, and an app that cannot unpack gets a dense model in the same round. Arrays are packed separately, so
that a node without state needs no description of the model.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp.downlink import Downlink, Form, cheapest
from flwr_robustcomp.downlink.records import HELD, NOTHING, RESEND, Held, Resend, array_bytes
from flwr_robustcomp.errors import printable, require
from flwr_robustcomp.flower import LOG, Metadata, addressed, answering, sent_again
from flwr_robustcomp.packing.spared import is_small_model
from flwr_robustcomp.strategies.downlink.contents import Contents, Sent, carries
from flwr_robustcomp.strategies.downlink.negotiated import NegotiatedRing
from flwr_robustcomp.strategies.downlink.nodes import Debts, Nodes
from flwr_robustcomp.strategies.nodes.history import RunHistory
from flwr_robustcomp.strategies.replies.common import sender
from flwr_robustcomp.strategies.report import UNAVAILABLE, RoundReport, listed
from flwr_robustcomp.strategies.streaming.stream import Given, Stream

__all__ = ["Outgoing", "Traffic"]


@dataclass
class Traffic:
    """The account of the messages of one kind in one round."""

    sent: int = 0  # bytes of Array data, with the messages that were sent again
    dense: int = 0  # what the first messages would have had with the dense model
    forms: Counter[Form] = field(default_factory=Counter)  # how many nodes were sent which form first
    again: dict[int, str] = field(default_factory=dict)  # the nodes that were sent the model again, and why

    def count(self, sent: Sequence[Message], dense: Sequence[Message]) -> None:
        """Count messages that are sent, and those that would have been with the dense model."""
        contents = {id(message.content): message.content for message in (*sent, *dense)}
        sizes = {identity: array_bytes(content) for identity, content in contents.items()}
        self.sent += sum(sizes[id(message.content)] for message in sent)
        self.dense += sum(sizes[id(message.content)] for message in dense)

    def account(self, report: RoundReport, **fields: Any) -> RoundReport:
        """Return the report of a training round with what it sent, and other fields."""
        forms = {str(form): count for form, count in sorted(self.forms.items())}
        return replace(report, bytes_sent=self.sent, bytes_dense=self.dense, forms=forms, resent=dict(self.again), **fields)

    def evaluation_metrics(self) -> MetricRecord:
        """Return what a round of evaluation sent, as metrics."""
        return MetricRecord({"robustcomp.evaluation-bytes-sent": self.sent})


_PERHAPS_BLIND = (
    "it fails on its first packed model. List the mod for these messages, and before any mod that reads their arrays"
)


class Outgoing:
    """Packs the messages that a strategy sends, and reads what their replies say of it.

    A strategy hands every message that it sends through `pack`, and every reply that it gets through `collect`. Nothing else
    in it knows that there is a downlink. Without a `Downlink` messages pass as they are, and are counted. ``key``
    names the model's ArrayRecord in the messages, and ``history`` knows the lengths of the model's last steps.

    Attributes
    ----------
    timeout : float or None
        Seconds that a round may take, as Flower's ``start`` was told: what is sent again has what is left of it.
    paused : bool
        Whether `pack` leaves messages as they are, because a subclass of the strategy may still change them.
    private : bool
        Whether the nodes clip for differential privacy. A wrapper may then add noise to the model, and the length of the step
        before the noise must not show in the choice of a form.

    Notes
    -----
    *Which form a node gets* is `cheapest` of what it can read: the changes since the version that it last said it holds, the
    quantised model, the dense one. At first contact a node holds version 0, and the server does not know whether the node's
    app has a mod that unpacks. Where such a node answers with an error, it gets the dense model in the same round, and from
    then on; a line of the log says so. Where it fails with that, too, its fault was another, and the next model is packed.

    *A node that cannot read* what it got says what it holds. It is sent the model again in the same round, ``resends`` times
    at most, within the timeout: first what leads on from the version that it names, else a dense replica. It counts as a node
    that has not replied until it does, and never as a faulty one.

    *A node that lies* about its version gets changes that it cannot use, and nothing else changes: the server keeps a few
    integers a node, and sends it at most ``1 + resends`` models in a round.
    """

    private = False

    def __init__(self, downlink: Downlink | None, key: str, history: RunHistory) -> None:
        require(downlink is None or isinstance(downlink, Downlink), "downlink", downlink, "a Downlink, or None")
        self.downlink = downlink
        self.key = key
        self.history = history
        self.timeout: float | None = 3600.0  # as Flower's
        self.traffic = Traffic()  # of the last messages that were packed
        self.contents = Contents(downlink, key)
        self.paused = False
        self._restored = False
        self._nodes, self._debts = Nodes(RecordDict()), Debts(RecordDict())
        self._grid: Grid | None = None
        self._sent: dict[int, Sent] = {}
        self._behind: dict[int, int] = {}  # the version with which the log last named a node
        self._deadline: float | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the Grid, so that a copy sends nothing again, and the messages of a round that is over."""
        return vars(self) | {"_grid": None, "_sent": {} if self._grid is None else self._sent}

    @property
    def negotiates(self) -> bool:
        """Whether nodes get the dense model until they have shown that they keep it."""
        return self.downlink is not None and self.downlink.negotiates

    def begin(self, timeout: float | None) -> None:
        """Begin a run: forget what an earlier one left, unless it goes on from a checkpoint."""
        self.timeout = timeout
        if not self._restored:
            self.contents.forget()
            self._nodes, self._debts = Nodes(RecordDict()), Debts(RecordDict())
        self._restored = False

    def pack(self, arrays: ArrayRecord, messages: Iterable[Message], grid: object) -> list[Message]:
        """Pack the model ``arrays`` in messages that are about to be sent; those that get the same share one content.

        A message with another model passes as it is. So do all where ``grid`` is no Grid, as under the old API.
        """
        plain = list(messages)
        if self.paused:
            return plain
        self.traffic, self._sent = Traffic(), {}
        self._deadline = None if self.timeout is None else time.monotonic() + self.timeout
        small = self.negotiates and is_small_model(array.shape for array in arrays.values())
        if self.downlink is None or small or not plain or not isinstance(grid, Grid):
            self.traffic.count(plain, plain)
            return plain
        self._grid = grid
        if isinstance(self.contents.ring, NegotiatedRing):
            self.contents.ring.in_use = set(self._nodes.versions.values())
        step = None if self.private and self.negotiates else self.history.longest_step
        moved = self.negotiates or self._nodes.moves(arrays)  # a negotiated ring tells that itself
        if self.contents.take(arrays, moved=moved, step=step):
            self._nodes.versions.clear()  # they are of another replica
        packed: list[Message] = []
        forms: dict[int, Form] = {}
        contents: dict[tuple[int, Form, Held | None], RecordDict] = {}  # nodes that get the same share it
        for message in plain:
            node, content = message.metadata.dst_node_id, message.content
            held, sent = self._held(node), Sent(message, content, None)
            once = node not in self._sent  # of more messages to a node, only the first is packed
            reads = once and carries(content, self.key, arrays) and not self._nodes.is_blind(sent)
            form = self._form(sent, held) if reads else Form.DENSE
            forms.setdefault(node, form)
            sent.base = held if form is Form.REPLICA else None
            which = (id(content), form, sent.base)
            if reads and which not in contents:
                contents[which] = self.contents.of(content, form, sent.base)
            sent.message = addressed(contents[which], message.metadata) if reads else message
            self._sent.setdefault(node, sent)
            packed.append(sent.message)
            self.traffic.forms[form] += 1
        self.traffic.count(packed, plain)
        self._log_missed(forms)
        return packed

    def collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        """Return a round's replies as if every node had got the dense model; send again where a node asks for it.

        What is foreign is believed in nothing: a reply that cannot be looked at passes, for screening to reject.
        """
        if self.downlink is None:
            return replies
        stream = replies if isinstance(replies, Stream) else Given(replies, self._replies_to)
        stream.relay = self._answered
        return stream

    def model_of(self, node: int) -> ArrayRecord | None:
        """Return the model that a node trains from, unless the downlink left its message alone."""
        return self.contents.model_of(self._sent[node].message) if node in self._sent else None

    def learn(self, replies: Sequence[Message]) -> Sequence[Message]:
        """Return replies to the last round that came late; remember the versions that they name, where these are news."""
        for reply in replies if self.downlink is not None else ():
            try:
                node, said = reply.metadata.src_node_id, self._known(Held.read(reply.content.pop(HELD)))
            except Exception:  # noqa: BLE001 (foreign: it names none, or one that cannot be read)
                continue
            if said > self._nodes.versions.get(node, 0):
                self._nodes.says(node, "train", said)
        return replies

    def _answered(self, stream: Stream) -> Iterator[list[Message]]:
        """Yield the replies of those that could read the model, and send it again to the others, burst by burst."""
        asked = {sent.message.metadata.message_id: node for node, sent in self._sent.items()}
        first: dict[str, Metadata] = {}
        try:
            for burst in stream.bursts():
                answered: list[Message] = []
                asking: dict[int, tuple[Sent, str]] = {}  # a node that asks twice at once asks once
                for reply in burst:
                    sent = self._request(reply, asked, first)
                    if sent is None or (why := self._unread(reply, sent)) is None:
                        answered.append(reply)
                    else:
                        asking[sent.node] = sent, why
                if again := self._now(asking.values()):
                    first |= self._send_again(stream, again)
                yield answered
        finally:
            self._grid = None
            self.contents.lose_snapshot()

    # -- what a node gets -------------------------------------------------------------------------------------------------

    def _form(self, sent: Sent, held: Held) -> Form:
        if not self.negotiates:
            return self._debts.form(sent.node, held, self.contents)
        return cheapest(self.contents.sizes(held)) if self._nodes.takes_changes(sent) else Form.DENSE

    def _held(self, node: int) -> Held:
        """Return the version that a node holds, as far as that is known and of use."""
        ring = self.contents.ring
        return NOTHING if ring is None else ring.at(self._nodes.versions.get(node, 0))

    def _log_missed(self, forms: Mapping[int, Form]) -> None:
        """Name the nodes that missed more than the last change, the most first; one that stays at its version only once."""
        version = 0 if self.contents.ring is None else self.contents.ring.replica.version
        held = {node: known for node in forms if 0 < (known := self._nodes.versions.get(node, 0)) < version - 1}
        behind = sorted((known, node) for node, known in held.items() if self._behind.get(node) != known)
        self._behind |= held
        if behind:
            missed = [f"node {node} missed {version - known} ({forms[node]})" for known, node in behind]
            LOG.info("\t> changes of the model to catch up with: %s", listed(missed))

    # -- what a node says -------------------------------------------------------------------------------------------------

    def _request(self, reply: Message, asked: Mapping[str, int], first: Mapping[str, Metadata]) -> Sent | None:
        """Return what a reply is to, and let it be one to the first message; None where nothing of it was packed here."""
        try:
            return self._sent.get(sender(answering(reply, first), asked))
        except Exception:  # noqa: BLE001 (foreign: screening says what is wrong with it)
            return None

    def _unread(self, reply: Message, sent: Sent) -> str | None:
        """Return why a node could not read what it got, in words; None where it could. Take what it says out of the reply."""
        node, kind = sent.node, sent.kind
        try:
            if reply.has_error():  # a node that is gone says nothing of its app
                return _PERHAPS_BLIND if reply.error.code not in UNAVAILABLE and self._nodes.erred(sent) else None
            content = reply.content
            if self.negotiates and sent.packed:
                self._nodes.built_on_replica(node, could=RESEND not in content)
            if RESEND in content:
                asks = Resend.read(content[RESEND])
                self._nodes.says(node, kind, self._known(asks))
                return printable(asks.why, 200)
            if HELD in content:
                said = Held.read(content.pop(HELD))
                self._nodes.says(node, kind, self._known(said), dense=self.negotiates and not sent.packed)
                if (ring := self.contents.ring) is not None and not ring.made(said):
                    LOG.warning("\t> node %d says that it holds %s, which was never sent: it gets the whole model", node, said)
        except Exception:  # noqa: BLE001 (as above)
            LOG.debug("a reply of node %d says nothing of the model that can be read", node)
        return None

    def _known(self, said: Held) -> int:
        return 0 if self.contents.ring is None else self.contents.ring.known(said)

    # -- what is sent again -----------------------------------------------------------------------------------------------

    def _now(self, asking: Iterable[tuple[Sent, str]]) -> list[Sent]:
        """Return the messages that are sent again now, and say so; the others wait until their nodes are next asked."""
        in_time = self._deadline is None or time.monotonic() < self._deadline
        most = self.downlink.resends if self.downlink is not None and in_time else 0
        now: list[Sent] = []
        for sent, why in asking:
            if at_once := sent.packed and sent.again < most:
                self.traffic.again[sent.node] = why
                now.append(sent)
            when = "" if at_once else "when it is next asked "
            LOG.warning("\t> node %d gets the model again %s(%s): %s", sent.node, when, sent.kind, why)
        return now

    def _send_again(self, stream: Stream, again: Sequence[Sent]) -> dict[str, Metadata]:
        """Send to nodes what they can read; return the first message's metadata, to which a reply must be, by the new ids."""
        messages = [sent_again(sent.message, self._second(sent)) for sent in again]
        self.traffic.count(messages, ())
        try:
            stream.push(messages)
        except Exception as error:  # noqa: BLE001 (a Grid's own: the nodes that answered the first time are not lost for it)
            LOG.warning("\t> the model was not sent again to the end: %s", printable(str(error), 200))
        for sent, message in zip(again, messages, strict=True):
            sent.message = addressed(message.content, sent.message.metadata)
            sent.again += 1
        return {message.metadata.message_id: sent.message.metadata for sent, message in zip(again, messages, strict=True)}

    def _replies_to(self, messages: Sequence[Message]) -> Iterable[Message]:
        left = None if self._deadline is None else max(self._deadline - time.monotonic(), 0.0)
        return [] if self._grid is None else self._grid.send_and_receive(messages, timeout=left)

    def _second(self, sent: Sent) -> RecordDict:
        """Return the content that a node gets that could not read the first one."""
        if self._nodes.is_blind(sent):
            return sent.plain
        base = self._held(sent.node)
        sizes = self.contents.sizes(base)
        if base == sent.base or cheapest({**sizes, Form.QUANTISED: None}) is Form.DENSE:
            return self.contents.of(sent.plain, Form.DENSE, None)
        sent.base = base
        return self.contents.of(sent.plain, Form.REPLICA, base)

    # -- checkpoints ------------------------------------------------------------------------------------------------------

    def state(self) -> RecordDict:
        """Return the records that a checkpoint keeps; none without a downlink."""
        if self.downlink is None:
            return RecordDict()
        ring = RecordDict() if self.contents.ring is None else self.contents.ring.state()
        return RecordDict({**ring, **self._nodes.state(), **self._debts.state()})

    def restore(self, state: RecordDict) -> None:
        """Go on from what `state` returned; `ConfigurationError` for what it cannot have left behind."""
        if self.downlink is None:
            return
        nodes, debts = Nodes(state), Debts(state)
        if self.contents.ring is not None:
            self.contents.ring.restore(state)
        self._nodes, self._debts, self._restored = nodes, debts, True
