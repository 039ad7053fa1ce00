"""Compression of the server's outgoing messages, with traffic accounting and resends.

The strategy does this itself, since a custom training loop would bypass a Grid wrapper. Even a node's first message is
compressed, because all nodes run the same app. A node that cannot decode it gets the dense model in the same round.
"""

from __future__ import annotations

import copy
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, cast

from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import NodeError, WorkerError, printable, require
from flwr_robustcomp.strategies.bits.savings import Bytes, of_records
from flwr_robustcomp.strategies.downlink.delta_buffer import DeltaBuffer
from flwr_robustcomp.strategies.downlink.forms import Handler, ModelForms, Nodes
from flwr_robustcomp.strategies.replies.checks import sender
from flwr_robustcomp.strategies.report import UNAVAILABLE, RoundReport
from flwr_robustcomp.strategies.streaming.downloads import kind_of
from flwr_robustcomp.strategies.streaming.stream import IterableStream, Stream
from flwr_robustcomp.wire import bundle
from flwr_robustcomp.wire.downlink import Downlink, Form
from flwr_robustcomp.wire.downlink.config import MOST_BITS
from flwr_robustcomp.wire.downlink.records import (
    HEADER,
    HELD,
    RESEND,
    UNPACKED,
    Acknowledgement,
    Header,
    Held,
    Resend,
    array_bytes,
    references_in,
    shares_data,
)
from flwr_robustcomp.wire.flower import LOG, Metadata, addressed, answering, sent_again
from flwr_robustcomp.wire.flower.containers import records_in


@dataclass
class Sent:
    """The message sent to one node in the current round, and its resend state."""

    message: Message  # the latest, after any resend
    plain: RecordDict  # the strategy's content, before packing
    base: Held | None = None  # the version that the changes in the message build on, if it has any
    again: int = 0  # how many times the model was sent again
    bundled: bool = False  # whether the last message travels in bundles
    references: frozenset[str] = frozenset()  # the digests of the initial arrays that the last message only refers to
    lacked: bool = False  # whether the node has asked for some of these, which gives it one more resend

    @property
    def node(self) -> int:
        """The node's id."""
        return self.message.metadata.dst_node_id

    @property
    def kind(self) -> str:
        """The message type without its action, such as ``train`` or ``evaluate``."""
        return kind_of(self.message.metadata)

    @property
    def compressed(self) -> bool:
        """Whether the latest message to this node holds the model in a downlink encoding, which the node must decode."""
        return HEADER in self.message.content

    @property
    def header(self) -> Header:
        """How the model in the latest message is encoded."""
        return Header.read(self.message.content[HEADER]) if self.compressed else Header(form=Form.DENSE, key="")

    def without_arrays(self) -> Sent:
        """Return a copy that suffices to read the reply, and keeps no model alive."""
        content = RecordDict({HEADER: self.message.content[HEADER]} if self.compressed else {})
        return replace(self, message=addressed(content, copy.copy(self.message.metadata)), plain=RecordDict())

    @property
    def packed(self) -> bool:
        """Whether the node's last message needs this package's client mod: its arrays are compressed, or joined into one."""
        return self.compressed or self.bundled


