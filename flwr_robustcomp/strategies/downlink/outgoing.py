"""The messages of a round on their way out, and the replies on their way in: packed, counted, and sent again where need be.

This is not a Grid wrapper, because custom loops bring their own Grid. All nodes of a run execute the same app, so the first
message to a node is already packed and bundled. A node that cannot read it gets the dense model in the same round.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp import wire
from flwr_robustcomp.downlink import Downlink, Form
from flwr_robustcomp.downlink.records import HEADER, HELD, RESEND, UNPACKED, Held, Resend, array_bytes, shares_data
from flwr_robustcomp.errors import printable, require
from flwr_robustcomp.flower import LOG, Metadata, addressed, answering, sent_again
from flwr_robustcomp.packing.spared import is_small_model
from flwr_robustcomp.protocol import bundling
from flwr_robustcomp.strategies.downlink.contents import Contents
from flwr_robustcomp.strategies.downlink.negotiated import NegotiatedContents
from flwr_robustcomp.strategies.downlink.nodes import Handler, Nodes
from flwr_robustcomp.strategies.nodes.history import RunHistory
from flwr_robustcomp.strategies.replies.common import sender
from flwr_robustcomp.strategies.report import UNAVAILABLE, RoundReport, listed
from flwr_robustcomp.strategies.streaming.stream import Given, Stream

__all__ = ["Outgoing", "Sent", "Traffic"]


@dataclass
class Sent:
    """What a node was sent in a round."""

    message: Message  # the last one that it got
    plain: RecordDict  # the content that the strategy had for it
    base: Held | None = None  # the version that the changes in the message build on, if it has any
    again: int = 0  # how many times the model was sent again
    bundled: bool = False  # whether the last message travels in bundles

    @property
    def node(self) -> int:
        """The node's id."""
        return self.message.metadata.dst_node_id

    @property
    def kind(self) -> str:
        """What the message asks for: ``train``, ``evaluate``, ..."""
        return self.message.metadata.message_type.partition(".")[0]

    @property
    def compressed(self) -> bool:
        """Whether the last message has a model that must be decoded."""
        return HEADER in self.message.content

    @property
    def packed(self) -> bool:
        """Whether only the mod can read the last message."""
        return self.compressed or self.bundled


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
    "it fails on its first packed message (%s). List the mod for these messages, and before any mod that reads their arrays"
)
_OLDER = "it cannot read the packed model, so it seems to run an older release (%s)"
_LOSES_STATE = (
    "\t> node %d keeps losing its state, so it mostly gets the whole model. Unless restarts are the cause, give it a "
    "robustcomp.state_folder that lasts"
)

