"""The form in which each node gets the model: diffs, quantised or dense.

`Nodes` records the version that each node holds, and the forms that it can read. `ModelForms` chooses from that, and encodes
each form once for all nodes.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal, Self

from flwr.app import ArrayRecord, Message, RecordDict
from pydantic import Field
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.downlink.delta_buffer import DeltaBuffer
from flwr_robustcomp.strategies.downlink.negotiated import NegotiatedDeltaBuffer, RoundedRows
from flwr_robustcomp.wire.downlink import Downlink, Form, cheapest, records
from flwr_robustcomp.wire.downlink.records import HEADER, NOTHING, Header, Held, Version, array_bytes, arrays_digest
from flwr_robustcomp.wire.downlink.replica import Replica, change_to, is_fast, packed_sizes
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.typed_record import TypedRecord

__all__ = [
    "Handler",
    "ModelForms",
    "NegotiatedForms",
    "Node",
    "Nodes",
]


@dataclass
class Handler:
    """Tracks whether a node's train or evaluate function has this package's mod, and so can read compressed messages."""

    unpacks: bool = False  # it has answered a packed message
    bundles: bool = False  # its last reply said that it reads bundles
    blind: bool = False  # it failed on its first packed message, and gets plain ones
    retried: bool = False  # it was blind, and got a second try
    error: str | None = None  # an error that the plain model caused too, and thus not due to packing

    def erred(self, reason: str, *, packed: bool, again: bool) -> bool:
        """Record an error reply that may be due to a missing mod; return whether to resend the model as plain arrays.

        ``packed`` says that the failed message needed the mod, and ``again`` that it was already a resend.
        """
        self.bundles = False  # it may have lost the mod
        if packed and not self.unpacks and reason != self.error:
            self.blind = True
        elif again and self.blind:
            self.blind, self.error = False, reason
        return packed and self.blind

    def answered(self, *, packed: bool, bundles: bool) -> None:
        """Record a successful reply. If it shows the client mod on a node thought to lack it, give compression a second try.

        ``packed``: the request was unreadable without the mod. ``bundles``: the reply says that the node can read many arrays
        joined into one, which only the mod can.
        """
        self.bundles = bundles
        if packed:
            self.unpacks = True
        elif bundles and self.blind and not self.retried:
            self.blind, self.retried = False, True


_UNUSED = 3
"""Back-off factor for a node that was sent a dense model as a base for diffs, but did not keep it.

Normally one is sent when diffs would have saved its extra bytes. This node's next needs ``1 + _UNUSED`` times those savings.
"""


@dataclass
class Node:
    """The server's downlink state for one node."""

    version: int = 0  # of the replica that it holds
    logged: int = 0  # its version when it was last logged as behind
    needs_dense: bool = False  # it could not decode a whole model; until it names a release that can
    rounded_for: bool = False  # it has already triggered a rounding of the replica
    losses: int = 0  # consecutive times that it had lost its replica
    pause: int = 0  # number of coming messages that carry the whole model
    asked: int = 0  # the server's version when it last got a message
    debt: int = 0  # extra bytes spent on whole models instead of changes
    handlers: defaultdict[str, Handler] = field(default_factory=lambda: defaultdict(Handler))  # by the kind of message
    lacks: frozenset[str] = frozenset()  # the digests of the initial arrays that it has asked for

    def built_on_replica(self, *, could: bool) -> None:
        """Record whether the node ``could`` apply model diffs. Each further failure suspends its diffs for longer."""
        self.pause, self.losses = (0, 0) if could else (4**self.losses - 1, self.losses + 1)

    def buys(self, rent: int, price: int) -> bool:
        """Decide whether to send the node a dense model now, so that it can get cheap diffs later (ski rental).

        ``rent`` is the bytes that diffs would have saved in this round, and ``price`` is the dense model's extra bytes. Return
        True once the accumulated rent reaches the price. If the node discards that model, the next needs four times the rent.
        """
        debt = self.debt + max(rent, 0)
        self.debt = -_UNUSED * price if debt >= price else debt
        return debt >= price