@dataclass
class Traffic:
    """Downlink traffic statistics of one training or evaluation round."""

    sent_to: Counter[int] = field(default_factory=Counter)  # bytes of Array data by node, including resends
    dense: int = 0  # bytes that the dense model would have taken, without resends
    forms: Counter[Form] = field(default_factory=Counter)  # how many nodes were sent which form first
    again: dict[int, str] = field(default_factory=dict)  # the nodes that were sent the model again, and why
    unpacked: Bytes = field(default_factory=Bytes)  # the records other than a compressed model
    unpacked_arrays: int = 0  # the bytes of Array data among them

    @property
    def sent(self) -> int:
        """The bytes of Array data for all nodes."""
        return self.sent_to.total()

    def count_unpacked(self, sent: Iterable[Sent]) -> None:
        """Measure the records that travel as they are."""
        contents: dict[int, RecordDict] = {}
        unpacked = []
        for each in sent:
            content = each.message.content
            if id(content) not in contents:
                packed = each.header.key if each.compressed else None
                contents[id(content)] = RecordDict({name: record for name, record in content.items() if name != packed})
            unpacked.append(contents[id(content)])
        sizes = {id(content): array_bytes(content) for content in contents.values()}
        self.unpacked = of_records(unpacked)
        self.unpacked_arrays = sum(sizes[id(content)] for content in unpacked)

    def count(self, sent: Sequence[Message], dense: Sequence[Message]) -> None:
        """Add the bytes of the ``sent`` messages, and of their uncompressed equivalents ``dense``."""
        contents = {id(message.content): message.content for message in (*sent, *dense)}
        sizes = {identity: array_bytes(content) for identity, content in contents.items()}
        for message in sent:
            self.sent_to[message.metadata.dst_node_id] += sizes[id(message.content)]
        self.dense += sum(sizes[id(message.content)] for message in dense)

    def account(self, report: RoundReport, sent_ahead: Counter[int]) -> RoundReport:
        """Return a copy of ``report`` with this traffic, and with the bytes that the nodes got for the evaluation before."""
        forms = {str(form): count for form, count in sorted(self.forms.items())}
        return replace(
            report,
            bytes_sent=self.sent,
            bytes_sent_ahead=sent_ahead.total(),
            bytes_to=dict(self.sent_to + sent_ahead),
            bytes_dense=self.dense,
            forms=forms,
            resent=dict(self.again),
        )

    def evaluation_metrics(self) -> MetricRecord:
        """Return the bytes sent in an evaluation round as a metric."""
        return MetricRecord({"robustcomp.evaluation-bytes-sent": self.sent})


_PERHAPS_BLIND = (
    "it fails on its first packed message (%s). List the mod for these messages, and before any mod that reads their arrays"
)
_LOSES_STATE = (
    "\t> node %s keeps losing its state, so it mostly gets the whole model. Unless restarts are the cause, give it a "
    "robustcomp.state_folder that lasts"
)

_LONG_STEP = math.sqrt(2)
"""From this step gain on, a step is nearer to twice the aggregate than to the aggregate itself."""

_REPORTED_LOSSES = 2
"""The log warns once a node has lost its stored copy of the model this many times in a row; a restart causes just one loss."""


class DownlinkState(NamedTuple):
    """The downlink's part of a checkpoint."""

    nodes: Nodes
    buffer: DeltaBuffer


