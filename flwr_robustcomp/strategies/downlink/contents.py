"""Encodes the global model (as diffs, quantised or dense) once for all nodes, and chooses which encoding each node gets."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from flwr.app import ArrayRecord, Message, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.strategies.downlink.nodes import Node, Nodes
from flwr_robustcomp.strategies.downlink.ring import Ring
from flwr_robustcomp.wire.downlink import Downlink, Form, cheapest, records
from flwr_robustcomp.wire.downlink.records import HEADER, NOTHING, Header, Held, array_bytes
from flwr_robustcomp.wire.downlink.replica import Replica, change_to, packed_sizes
from flwr_robustcomp.wire.flower import LOG

__all__ = ["Contents", "Shot"]


@dataclass
class Shot:
    """A round's quantised model, encoded lazily when a node first needs it."""

    size: int | None = None  # bytes of Array data; None where the downlink does not use this form
    encode: Callable[[], ArrayRecord] = ArrayRecord

    @functools.cached_property
    def record(self) -> ArrayRecord:
        """The quantised model, as it is sent."""
        return self.encode()

    @functools.cached_property
    def unpacked(self) -> ArrayRecord:
        """The dense model that a node decodes from `record`."""
        return records.model_record(records.read_change(self.record, Replica.empty()))


def _quantised(arrays: ArrayRecord, compressor: Compressor, uncompressed: tuple[str, ...]) -> Shot:
    """Return a lazily quantised model. The model's hash seeds the quantiser's rotation, so a resumed run repeats it."""
    model = wire.shared_tensors(arrays)
    packed = packed_sizes(model, compressor, uncompressed)

    def encode() -> ArrayRecord:
        rotated = compressor.for_round(int(records.arrays_digest(arrays), 16) % 2**32)
        return records.change_record(change_to(model, Replica.empty(), rotated, uncompressed))

    return Shot(sum(packed.values()) + array_bytes(ArrayRecord({n: arrays[n] for n in arrays if n not in packed})), encode)


_MOST_FOR_A_REPLICA = 1.5
"""Nodes get no dense copy to keep if it is over this many times the model's size, as when float16 is widened to float32."""


