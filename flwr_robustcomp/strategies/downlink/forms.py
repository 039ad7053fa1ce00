"""The form in which each node gets the model: diffs, whole or dense.

`Nodes` records the version that each node holds, and the forms that it can read. `ModelForms` chooses from that, and encodes
each form once for all nodes.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Self

from flwr.app import ArrayRecord, Message, RecordDict
from pydantic import Field

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.downlink.delta_buffer import DeltaBuffer, RoundedRows
from flwr_robustcomp.strategies.state import Fields
from flwr_robustcomp.wire.downlink import Downlink, Form, records
from flwr_robustcomp.wire.downlink.records import HEADER, NOTHING, Header, Held, Version, array_bytes
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.typed_record import TypedRecord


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


@dataclass
class Node:
    """The server's downlink state for one node."""

    version: int = 0  # of the replica that it holds
    logged: int = 0  # its version when it was last logged as behind
    rounded_for: bool = False  # it has already triggered a rounding of the replica
    losses: int = 0  # consecutive times that it had lost its replica
    pause: int = 0  # number of coming messages that carry the whole model
    handlers: defaultdict[str, Handler] = field(default_factory=lambda: defaultdict(Handler))  # by the kind of message
    lacks: frozenset[str] = frozenset()  # the digests of the initial arrays that it has asked for

    def built_on_replica(self, *, could: bool) -> None:
        """Record whether the node ``could`` apply model diffs. Each further failure suspends its diffs for longer."""
        self.pause, self.losses = (0, 0) if could else (4**self.losses - 1, self.losses + 1)


_NODES = "robustcomp.downlink.nodes"
"""Name of the checkpoint record with each node's downlink state."""

_Pair = Annotated[str, Field(pattern=r"^\S+ -?[0-9]{1,20}$")]
"""A string of a message type and a node id, such as ``"train 7"``."""


class _NodesRecord(TypedRecord):
    format: Literal[3] = 3
    nodes: list[int]
    versions: list[Version]
    seen: list[_Pair]
    blind: list[_Pair]
    rounded_for: list[int]


class Nodes:
    """The downlink state of all nodes, by id."""

    def __init__(self) -> None:
        self.by_id: defaultdict[int, Node] = defaultdict(Node)

    def save(self) -> RecordDict:
        """Return the nodes' records for a checkpoint."""
        handlers = {f"{kind} {id_}": handler for id_, node in self.by_id.items() for kind, handler in node.handlers.items()}
        known = _NodesRecord(
            nodes=[*self.by_id],
            versions=[node.version for node in self.by_id.values()],
            seen=[pair for pair, handler in handlers.items() if handler.unpacks],
            blind=[pair for pair, handler in handlers.items() if handler.blind],
            rounded_for=[id_ for id_, node in self.by_id.items() if node.rounded_for],
        )
        return RecordDict({_NODES: known.record()})

    @classmethod
    def load(cls, records: RecordDict) -> Self:
        """Return the nodes that `save` wrote; `ConfigurationError` for a malformed record."""
        nodes = cls()
        known = Fields(_NODES).read(records, _NodesRecord)
        if known is None:
            return nodes
        require(
            len(known.versions) == len(known.nodes), f"the versions in {_NODES!r}", len(known.versions), "one for each node"
        )
        for id_, version in zip(known.nodes, known.versions, strict=True):
            nodes.by_id[id_] = Node(version, rounded_for=id_ in known.rounded_for)
        for pair in known.seen:
            nodes._handler(pair).unpacks = True
        for pair in known.blind:
            nodes._handler(pair).blind = True
        return nodes

    def _handler(self, pair: str) -> Handler:
        kind, id_ = pair.split(" ")
        return self.by_id[int(id_)].handlers[kind]


# -- the choice of a form ------------------------------------------------------------------------------------------------


_ROUNDS_AFTER = 8
"""Minimum number of versions between two roundings of the nodes' shared model copy, if only a minority needs the rounding.

A node that lost its copy is sent a whole model, which is shorter if all others round theirs. After this many versions, the
diffs have corrected most of the previous rounding error.
"""


def cheapest(sizes: Mapping[Form, int | None]) -> Form:
    """Return the smallest encoding, given each one's bytes or None if it is not available.

    Ties go to diffs, on which later messages build, and then to the dense model, which is also the fallback.

    Examples
    --------
    >>> cheapest({Form.REPLICA: None, Form.QUANTISED: 1000, Form.DENSE: 4000})
    <Form.QUANTISED: 'quantised'>
    """
    preferred = (Form.REPLICA, Form.DENSE, Form.QUANTISED)
    known = {form: size for form in preferred if (size := sizes.get(form)) is not None}
    return min(known, key=known.__getitem__, default=Form.DENSE)