_NODES, _DEBTS = "robustcomp.downlink.nodes", "robustcomp.downlink.debts"
"""Names of two checkpoint records: each node's downlink state, and the extra bytes spent on sending it whole models."""

_Pair = Annotated[str, Field(pattern=r"^\S+ -?[0-9]{1,20}$")]
"""A string of a message type and a node id, such as ``"train 7"``."""


class _NodesRecord(TypedRecord):
    format: Literal[2] = 2
    model: str
    nodes: list[int]
    versions: list[Version]
    seen: list[_Pair]
    blind: list[_Pair]
    needs_dense: list[int]
    rounded_for: list[int]


class _DebtsRecord(TypedRecord):
    nodes: list[int]
    versions: list[Version]
    owed: list[int]


class Nodes:
    """The downlink state of all nodes, by id. ``model`` is the hash of the latest global model, to detect a new one."""

    def __init__(self) -> None:
        self.model = ""
        self.by_id: defaultdict[int, Node] = defaultdict(Node)
        self._last: ArrayRecord | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Omit the last global model from a pickle; its hash is enough to detect a change."""
        return vars(self) | {"_last": None}

    def moves(self, arrays: ArrayRecord) -> bool:
        """Remember the global model ``arrays``; return whether it differs from the one passed to the previous call."""
        if arrays is self._last:
            return False
        before, self._last, self.model = self.model, arrays, arrays_digest(arrays)
        return before != self.model

    def save(self) -> RecordDict:
        """Return the nodes' records for a checkpoint."""
        ids, nodes = [*self.by_id], self.by_id.values()
        handlers = {f"{kind} {id_}": handler for id_, node in self.by_id.items() for kind, handler in node.handlers.items()}
        known = _NodesRecord(
            model=self.model,
            nodes=ids,
            versions=[node.version for node in nodes],
            seen=[pair for pair, handler in handlers.items() if handler.unpacks],
            blind=[pair for pair, handler in handlers.items() if handler.blind],
            needs_dense=[id_ for id_ in ids if self.by_id[id_].needs_dense],
            rounded_for=[id_ for id_ in ids if self.by_id[id_].rounded_for],
        )
        debts = _DebtsRecord(nodes=ids, versions=[node.asked for node in nodes], owed=[node.debt for node in nodes])
        return RecordDict({_NODES: known.record(), _DEBTS: debts.record()})

    @classmethod
    def load(cls, records: RecordDict) -> Self:
        """Return the nodes that `save` wrote; `ConfigurationError` for a malformed record."""
        nodes = cls()
        if (known := _NodesRecord.in_checkpoint(records, _NODES)) is not None:
            nodes.model = known.model
            for id_, version in _rows(_NODES, known.nodes, known.versions):
                nodes.by_id[id_] = Node(version, needs_dense=id_ in known.needs_dense, rounded_for=id_ in known.rounded_for)
            for pair in known.seen:
                nodes._handler(pair).unpacks = True
            for pair in known.blind:
                nodes._handler(pair).blind = True
        if (debts := _DebtsRecord.in_checkpoint(records, _DEBTS)) is not None:
            for id_, asked, debt in _rows(_DEBTS, debts.nodes, debts.versions, debts.owed):
                nodes.by_id[id_].asked, nodes.by_id[id_].debt = asked, debt
        return nodes

    def _handler(self, pair: str) -> Handler:
        kind, id_ = pair.split(" ")
        return self.by_id[int(id_)].handlers[kind]


def _rows(name: str, *columns: list[int]) -> list[tuple[int, ...]]:
    lengths = [*map(len, columns)]
    require(len(set(lengths)) == 1, f"the lengths of the lists in {name!r}", lengths, "equal")
    return [*zip(*columns, strict=True)]


# -- the choice of a form ------------------------------------------------------------------------------------------------