class Contents:
    """Puts the round's model into messages, under ``key``, in the encoding chosen for each node: diffs, quantised or dense."""

    ring_class: ClassVar[type[Ring]] = Ring
    _dense_size = 0
    _app_dtypes: Mapping[str, str] = {}  # of the latest model

    def __init__(self, downlink: Downlink | None, key: str) -> None:
        self.key = key
        self._downlink = downlink
        self._shot = Shot()
        self._snapshot: ArrayRecord | None = None  # the dense form, made once for all nodes of a round
        self.forget()

    def __getstate__(self) -> dict[str, Any]:
        """Omit the round's cached encodings; `take` rebuilds them."""
        return vars(self) | {"_shot": Shot(), "_snapshot": None}

    def forget(self) -> None:
        """Discard the replica (the model copy shared with the nodes) and its past diffs, if the downlink keeps one."""
        self.ring = self.ring_class(self._downlink) if self._downlink is not None and self._downlink.rungs else None

    def take(self, arrays: ArrayRecord, nodes: Nodes, asked: Collection[int], step: float | None) -> dict[int, Form]:
        """Update the model copy that the nodes share towards ``arrays``; return the encoding for each ``asked`` node.

        ``step`` is the largest norm of recent model steps, if known. The copy's allowed error is proportional to it.
        """
        model = self._begin(arrays, nodes)
        if self._downlink is not None and self._downlink.model is not None:
            self._shot = _quantised(arrays, self._downlink.model, self._downlink.uncompressed)
        if self.ring is not None and nodes.moves(arrays):
            self.ring.advance(model, step, self._shot.size or self._dense_size)
        return {id_: self._rented_or_bought(nodes.by_id[id_]) for id_ in asked}

    def _begin(self, arrays: ArrayRecord, nodes: Nodes) -> Mapping[str, Tensor]:
        self._dense_size, self._shot, self._snapshot = array_bytes(arrays), Shot(), None
        self._app_dtypes = wire.npy.shared_model(arrays).app_dtypes
        model = wire.shared_tensors(arrays)
        if self.ring is not None and not self.ring.fits(model):
            LOG.warning("\t> the model has other arrays than it had: the replica begins anew")
            self.forget()
            for node in nodes.by_id.values():
                node.version = 0
        return model

    def held(self, version: int) -> Held:
        """Return the number and hash of a version of the shared model copy; `NOTHING` if the server no longer tracks it."""
        return NOTHING if self.ring is None else self.ring.at(version)

    def _sizes(self, version: int) -> dict[Form, int | None]:
        """Return the bytes of each encoding for a node that holds this model version; None for an unavailable encoding."""
        chain = self._chain(version)
        changes = None if chain is None else array_bytes(chain)
        return {Form.REPLICA: changes, Form.QUANTISED: self._shot.size, Form.DENSE: self._dense_size}

    def _rented_or_bought(self, node: Node) -> Form:
        """Choose a node's encoding: the smallest, or a dense model for it to keep once that pays off (ski rental).

        A node too far behind for diffs would get the quantised model for ever, as no diff builds on that. A dense copy costs
        more once, but allows cheap diffs afterwards. It is sent when the bytes that diffs would have saved reach its extra
        cost. That costs at most twice the optimum in hindsight, plus one model. A node that is sampled too rarely to gain from
        diffs never gets it.
        """
        form = cheapest(sizes := self._sizes(node.version))
        if self.ring is None:
            return form
        before, node.asked = node.asked, self.ring.replica.version
        if form is Form.REPLICA:
            node.debt = 0
            return form
        paid = sizes[form] or 0
        changes = None if self.held(before) == NOTHING else self._sizes(before)[Form.REPLICA]
        return Form.DENSE if node.buys(0 if changes is None else paid - changes, self.ring.replica.size - paid) else form

    def second_form(self, node: Node) -> Form:
        """Return the encoding in which to resend the model to a node that could not decode it: diffs or dense."""
        return cheapest(self._sizes(node.version) | {Form.QUANTISED: None})

    def of(self, content: RecordDict, form: Form, node: Node) -> RecordDict:
        """Return a strategy's message content with its model encoded in ``form`` for one node."""
        if form is Form.QUANTISED:
            return self._with_model(content, Header(form=form, key=self.key), self._shot.record, node)
        if self.ring is None or not self.ring.held.version:
            return content
        if form is Form.REPLICA and (chain := self._chain(node.version, node.lacks)) is not None:
            return self._with_model(content, Header.between(self.key, self.held(node.version), self.ring.held), chain, node)
        dense = self._dense(content, self.ring, node)
        if self._app_dtypes and HEADER not in dense:  # the app reads it as it is; in place, because nodes share the record
            model = dense.array_records[self.key]
            model.update(wire.for_app(model, self._app_dtypes))
        return dense

    def _chain(self, version: int, lacks: Collection[str] = ()) -> ArrayRecord | None:
        """Return the changes since a version, for a node that lacks some initial arrays; None if they are not kept."""
        return None if self.ring is None else self.ring.chain(self.held(version))

    def _with_model(self, content: RecordDict, header: Header, arrays: ArrayRecord, node: Node) -> RecordDict:
        arrays = records.attach_dtypes(arrays, self._app_dtypes)
        return RecordDict({**content, self.key: arrays, HEADER: header.record()})

    def _dense(self, content: RecordDict, ring: Ring, node: Node) -> RecordDict:
        """Return ``content`` with its model replaced by the dense shared copy, which the node keeps as the base for diffs.

        If that copy exceeds `_MOST_FOR_A_REPLICA` times the model's size, return ``content`` unchanged.
        """
        if ring.replica.size > _MOST_FOR_A_REPLICA * self._dense_size:
            return content
        replica = ring.replica.widened()
        self._snapshot = self._snapshot or records.snapshot_record(replica)
        header = Header(form=Form.DENSE, key=self.key, dtypes=records.narrow_dtypes(replica), **ring.held.model_dump())
        return self._with_model(content, header, self._snapshot, node)

    def lose_snapshot(self) -> None:
        """Free the dense serialisation of the model that was cached for this round's messages."""
        self._snapshot = None

    def model_of(self, message: Message) -> ArrayRecord | None:
        """Return the dense model that a node decodes from a message of this round, if any; used by simulated attackers."""
        if HEADER not in (content := message.content):
            return content.array_records.get(self.key)
        if self.ring is None or Header.read(content[HEADER]).form is Form.QUANTISED:
            return wire.for_app(self._shot.unpacked, self._app_dtypes)
        return wire.for_app(self.ring.model, self._app_dtypes)