class DownlinkEncoder:
    """Compresses the model in a strategy's messages, and tracks from the replies which model version each node holds.

    The strategy passes all messages through `pack` and all replies through `collect`. Without a `Downlink`, messages are only
    counted. ``key`` names the model's ArrayRecord, and ``label`` names a node in the log.

    A node that cannot decode the model gets up to ``resends`` resends within the timeout, and does not count as faulty. A node
    that misreports its version just gets model diffs that it cannot use.

    Attributes
    ----------
    timeout : float or None
        The round's timeout in seconds, from Flower's ``start``. Resends get the remaining time.
    paused : bool
        Whether `pack` leaves messages unchanged, because a subclass of the strategy may still edit them.
    """

    def __init__(self, downlink: Downlink | None, key: str, label: Callable[[int], str] = str) -> None:
        require(downlink is None or isinstance(downlink, Downlink), "downlink", downlink, "a Downlink, or None")
        self.downlink = downlink
        self.key = key
        self.label = label
        self.timeout: float | None = 3600.0  # as Flower's
        self.traffic = Traffic()  # of the last messages that were packed
        self.contents = ModelForms(downlink or Downlink(), key)
        self.paused = False
        self._restored = False
        self._nodes = Nodes()
        self._grid: Grid | None = None
        self._sent: dict[int, Sent] = {}
        self._deadline: float | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Omit the Grid, so that a copy cannot resend, and the messages of a finished round."""
        return vars(self) | {"_grid": None, "_sent": {} if self._grid is None else self._sent}

    def begin(self, timeout: float | None) -> None:
        """Start a run: clear the shared model copy and the node states, unless they were restored from a checkpoint."""
        self.timeout = timeout
        if not self._restored:
            self.contents.forget()
            self._nodes = Nodes()
        self._restored = False

    def pack(
        self,
        arrays: ArrayRecord,
        messages: Iterable[Message],
        grid: object,
        *,
        longest_step: float | None = None,
        step_gain: float = 1.0,
        hides_step: bool = False,
        folded: Mapping[str, Arraywise] | None = None,
    ) -> list[Message]:
        """Compress the model ``arrays`` in outgoing messages. Messages with the same encoding share one content.

        Messages with another model are unchanged. If ``grid`` is not a Grid, as under the old API, nodes cache no model.

        ``longest_step`` is the largest norm of the model's recent steps, if known, and scales the error that a diff may leave.
        ``step_gain`` is the last step's norm over that of the aggregate, which an optimiser may have lengthened.
        With ``hides_step``, the choice of encoding does not leak the step's norm, which lacks the noise of a privacy wrapper.
        Below one bit, ``folded`` has the compressors for the subspace of the model's last step, by array name.
        """
        plain = list(messages)
        if self.paused:
            return plain
        self.traffic, self._grid = Traffic(), cast("Grid", grid) if hasattr(grid, "send_and_receive") else None
        self._deadline = None if self.timeout is None else time.monotonic() + self.timeout
        every = [Sent(message, message.content) for message in plain]
        self._sent = {sent.node: sent for sent in reversed(every)}  # of several messages to a node, only the first is packed
        if plain and self._packs(arrays):
            step = None if hides_step else longest_step
            forms = self._pack_model(arrays, step, self._first_choice(arrays, folded or {}, step_gain))
            with_arrays = sum(bool(records_in(sent.plain, ArrayRecord)) for sent in every)
            self.traffic.forms.update([*forms, *[Form.DENSE] * (with_arrays - len(forms))])
        packed = [sent.message for sent in every]
        self.traffic.count(packed, plain)
        self.traffic.count_unpacked(every)
        return packed

    def bundle(self, messages: Sequence[Message]) -> list[Message]:
        """Join each message's arrays into a single Array, if its node can split that and it saves network requests.

        ``messages`` come from `pack`. The returned messages also tell the nodes that they may join the arrays of their replies.
        """
        offered = {}
        for index, message in enumerate(messages):
            sent = self._sent.get(message.metadata.dst_node_id)
            if sent is None or sent.message.metadata is not message.metadata:
                continue
            node, handler = self._nodes.by_id[sent.node], self._handler(sent)
            reads = handler.bundles or sent.compressed
            # An app without the mod would see the offer, so it is only added to an existing one.
            known = reads or wire.ROUND_RECORD in message.content or node.handlers["train"].bundles
            sent.bundled = reads and not handler.blind and bundle.saves_requests(message.content)
            if sent.again if handler.blind else known and bundle.saves_requests(sent.plain):
                offered[index] = message.content, sent.bundled
        contents = dict(zip(offered, bundle.offering(list(offered.values())), strict=True))
        return [addressed(contents[i], message.metadata) if i in contents else message for i, message in enumerate(messages)]

    def collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        """Return the replies without their downlink records, and resend the model to nodes that could not decode it.

        Malformed replies pass through, for screening to reject.
        """
        if self.downlink is None and not isinstance(replies, Stream | list):
            return replies
        stream = replies if isinstance(replies, Stream) else IterableStream(replies, self._replies_to)
        stream.relay = self.answered
        return stream

    def note_step(self, before: Mapping[str, Tensor], after: ArrayRecord) -> None:
        """Learn from a round's step of the model which arrays must travel exactly."""
        if self.downlink is not None:
            self.contents.buffer.note_step(before, after)

    def model_of(self, node: int) -> ArrayRecord | None:
        """Return the decoded model that a node trains from; None if the downlink did not process this round's messages."""
        return self.contents.model_of(self._sent[node].message) if node in self._sent and self.traffic.forms else None

    def take_back(self, messages: Sequence[Message]) -> None:
        """Deduct messages that were packed but never sent from the traffic."""
        for message in messages:
            if (sent := self._sent.get(message.metadata.dst_node_id)) is not None:
                self.traffic.sent_to[sent.node] -= array_bytes(message.content)
                self.traffic.dense -= array_bytes(sent.plain)
                self.traffic.forms -= Counter([sent.header.form])

    def leave_behind(self, nodes: Iterable[int], *, will_arrive: bool) -> dict[int, Sent]:
        """Return the requests that ``nodes`` have not answered, for `read_late`.

        A busy node's next message is packed before its reply says what it holds. With ``will_arrive``, that is taken to be the
        model of this request, unless the node has since reported the loss of the version that it builds on.
        """
        behind = {node: self._sent[node].without_arrays() for node in nodes if node in self._sent}
        for sent in behind.values() if will_arrive else ():
            if (node := self._nodes.by_id[sent.node]).version >= (0 if sent.base is None else sent.base.version):
                node.version = max(node.version, self.contents.buffer.known(sent.header.target))
        return behind

    def read_late(self, reply: Message, sent: Sent, held: Iterable[Message]) -> bool:
        """Read a reply to an earlier round like a timely one; return whether its node could decode the model.

        If it could not, it would also fail on its message among those ``held`` for busy nodes. That is repacked in place.
        """
        if (why := self._unread(reply, sent)) is None:
            return True
        label = self.label(sent.node)
        LOG.warning("\t> node %s gets the model again with its next message (%s): %s", label, sent.kind, why)
        if (next_ := self._sent.get(sent.node)) is not None and next_.compressed and any(next_.message is m for m in held):
            self.take_back([next_.message])
            next_.message.content, next_.again = self._second(next_), 1
            self.traffic.sent_to[sent.node] += array_bytes(next_.message.content)
            self.traffic.dense += array_bytes(next_.plain)
            self.traffic.forms[next_.header.form] += 1
            self.traffic.again[sent.node] = why
        return False

    def answered(self, stream: Stream) -> Iterator[list[Message]]:
        """Yield batches of replies from the nodes that decoded the model. Resend the model to those that could not."""
        asked = {sent.message.metadata.message_id: node for node, sent in self._sent.items()}
        resent: list[tuple[Metadata, Metadata]] = []
        try:
            for burst in stream.bursts():
                first = {second.message_id: original for second, original in resent}  # an outage gives a message a new id
                answered: list[Message] = []
                asking: dict[int, tuple[Sent, str]] = {}  # a node that asks twice at once asks once
                for reply in burst:
                    sent = self._request(reply, asked, first)
                    if sent is None or (why := self._unread(reply, sent)) is None:
                        answered.append(reply)
                    else:
                        asking[sent.node] = sent, why
                if again := self._now(asking.values()):
                    resent += self._send_again(stream, again)
                yield answered
        finally:
            self._grid = None
            self.contents.lose_snapshot()

    # -- packing ----------------------------------------------------------------------------------------------------------

    def _packs(self, arrays: ArrayRecord) -> bool:
        if self.downlink is None or self._grid is None:
            return False
        if self.downlink.initial_arrays:
            require(isinstance(self._grid, Grid), "downlink.initial_arrays", True, "false with Flower's old API")
        small = is_small_model(stored.shape for stored in wire.npy.shared_model(arrays).stored.values())
        return not small and (isinstance(self._grid, Grid) or not self.downlink.exact)

    def _first_choice(self, arrays: ArrayRecord, folded: Mapping[str, Arraywise], step_gain: float) -> Mapping[str, Arraywise]:
        """Return the compressors that a change tries first, by array name. Arrays without one get the downlink's coarsest.

        A change's error is a share of the step, and one more bit halves it. So a step that an optimiser has lengthened gets
        that bit, which keeps the lag small beside an update. Momentum also leads out of the last subspace, so nothing folds.
        The arrays that are ``folded`` on the uplink bear noise well, and do without the further bit.
        """
        if step_gain < _LONG_STEP:
            return folded
        bits = self.contents.buffer.downlink.bits
        if bits == MOST_BITS:
            return {}
        return {name: Arraywise(bits + 1) for name in arrays if name not in folded}

    def _pack_model(self, arrays: ArrayRecord, step: float | None, first_choice: Mapping[str, Arraywise]) -> list[Form]:
        """Encode the model for each recipient as differences, whole or dense, and return the `Form` that each got.

        Nodes without the client mod that decodes models are skipped.
        """
        asked = [id_ for id_, sent in self._sent.items() if self._carries(sent, arrays) and not self._handler(sent).blind]
        last_sent = self.contents.buffer.replica.version
        forms = self.contents.take(arrays, self._nodes, asked, step, first_choice)
        shared: dict[object, tuple[RecordDict, frozenset[str]]] = {}
        for id_, form in forms.items():
            sent, node = self._sent[id_], self._nodes.by_id[id_]
            sent.base = self.contents.base(form, node)
            encoding = (id(sent.plain), form, sent.base, node.lacks)
            if encoding not in shared:
                content = self.contents.of(sent.plain, form, node)
                shared[encoding] = content, references_in(content)
            content, sent.references = shared[encoding]
            if form is Form.QUANTISED or isinstance(self._grid, Grid):
                sent.message = addressed(content, sent.message.metadata)
        self._log_missed(forms, last_sent)
        return [*forms.values()]

    def _carries(self, sent: Sent, arrays: ArrayRecord) -> bool:
        record = sent.plain.get(self.key)
        return isinstance(record, ArrayRecord) and HEADER not in sent.plain and shares_data(record, arrays)

    def _handler(self, sent: Sent) -> Handler:
        return self._nodes.by_id[sent.node].handlers[sent.kind]

    def _log_missed(self, forms: Mapping[int, Form], last_sent: int) -> None:
        """Log the nodes whose model copy is two or more versions behind, once per version that they hold.

        A node that holds the version ``last_sent`` has missed nothing, even if a rounding has just added another.
        """
        version = self.contents.buffer.replica.version
        missed = []
        for id_ in sorted(forms, key=lambda id_: (self._nodes.by_id[id_].version, id_)):
            if 0 < (node := self._nodes.by_id[id_]).version < min(version - 1, last_sent) and node.logged != node.version:
                node.logged = node.version
                missed.append(f"node {self.label(id_)} missed {version - node.version} ({forms[id_]})")
        if missed:
            LOG.debug("\t> changes of the model to catch up with: %s", listed(missed))

    # -- reading replies --------------------------------------------------------------------------------------------------

    def _request(self, reply: Message, asked: Mapping[str, int], first: Mapping[str, Metadata]) -> Sent | None:
        """Return the sent message that a reply answers, or None. A reply to a resend is marked as answering the original.

        ``asked`` maps message ids to node ids, and ``first`` maps the ids of resends to their originals' metadata.
        """
        try:
            return self._sent.get(sender(answering(reply, first), asked))
        except Exception:  # noqa: BLE001 (untrusted: screening reports the fault)
            return None

    def _unread(self, reply: Message, sent: Sent) -> str | None:
        """Return why a node could not decode the model, or None if it could. Strips the downlink's records from the reply."""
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
        node, reads_bundles = self._nodes.by_id[sent.node], content.pop(bundle.READS, None) is not None
        self._handler(sent).answered(packed=sent.packed, bundles=reads_bundles)
        if self.downlink is None:
            return None
        if RESEND in content and (why := self._read_lacks(Resend.read(content[RESEND]), sent)) is not None:
            return why
        if sent.base is not None and sent.base.version > 0:
            node.built_on_replica(could=RESEND not in content)
            if node.losses == _REPORTED_LOSSES:
                LOG.warning(_LOSES_STATE, self.label(sent.node))
        if RESEND in content:
            asks = Resend.read(content[RESEND])
            node.version = self.contents.buffer.known(asks)
            return printable(asks.why, 200)
        if HELD in content:
            reported = Acknowledgement.read(content.pop(HELD)).held
            node.version = self.contents.buffer.known(reported)
            if not self.contents.buffer.made(reported) and reported != sent.header.target:
                label = self.label(sent.node)
                LOG.warning("\t> node %s says that it holds %s, which was never sent: it gets the whole model", label, reported)
        return None

    def _read_lacks(self, asks: Resend, sent: Sent) -> str | None:
        """Note the initial arrays that a node asks for, and return its reason; None if it asks for none."""
        lacks = sent.references.intersection(asks.lacks)
        if not lacks:
            return None
        node = self._nodes.by_id[sent.node]
        node.lacks |= lacks
        node.version = self.contents.buffer.known(asks)
        sent.lacked = True
        return printable(asks.why, 200)

    # -- resending --------------------------------------------------------------------------------------------------------

    def _now(self, asking: Iterable[tuple[Sent, str]]) -> list[Sent]:
        """Log each (message, reason) for which a node could not decode the model; return the messages to resend this round."""
        in_time = self._deadline is None or time.monotonic() < self._deadline
        most = 1 if self.downlink is None else self.downlink.resends
        now: list[Sent] = []
        for sent, why in asking:
            if at_once := in_time and sent.packed and sent.again < most + sent.lacked:
                self.traffic.again[sent.node] = why
                now.append(sent)
            when = "" if at_once else "when it is next asked "
            LOG.warning("\t> node %s gets the model again %s(%s): %s", self.label(sent.node), when, sent.kind, why)
        return now

    def _send_again(self, stream: Stream, again: Sequence[Sent]) -> list[tuple[Metadata, Metadata]]:
        """Resend the model in a readable form; return the metadata of each new message and of its original."""
        firsts = [sent.message.metadata for sent in again]
        for sent in again:
            sent.message, sent.again, sent.bundled = sent_again(sent.message, self._second(sent)), sent.again + 1, False
        self.traffic.count(messages := [sent.message for sent in again], ())
        try:
            stream.push(messages)
        except (NodeError, WorkerError):
            raise
        except Exception as error:  # noqa: BLE001 (a failed resend must not lose the replies already received)
            LOG.warning("\t> the model was not sent again to the end: %s", printable(str(error), 200))
        for sent, first in zip(again, firsts, strict=True):
            sent.message = addressed(sent.message.content, first)
        return [(message.metadata, first) for message, first in zip(messages, firsts, strict=True)]

    def _replies_to(self, messages: Sequence[Message]) -> Iterable[Message]:
        left = None if self._deadline is None else max(self._deadline - time.monotonic(), 0.0)
        return [] if self._grid is None else self._grid.send_and_receive(messages, timeout=left)

    def _second(self, sent: Sent) -> RecordDict:
        """Return the content to resend to a node that could not decode its message."""
        node, failed, sent.base = self._nodes.by_id[sent.node], sent.base, None
        if sent.references & node.lacks:
            failed = None  # the changes were not at fault
        sent.references = frozenset()
        if self._handler(sent).blind or not sent.compressed:
            return sent.plain
        form, held = self.contents.second_form(node), self.contents.buffer.at(node.version)
        if form is Form.REPLICA and held == failed:
            form = Form.DENSE
        sent.base = held if form is Form.REPLICA else None
        content = self.contents.of(sent.plain, form, node)
        sent.references = references_in(content)
        return content

    # -- checkpoints ------------------------------------------------------------------------------------------------------

    def save(self) -> RecordDict:
        """Return the downlink's records for a checkpoint; empty without a downlink."""
        if self.downlink is None:
            return RecordDict()
        return RecordDict({**self.contents.buffer.save(), **self._nodes.save()})

    def load(self, records: RecordDict) -> DownlinkState | None:
        """Return the state that `save` wrote, or None without a downlink; `ConfigurationError` for malformed records."""
        if self.downlink is None:
            return None
        return DownlinkState(Nodes.load(records), self.contents.buffer.load(records))

    def resume(self, state: DownlinkState | None) -> None:
        """Go on from the result of `load`."""
        if state is not None:
            self._nodes = state.nodes
            self.contents.buffer = state.buffer
            self._restored = True