@dataclass
class _QuantisedModel:
    """A round's quantised model, encoded lazily when a node first needs it."""

    measure: Callable[[], int | None] | None = None
    encode: Callable[[], ArrayRecord] = ArrayRecord

    @functools.cached_property
    def size(self) -> int | None:
        """The bytes of Array data; None where the downlink does not use this form."""
        return None if self.measure is None else self.measure()

    @functools.cached_property
    def record(self) -> ArrayRecord:
        """The quantised model, as it is sent."""
        return self.encode()

    @functools.cached_property
    def unpacked(self) -> ArrayRecord:
        """The dense model that a node decodes from `record`."""
        return records.model_record(records.read_change(self.record, Replica.empty()))


def _quantised(arrays: ArrayRecord, compressor: Compressor, uncompressed: tuple[str, ...]) -> _QuantisedModel:
    """Return a lazily quantised model. The model's hash seeds the quantiser's rotation, so a resumed run repeats it."""
    model = wire.shared_tensors(arrays)
    packed = packed_sizes(model, compressor, uncompressed)

    def encode() -> ArrayRecord:
        rotated = compressor.for_round(int(records.arrays_digest(arrays), 16) % 2**32)
        return records.change_record(change_to(model, Replica.empty(), rotated, uncompressed))

    size = sum(packed.values()) + array_bytes(record_of((name, arrays[name]) for name in arrays if name not in packed))
    return _QuantisedModel(lambda: size, encode)


_MOST_FOR_A_REPLICA = 1.5
"""Nodes get no dense copy to keep if it is over this many times the model's size, as when float16 is widened to float32."""