class ModelForms:
    """Puts the round's model into messages, under ``key``, in the `Form` that is chosen for each node."""

    def __init__(self, downlink: Downlink, key: str) -> None:
        self.key = key
        self.buffer = DeltaBuffer(downlink)
        self._dense_size = 0
        self._app_dtypes: Mapping[str, str] = {}  # of the latest model
        self._chain_sizes: dict[tuple[int, int], int | None] = {}  # by the first and the last version
        self._wholes: Mapping[tuple[str, ...], ArrayRecord] = {}  # this round's whole models, by the names of their arrays
        self._snapshot: ArrayRecord | None = None  # the dense form, made once for all nodes of a round

    def __getstate__(self) -> dict[str, Any]:
        """Omit the round's cached encodings."""
        return vars(self) | {"_wholes": {}, "_snapshot": None}

    def forget(self) -> None:
        """Discard the replica and its past diffs."""
        self.buffer = DeltaBuffer(self.buffer.downlink)

    def take(
        self,
        arrays: ArrayRecord,
        nodes: Nodes,
        asked: Collection[int],
        step: float | None,
        first_choice: Mapping[str, Arraywise],
    ) -> dict[int, Form]:
        """Move the replica towards ``arrays``, as `DeltaBuffer.follow` does; return the encoding for each ``asked`` node.

        If some nodes need the whole model, the inexact rows of all copies may be rounded, so that it takes fewer bytes.
        """
        dense = self._begin(arrays, nodes)
        model = dense.tensors
        recipients = {id_: nodes.by_id[id_] for id_ in asked}
        for node in recipients.values():
            if node.pause:
                node.pause -= 1
                node.version = 0
        self._follow(dense, nodes, step, first_choice)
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

    def _begin(self, arrays: ArrayRecord, nodes: Nodes) -> wire.npy.DenseModel:
        self._dense_size = array_bytes(arrays)
        self._chain_sizes = {}
        self._wholes = {}
        self._snapshot = None
        shared = wire.npy.shared_model(arrays)
        self._app_dtypes = shared.app_dtypes
        if not self.buffer.fits(shared.tensors):
            LOG.warning("\t> the model has other arrays than it had: the replica begins anew")
            self.forget()
            for node in nodes.by_id.values():
                node.version = 0
        return shared

    def _follow(
        self, model: wire.npy.DenseModel, nodes: Nodes, step: float | None, first_choice: Mapping[str, Arraywise]
    ) -> None:
        buffer = self.buffer
        begins = not buffer.replica.version
        in_use = {node.version for node in nodes.by_id.values()}
        bound = self._dense_size
        if buffer.downlink.initial_arrays and buffer.chain(NOTHING) is not None:
            in_use.add(1)  # by the nodes that are still to come
            bound += self._dense_size
        buffer.follow(model, step, bound, in_use, first_choice)
        if begins and buffer.downlink.initial_arrays:
            buffer.begin_with_model()

    def _chain(self, version: int, lacks: Collection[str] = ()) -> ArrayRecord | None:
        """Return the changes since a version, for a node that lacks some initial arrays; None if they are not kept."""
        chain = self.buffer.chain(self.buffer.at(version))
        return None if chain is None else self.buffer.referring(chain, lacks)

    def _chain_size(self, version: int) -> int | None:
        """Return the bytes of the `_chain` since a version. All nodes that hold it share the answer."""
        key = version, self.buffer.replica.version
        if key not in self._chain_sizes:
            chain = self._chain(version)
            self._chain_sizes[key] = None if chain is None else array_bytes(chain)
        return self._chain_sizes[key]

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
            forms[id_] = by_version(node.version)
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
        """Return the encoding in which to resend the model: diffs, or else the dense model, which every node reads."""
        changes = self._chain(node.version, node.lacks)
        return cheapest({Form.REPLICA: None if changes is None else array_bytes(changes), Form.DENSE: self._dense_size})

    def base(self, form: Form, node: Node) -> Held | None:
        """Return the version on which a node's message builds, if any. A whole model does so if it leaves out an array."""
        if form is Form.REPLICA:
            return self.buffer.at(node.version)
        if form is Form.QUANTISED and len(self.buffer.changed_since(node.version)) < len(self.buffer.replica.values):
            return Held(version=node.version)
        return None

    def of(self, content: RecordDict, form: Form, node: Node) -> RecordDict:
        """Return a strategy's message content with its model encoded in ``form`` for one node."""
        base = self.base(form, node) or NOTHING
        if form is Form.QUANTISED:
            header = Header(form=form, key=self.key, base=base.version, **self.buffer.held.model_dump())
            return self._with_model(content, header, self._whole(tuple(self.buffer.changed_since(node.version))))
        if form is Form.REPLICA and (chain := self._chain(node.version, node.lacks)) is not None:
            return self._with_model(content, Header.between(self.key, base, self.buffer.held), chain)
        return self._dense(content)

    def _whole(self, names: tuple[str, ...]) -> ArrayRecord:
        if names not in self._wholes:
            coded = {name: array for whole in self._wholes.values() for name, array in whole.items()}
            coded |= self.buffer.whole(name for name in names if name not in coded)
            self._wholes = {**self._wholes, names: record_of((name, coded[name]) for name in names)}
        return self._wholes[names]

    def _with_model(self, content: RecordDict, header: Header, arrays: ArrayRecord) -> RecordDict:
        arrays = records.attach_dtypes(arrays, self._app_dtypes)
        return RecordDict({**content, self.key: arrays, HEADER: header.record()})

    def _dense(self, content: RecordDict) -> RecordDict:
        """Return ``content`` with the replica as the app's own dense arrays, and a note that the node may keep it."""
        if self._snapshot is None:
            snapshot = content.array_records[self.key].copy()
            model = wire.shared_tensors(snapshot)
            lagging = {name: v for name, v in self.buffer.replica.arrays.items() if v.data_ptr() != model[name].data_ptr()}
            snapshot.update(wire.to_arrays(lagging))
            self._snapshot = wire.for_app(snapshot, self._app_dtypes)
        header = Header(form=Form.DENSE, key=self.key, **self.buffer.held.model_dump())
        offer = {wire.offer.KEEP: header.model_dump_json(exclude={"base", "base_digest"})}
        return wire.offer.with_offer(RecordDict({**content, self.key: self._snapshot}), offer)

    def lose_snapshot(self) -> None:
        """Free the dense serialisation of the model that was cached for this round's messages."""
        self._snapshot = None

    def model_of(self, message: Message) -> ArrayRecord | None:
        """Return the dense model that a node decodes from a message of this round, if any."""
        if HEADER not in message.content:
            return message.content.array_records.get(self.key)
        return wire.for_app(self.buffer.model, self._app_dtypes)