_REPORTED_LOSSES = 2
"""In a row; a restart costs one."""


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

    A node that cannot read what it got is sent the model again, ``resends`` times at most and within the timeout. It never
    counts as faulty for that. One that lies about its version gets changes that it cannot use.
    """

    private = False

    def __init__(self, downlink: Downlink | None, key: str, history: RunHistory) -> None:
        require(downlink is None or isinstance(downlink, Downlink), "downlink", downlink, "a Downlink, or None")
        self.downlink = downlink
        self.key = key
        self.history = history
        self.timeout: float | None = 3600.0  # as Flower's
        self.traffic = Traffic()  # of the last messages that were packed
        self.contents = (NegotiatedContents if self.negotiates else Contents)(downlink, key)
        self.paused = False
        self._restored = False
        self._nodes = Nodes()
        self._grid: Grid | None = None
        self._sent: dict[int, Sent] = {}
        self._deadline: float | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the Grid, so that a copy sends nothing again, and the messages of a round that is over."""
        return vars(self) | {"_grid": None, "_sent": {} if self._grid is None else self._sent}

    @property
    def negotiates(self) -> bool:
        """Whether this is the default downlink."""
        return self.downlink is not None and self.downlink.negotiates

    def begin(self, timeout: float | None) -> None:
        """Begin a run: forget what an earlier one left, unless it goes on from a checkpoint."""
        self.timeout = timeout
        if not self._restored:
            self.contents.forget()
            self._nodes = Nodes()
        self._restored = False

    def pack(self, arrays: ArrayRecord, messages: Iterable[Message], grid: object) -> list[Message]:
        """Pack the model ``arrays`` in messages that are about to be sent; those that get the same share one content.

        A message with another model passes as it is. Where ``grid`` is no Grid, as under the old API, nodes keep no replica.
        """
        plain = list(messages)
        if self.paused:
            return plain
        self.traffic, self._grid = Traffic(), cast("Grid", grid) if hasattr(grid, "send_and_receive") else None
        self._deadline = None if self.timeout is None else time.monotonic() + self.timeout
        every = [Sent(message, message.content) for message in plain]
        self._sent = {sent.node: sent for sent in reversed(every)}  # of more messages to a node, only the first is packed
        if plain and self._packs(arrays):
            forms = self._pack_model(arrays)
            self.traffic.forms.update([*forms, *[Form.DENSE] * (len(every) - len(forms))])
        packed = [sent.message for sent in every]
        self.traffic.count(packed, plain)
        return packed

    def bundle(self, messages: Sequence[Message]) -> list[Message]:
        """Return messages as they travel: those of `pack` with the offer of bundles, and bundled where that should be read."""
        offered = {}
        for index, message in enumerate(messages):
            sent = self._sent.get(message.metadata.dst_node_id)
            if sent is None or sent.message.metadata is not message.metadata:
                continue
            node, handler = self._nodes.by_id[sent.node], self._handler(sent)
            reads = handler.bundles or (sent.compressed and not node.older)
            # An app without the mod would see the offer, so it joins one that is there.
            known = reads or wire.ROUND_RECORD in message.content or node.handlers["train"].bundles
            sent.bundled = reads and not handler.blind and bundling.saves_requests(message.content)
            if sent.again if handler.blind else known and bundling.saves_requests(sent.plain):
                offered[index] = message.content, sent.bundled
        contents = dict(zip(offered, bundling.offering(list(offered.values())), strict=True))
        return [addressed(contents[i], message.metadata) if i in contents else message for i, message in enumerate(messages)]

    def collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        """Return a round's replies as if every node had got the dense model; send again where a node asks for it.

        What is foreign is believed in nothing: a reply that cannot be looked at passes, for screening to reject.
        """
        if self.downlink is None and not isinstance(replies, Stream | list):
            return replies
        stream = replies if isinstance(replies, Stream) else Given(replies, self._replies_to)
        stream.relay = self._answered
        return stream

    def model_of(self, node: int) -> ArrayRecord | None:
        """Return the model that a node trains from, unless the downlink left its message alone."""
        return self.contents.model_of(self._sent[node].message) if node in self._sent and self.traffic.forms else None

    def learn(self, replies: Sequence[Message]) -> Sequence[Message]:
        """Return replies to the last round that came late; remember the versions that they name, where these are news."""
        for reply in replies:
            try:
                reply.content.pop(bundling.READS, None)
                node, said = self._nodes.by_id[reply.metadata.src_node_id], Held.read(reply.content.pop(HELD))
            except Exception:  # noqa: BLE001 (foreign: it names none, or one that cannot be read)
                continue
            node.version = max(node.version, self._known(said))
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

    def _packs(self, arrays: ArrayRecord) -> bool:
        if self.downlink is None or self._grid is None:
            return False
        if not self.negotiates:
            return isinstance(self._grid, Grid)
        small = is_small_model(stored.shape for stored in wire.npy.shared_model(arrays).stored.values())
        return not small and (isinstance(self._grid, Grid) or not self.downlink.exact)

    def _pack_model(self, arrays: ArrayRecord) -> list[Form]:
        """Put the model into its form in each message that carries it, unless its handler is blind; return these forms."""
        asked = [id_ for id_, sent in self._sent.items() if self._carries(sent, arrays) and not self._handler(sent).blind]
        step = None if self.private and self.negotiates else self.history.longest_step
        forms = self.contents.take(arrays, self._nodes, asked, step)
        shared: dict[object, RecordDict] = {}
        for id_, form in forms.items():
            sent, node = self._sent[id_], self._nodes.by_id[id_]
            sent.base = self.contents.held(node.version) if form is Form.REPLICA else None
            if (which := (id(sent.plain), form, sent.base, node.older)) not in shared:
                shared[which] = self.contents.of(sent.plain, form, node)
            if form is Form.QUANTISED or isinstance(self._grid, Grid):
                sent.message = addressed(shared[which], sent.message.metadata)
        self._log_missed(forms)
        return [*forms.values()]

    def _carries(self, sent: Sent, arrays: ArrayRecord) -> bool:
        record = sent.plain.get(self.key)
        return isinstance(record, ArrayRecord) and HEADER not in sent.plain and shares_data(record, arrays)

    def _handler(self, sent: Sent) -> Handler:
        return self._nodes.by_id[sent.node].handlers[sent.kind]

    def _log_missed(self, forms: Mapping[int, Form]) -> None:
        """Name the nodes that missed more than the last change, the most first; one that stays at its version only once."""
        version, missed = 0 if self.contents.ring is None else self.contents.ring.replica.version, []
        for id_ in sorted(forms, key=lambda id_: (self._nodes.by_id[id_].version, id_)):
            if 0 < (node := self._nodes.by_id[id_]).version < version - 1 and node.logged != node.version:
                node.logged = node.version
                missed.append(f"node {id_} missed {version - node.version} ({forms[id_]})")
        if missed:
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
        try:
            return self._read_error(reply, sent) if reply.has_error() else self._read_content(reply.content, sent)
        except Exception:  # noqa: BLE001 (as above)
            LOG.debug("a reply of node %d says nothing of the model that can be read", sent.node)
            return None

    def _read_error(self, reply: Message, sent: Sent) -> str | None:
        code, reason = reply.error.code, str(reply.error.reason)
        if UNPACKED in reason:
            reply.error = Error(code, reason.replace(UNPACKED, ""))
        elif code not in UNAVAILABLE and self._handler(sent).erred(reason[-200:], packed=sent.packed, again=sent.again > 0):
            return _PERHAPS_BLIND % printable(reason, 200)
        return None

    def _read_content(self, content: RecordDict, sent: Sent) -> str | None:
        node, reads_bundles = self._nodes.by_id[sent.node], content.pop(bundling.READS, None) is not None
        self._handler(sent).answered(packed=sent.packed, bundles=reads_bundles)
        if self.downlink is None:
            return None
        if self.negotiates and sent.base is not None:
            node.built_on_replica(could=RESEND not in content)
            if node.losses == _REPORTED_LOSSES:
                LOG.warning(_LOSES_STATE, sent.node)
        if RESEND in content:
            asks = Resend.read(content[RESEND])
            node.version, why = self._known(asks), printable(asks.why, 200)
            if (sent.bundled and not reads_bundles) or (self.negotiates and sent.compressed and sent.base is None):
                node.older = True
                return _OLDER % why
            return why
        if HELD in content:
            node.version = self._known(said := Held.read(content.pop(HELD)))
            if self.contents.ring is not None and not self.contents.ring.made(said):
                LOG.warning("\t> node %d says that it holds %s, which was never sent: it gets the whole model", sent.node, said)
        return None

    def _known(self, said: Held) -> int:
        return 0 if self.contents.ring is None else self.contents.ring.known(said)

    # -- what is sent again -----------------------------------------------------------------------------------------------

    def _now(self, asking: Iterable[tuple[Sent, str]]) -> list[Sent]:
        """Return the messages that are sent again now, and say so; the others wait until their nodes are next asked."""
        in_time = self._deadline is None or time.monotonic() < self._deadline
        most = (1 if self.downlink is None else self.downlink.resends) if in_time else 0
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
        firsts = [sent.message.metadata for sent in again]
        for sent in again:
            sent.message, sent.again, sent.bundled = sent_again(sent.message, self._second(sent)), sent.again + 1, False
        self.traffic.count(messages := [sent.message for sent in again], ())
        try:
            stream.push(messages)
        except Exception as error:  # noqa: BLE001 (a Grid's own: the nodes that answered the first time are not lost for it)
            LOG.warning("\t> the model was not sent again to the end: %s", printable(str(error), 200))
        for sent, first in zip(again, firsts, strict=True):
            sent.message = addressed(sent.message.content, first)
        return {message.metadata.message_id: first for message, first in zip(messages, firsts, strict=True)}

    def _replies_to(self, messages: Sequence[Message]) -> Iterable[Message]:
        left = None if self._deadline is None else max(self._deadline - time.monotonic(), 0.0)
        return [] if self._grid is None else self._grid.send_and_receive(messages, timeout=left)

    def _second(self, sent: Sent) -> RecordDict:
        """Return the content that a node gets that could not read the first one."""
        node, failed, sent.base = self._nodes.by_id[sent.node], sent.base, None
        if self._handler(sent).blind or not sent.compressed:
            return sent.plain
        form, held = self.contents.second_form(node), self.contents.held(node.version)
        if form is Form.REPLICA and held == failed:
            form = Form.DENSE
        sent.base = held if form is Form.REPLICA else None
        return self.contents.of(sent.plain, form, node)

    # -- checkpoints ------------------------------------------------------------------------------------------------------

    def state(self) -> RecordDict:
        """Return the records that a checkpoint keeps; none without a downlink."""
        if self.downlink is None:
            return RecordDict()
        ring = RecordDict() if self.contents.ring is None else self.contents.ring.state()
        return RecordDict({**ring, **self._nodes.state()})

    def restore(self, state: RecordDict) -> None:
        """Go on from what `state` returned; `ConfigurationError` for what it cannot have left behind."""
        if self.downlink is None:
            return
        nodes = Nodes.restored(state)
        if self.contents.ring is not None:
            self.contents.ring.restore(state)
        self._nodes, self._restored = nodes, True