class ModelForms:
    """Puts the round's model into messages, under ``key``, in the encoding chosen for each node: diffs, quantised or dense."""

    buffer_class: ClassVar[type[DeltaBuffer]] = DeltaBuffer
    _dense_size = 0
    _app_dtypes: Mapping[str, str] = {}  # of the latest model

    def __init__(self, downlink: Downlink | None, key: str) -> None:
        self.key = key
        self._downlink = downlink
        self._quantised_model = _QuantisedModel()
        self._snapshot: ArrayRecord | None = None  # the dense form, made once for all nodes of a round
        self._chain_sizes: dict[tuple[int, int], int | None] = {}  # by the first and the last version
        self.forget()

    def __getstate__(self) -> dict[str, Any]:
        """Omit the round's cached encodings; `take` rebuilds them."""
        return vars(self) | {"_quantised_model": _QuantisedModel(), "_snapshot": None}

    def forget(self) -> None:
        """Discard the replica (the model copy shared with the nodes) and its past diffs, if the downlink keeps one."""
        self.buffer = self.buffer_class(self._downlink) if self._downlink is not None and self._downlink.rungs else None

    def take(self, arrays: ArrayRecord, nodes: Nodes, asked: Collection[int], step: float | None) -> dict[int, Form]:
        """Update the model copy that the nodes share towards ``arrays``; return the encoding for each ``asked`` node.

        ``step`` is the largest norm of recent model steps, if known. The copy's allowed error is proportional to it.
        """
        model = self._begin(arrays, nodes)
        if self._downlink is not None and self._downlink.model is not None:
            self._quantised_model = _quantised(arrays, self._downlink.model, self._downlink.uncompressed)
        if self.buffer is not None and nodes.moves(arrays):
            self.buffer.advance(model, step, self._quantised_model.size or self._dense_size)
        return {id_: self._rented_or_bought(nodes.by_id[id_]) for id_ in asked}

    def _begin(self, arrays: ArrayRecord, nodes: Nodes) -> Mapping[str, Tensor]:
        self._dense_size, self._quantised_model, self._snapshot = array_bytes(arrays), _QuantisedModel(), None
        shared = wire.npy.shared_model(arrays)
        model, self._app_dtypes = shared.tensors, shared.app_dtypes
        self._chain_sizes = {}
        if self.buffer is not None and not self.buffer.fits(model):
            LOG.warning("\t> the model has other arrays than it had: the replica begins anew")
            self.forget()
            for node in nodes.by_id.values():
                node.version = 0
        return model

    @property
    def version(self) -> int:
        """The number of the replica's latest version; 0 without a replica."""
        return 0 if self.buffer is None else self.buffer.replica.version

    def held(self, version: int) -> Held:
        """Return the number and hash of a version of the shared model copy; `NOTHING` if the server no longer tracks it."""
        return NOTHING if self.buffer is None else self.buffer.at(version)

    def base(self, form: Form, node: Node) -> Held | None:
        """Return the version on which a node's message in this ``form`` builds, if any."""
        return self.held(node.version) if form is Form.REPLICA else None

    def _sizes(self, version: int) -> dict[Form, int | None]:
        """Return the bytes of each encoding for a node that holds this model version; None for an unavailable encoding."""
        changes = self._chain_size(version)
        return {Form.REPLICA: changes, Form.QUANTISED: self._quantised_model.size, Form.DENSE: self._dense_size}

    def _chain_size(self, version: int) -> int | None:
        """Return the bytes of the `_chain` since a version. All nodes that hold it share the answer."""
        key = version, self.version
        if key not in self._chain_sizes:
            chain = self._chain(version)
            self._chain_sizes[key] = None if chain is None else array_bytes(chain)
        return self._chain_sizes[key]

    def _rented_or_bought(self, node: Node) -> Form:
        """Choose a node's encoding: the smallest, or a dense model for it to keep once that pays off (ski rental).

        A node too far behind for diffs would get the quantised model for ever, as no diff builds on that. A dense copy costs
        more once, but allows cheap diffs afterwards. It is sent when the bytes that diffs would have saved reach its extra
        cost. That costs at most twice the optimum in hindsight, plus one model. A node that is sampled too rarely to gain from
        diffs never gets it.
        """
        form = cheapest(sizes := self._sizes(node.version))
        if self.buffer is None:
            return form
        before, node.asked = node.asked, self.buffer.replica.version
        if form is Form.REPLICA:
            node.debt = 0
            return form
        paid = sizes[form] or 0
        changes = None if self.held(before) == NOTHING else self._sizes(before)[Form.REPLICA]
        return Form.DENSE if node.buys(0 if changes is None else paid - changes, self.buffer.replica.size - paid) else form

    def second_form(self, node: Node) -> Form:
        """Return the encoding in which to resend the model to a node that could not decode it: diffs or dense."""
        return cheapest(self._sizes(node.version) | {Form.QUANTISED: None})

    def of(self, content: RecordDict, form: Form, node: Node) -> RecordDict:
        """Return a strategy's message content with its model encoded in ``form`` for one node."""
        if form is Form.QUANTISED:
            return self._with_model(content, Header(form=form, key=self.key), self._quantised_model.record)
        if self.buffer is None or not self.buffer.held.version:
            return content
        if form is Form.REPLICA and (chain := self._chain(node.version, node.lacks)) is not None:
            return self._with_model(content, Header.between(self.key, self.held(node.version), self.buffer.held), chain)
        dense = self._dense(content, self.buffer)
        if self._app_dtypes and HEADER not in dense:  # the app reads it as it is; in place, because nodes share the record
            model = dense.array_records[self.key]
            model.update(wire.for_app(model, self._app_dtypes))
        return dense

    def _chain(self, version: int, lacks: Collection[str] = ()) -> ArrayRecord | None:
        """Return the changes since a version, for a node that lacks some initial arrays; None if they are not kept."""
        return None if self.buffer is None else self.buffer.chain(self.held(version))

    def _with_model(self, content: RecordDict, header: Header, arrays: ArrayRecord) -> RecordDict:
        arrays = records.attach_dtypes(arrays, self._app_dtypes)
        return RecordDict({**content, self.key: arrays, HEADER: header.record()})

    def _dense(self, content: RecordDict, buffer: DeltaBuffer) -> RecordDict:
        """Return ``content`` with its model replaced by the dense shared copy, which the node keeps as the base for diffs.

        If that copy exceeds `_MOST_FOR_A_REPLICA` times the model's size, return ``content`` unchanged.
        """
        if buffer.replica.size > _MOST_FOR_A_REPLICA * self._dense_size:
            return content
        replica = buffer.replica.widened()
        self._snapshot = self._snapshot or records.snapshot_record(replica)
        header = Header(form=Form.DENSE, key=self.key, dtypes=records.narrow_dtypes(replica), **buffer.held.model_dump())
        return self._with_model(content, header, self._snapshot)

    def lose_snapshot(self) -> None:
        """Free the dense serialisation of the model that was cached for this round's messages."""
        self._snapshot = None

    def model_of(self, message: Message) -> ArrayRecord | None:
        """Return the dense model that a node decodes from a message of this round, if any; used by simulated attackers."""
        if HEADER not in (content := message.content):
            return content.array_records.get(self.key)
        if self.buffer is None or not Header.read(content[HEADER]).version:
            return wire.for_app(self._quantised_model.unpacked, self._app_dtypes)
        return wire.for_app(self.buffer.model, self._app_dtypes)


_ROUNDS_AFTER = 8
"""Minimum number of versions between two roundings of the nodes' shared model copy, if only a minority needs the rounding.

A node that lost its copy is sent a whole model, which is shorter if all others round theirs. After this many versions, the
diffs have corrected most of the previous rounding error.
"""


def _with_format(header: Header) -> Header:
    """Return a header in the format that its digest needs."""
    return header.model_copy(update={"format": 3}) if is_fast(header.digest) else header


class NegotiatedForms(ModelForms):
    """Puts the model into the default downlink's messages: as diffs, whole, or dense.

    Here `Form.QUANTISED` means the whole replica in a lossless code, without the arrays that the node still holds. A node can
    read the dense model without this package's client mod.
    """

    buffer_class = NegotiatedDeltaBuffer
    buffer: NegotiatedDeltaBuffer
    _wholes: Mapping[tuple[str, ...], ArrayRecord] = {}  # this round's whole models, by the names of their arrays

    def __getstate__(self) -> dict[str, Any]:
        """Omit the round's whole models too."""
        return super().__getstate__() | {"_wholes": {}}

    def take(self, arrays: ArrayRecord, nodes: Nodes, asked: Collection[int], step: float | None) -> dict[int, Form]:
        """Update the model copy that the nodes share towards ``arrays``; return the encoding for each ``asked`` node.

        If some nodes need the whole model, the inexact rows of all copies may be rounded, so that it takes fewer bytes.
        ``step`` is the largest recent step norm, which scales the copy's allowed error.
        """
        model = self._begin(arrays, nodes)
        self._wholes = {}
        recipients = {id_: nodes.by_id[id_] for id_ in asked}
        for node in recipients.values():
            if node.pause:
                node.pause -= 1
                node.version = 0
        self._follow(model, nodes, step)
        inexact_rows = functools.cache(lambda: self.buffer.inexact_rows(model))  # most rounds send no whole model
        forms = self._cheapest_forms(recipients, inexact_rows)
        lacking = [recipients[id_] for id_, form in forms.items() if form is Form.QUANTISED]
        if not (lacking and self.buffer.age):
            return forms
        lacked = self.buffer.changed_since(min(node.version for node in lacking))
        rows = {name: inexact_rows()[name] for name in lacked if name in inexact_rows()}
        if not (rows and self._may_round(lacking, len(asked))):
            return self._cheapest_forms(recipients, dict)
        self.buffer.round(rows, model)
        return self._cheapest_forms(recipients, lambda: rows)

    def _follow(self, model: Mapping[str, Tensor], nodes: Nodes, step: float | None) -> None:
        buffer = self.buffer
        begins = not buffer.replica.version
        in_use = {node.version for node in nodes.by_id.values()}
        bound = self._dense_size
        if buffer.downlink.initial_arrays and buffer.chain(NOTHING) is not None:
            in_use.add(1)  # by the nodes that are still to come
            bound += self._dense_size
        buffer.follow(model, step, bound, in_use)
        if begins and buffer.downlink.initial_arrays:
            buffer.begin_with_model()

    def _chain(self, version: int, lacks: Collection[str] = ()) -> ArrayRecord | None:
        chain = super()._chain(version)
        return None if chain is None else self.buffer.referring(chain, lacks)

    def _may_round(self, lacking: Collection[Node], asked: int) -> bool:
        """Whether all nodes should now round their model copies, for the sake of the ``lacking`` nodes, which get it whole.

        Yes if those nodes are a majority of the ``asked``, if one of them has never caused a rounding, or if the last rounding
        is at least `_ROUNDS_AFTER` versions old.
        """
        if 2 * len(lacking) > asked:
            return True
        first_time = not all(node.rounded_for for node in lacking)
        for node in lacking:
            node.rounded_for = True
        return first_time or self.buffer.age >= _ROUNDS_AFTER

    def _cheapest_forms(self, nodes: Mapping[int, Node], rounded: Callable[[], RoundedRows]) -> dict[int, Form]:
        """Return the smallest encoding that each node can decode, if a whole model has these ``rounded`` rows."""
        by_version = functools.cache(lambda version: self._cheapest(version, rounded))
        forms = {}
        for id_, node in nodes.items():
            forms[id_] = Form.DENSE if node.needs_dense else by_version(node.version)
            if forms[id_] is Form.REPLICA and node.lacks:  # not the whole model, for which all other nodes would round
                forms[id_] = self.second_form(node)
        return forms

    def _cheapest(self, version: int, rounded: Callable[[], RoundedRows]) -> Form:
        chain_size = self._chain_size(version)
        names = self.buffer.changed_since(version)
        sizes = [self.buffer.replica.values[name].size for name in names]
        if chain_size is not None and chain_size < sum(sizes):  # a whole model takes over a byte a weight
            return Form.REPLICA
        if self.buffer.downlink.exact:
            return cheapest({Form.REPLICA: chain_size, Form.DENSE: self._dense_size})
        whole_size = sum(self.buffer.whole_size(name, rounded()) for name in names)
        return cheapest({Form.REPLICA: chain_size, Form.QUANTISED: whole_size})

    def second_form(self, node: Node) -> Form:
        """Return the encoding in which to resend the model: diffs, or else the dense model, which every release reads."""
        changes = None if node.needs_dense else self._chain(node.version, node.lacks)
        return cheapest({Form.REPLICA: None if changes is None else array_bytes(changes), Form.DENSE: self._dense_size})

    def base(self, form: Form, node: Node) -> Held | None:
        """Return the version on which a node's message builds, if any. A whole model does so if it leaves out an array."""
        if form is Form.QUANTISED and len(self.buffer.changed_since(node.version)) < len(self.buffer.replica.values):
            return Held(version=node.version)
        return super().base(form, node)

    def of(self, content: RecordDict, form: Form, node: Node) -> RecordDict:
        """Return a strategy's message content with its model encoded in ``form`` for one node."""
        if form is not Form.QUANTISED:
            return super().of(content, form, node)
        base = self.base(form, node) or NOTHING
        header = Header(form=form, key=self.key, base=base.version, **self.buffer.held.model_dump())
        return self._with_model(content, header, self._whole(tuple(self.buffer.changed_since(node.version))))

    def _whole(self, names: tuple[str, ...]) -> ArrayRecord:
        if names not in self._wholes:
            coded = {name: array for whole in self._wholes.values() for name, array in whole.items()}
            coded |= self.buffer.whole(name for name in names if name not in coded)
            self._wholes = {**self._wholes, names: record_of((name, coded[name]) for name in names)}
        return self._wholes[names]

    def _with_model(self, content: RecordDict, header: Header, arrays: ArrayRecord) -> RecordDict:
        return super()._with_model(content, _with_format(header), arrays)

    def _dense(self, content: RecordDict, buffer: DeltaBuffer) -> RecordDict:
        """Return ``content`` with the shared model copy as ordinary dense arrays, and a note that the node may cache it."""
        if self._snapshot is None:
            self._snapshot = content.array_records[self.key].copy()
            model = wire.shared_tensors(self._snapshot)
            lagging = {name: v for name, v in buffer.replica.model().items() if v.data_ptr() != model[name].data_ptr()}
            self._snapshot.update(wire.to_arrays(lagging))
        header = _with_format(Header(form=Form.DENSE, key=self.key, **buffer.held.model_dump()))
        offer = {wire.offer.KEEP: header.model_dump_json(exclude_defaults=True)}
        return wire.offer.with_offer(RecordDict({**content, self.key: self._snapshot}), offer)
