"""The model in each downlink form, encoded once for all nodes that get it."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

from flwr.app import ArrayRecord, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.downlink import Downlink, Form
from flwr_robustcomp.downlink.records import (
    HEADER,
    NOTHING,
    Header,
    Held,
    array_bytes,
    arrays_digest,
    change_record,
    model_record,
    narrow_dtypes,
    read_change,
    shares_data,
    snapshot_record,
)
from flwr_robustcomp.downlink.replica import Replica, change_to, exact_arrays, packed_size
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.downlink.negotiated import NegotiatedRing
from flwr_robustcomp.strategies.downlink.ring import Ring

__all__ = ["Contents", "Sent", "Shot", "carries"]


@dataclass
class Sent:
    """What a node was sent in a round."""

    message: Message  # the last one that it got
    plain: RecordDict  # the content that the strategy had for it
    base: Held | None  # the version that the changes in the message build on, if it has any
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
    def packed(self) -> bool:
        """Whether the last message has a model that must be unpacked."""
        return HEADER in self.message.content


def carries(content: RecordDict, key: str, arrays: ArrayRecord) -> bool:
    """Whether a message carries this very model under the key."""
    record = content.get(key)
    return isinstance(record, ArrayRecord) and HEADER not in content and shares_data(record, arrays)


def _with_model(content: RecordDict, header: Header, arrays: ArrayRecord) -> RecordDict:
    """Return a message's content with other Arrays in the place of the model, and what they are."""
    other = RecordDict({name: arrays if name == header.key else record for name, record in content.items()})
    other[HEADER] = header.record()
    return other


class Shot:
    """A round's model in the quantised form: through ``downlink.model``, or the rounded replica of a ``ring``.

    ``size`` is the bytes of Array data in this form, or None where the downlink does not use it. ``dense`` is those of the
    dense model.
    """

    _ring: NegotiatedRing | None = None
    rounded: Sequence[str] = ()

    def __init__(self, downlink: Downlink | None, arrays: ArrayRecord, ring: NegotiatedRing | None = None) -> None:
        self._ring, self.rounded = ring, [] if ring is None else ring.roundable()
        self.compressor = None if downlink is None else downlink.model
        self.uncompressed = () if downlink is None else downlink.uncompressed
        self._arrays = arrays
        self.dense = array_bytes(arrays)
        self.size: int | None = None
        if ring is not None and self.rounded:  # an estimate, because most rounds send no whole model
            entries = {name: ring.replica.values[name].size for name in self.rounded}
            self.size = self.dense - sum(array_bytes(ArrayRecord({n: arrays[n]})) - d * 6 // 5 for n, d in entries.items())
        elif self.compressor is not None:
            model = wire.shared_tensors(arrays)
            packed = {name: packed_size(model[name], name, self.compressor, self.uncompressed) for name in arrays}
            packed |= dict.fromkeys(exact_arrays(model, self.uncompressed))
            self.size = sum(array_bytes(ArrayRecord({name: arrays[name]})) if n is None else n for name, n in packed.items())

    @functools.cached_property
    def record(self) -> ArrayRecord:
        """The packed model. Another model gets another rotation, and one model the same, also after a resume."""
        if self._ring is not None:
            return self._ring.whole(self.rounded)
        number = int(arrays_digest(self._arrays), 16) % 2**32
        compressor = None if self.compressor is None else self.compressor.for_round(number)
        return change_record(change_to(wire.shared_tensors(self._arrays), Replica.empty(), compressor, self.uncompressed))

    @functools.cached_property
    def unpacked(self) -> ArrayRecord:
        """The dense model that a node gets from `record`."""
        return model_record(read_change(self.record, Replica.empty()))


_MOST_FOR_A_REPLICA = 1.5
"""Dense models that a dense replica may cost: half types are kept in single precision, which is twice as much."""


class Contents:
    """The model of a round in the forms that a downlink allows; ``key`` names its ArrayRecord in the messages."""

    def __init__(self, downlink: Downlink | None, key: str) -> None:
        self.key = key
        self._downlink = downlink
        self._shot = Shot(None, ArrayRecord())
        self._snapshot: ArrayRecord | None = None  # the dense form, made once for all nodes of a round
        self.ring: Ring | None = None
        self.forget()

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the forms of the round's model; `take` makes those of the next."""
        return vars(self) | {"_shot": Shot(None, ArrayRecord()), "_snapshot": None}

    def forget(self) -> None:
        """Begin a replica that no node holds, if the downlink has one."""
        if self._downlink is not None and self._downlink.rungs:
            self.ring = (NegotiatedRing if self._downlink.negotiates else Ring)(self._downlink)

    def take(self, arrays: ArrayRecord, *, moved: bool, step: float | None) -> bool:
        """Take the model of a round; return whether the replica begins anew, because the model has other arrays than it had.

        The replica follows a model that has ``moved``, and its lag is measured in ``step``.
        """
        self._shot = Shot(self._downlink, arrays)
        self._snapshot = None
        if self.ring is None or not moved:
            return False
        if anew := not self.ring.fits(model := wire.shared_tensors(arrays)):
            LOG.warning("\t> the model has other arrays than it had: the replica begins anew")
            self.forget()
        self.ring.advance(model, step, self._shot.size or self._shot.dense)
        if isinstance(self.ring, NegotiatedRing) and not self.ring.downlink.exact:
            self._shot = Shot(self._downlink, arrays, self.ring)
        return anew

    def round(self, arrays: ArrayRecord) -> None:
        """Round the replica of the default downlink, so that nodes can keep the quantised form."""
        cast("NegotiatedRing", self.ring).round(self._shot.rounded, wire.shared_tensors(arrays))

    def sizes(self, base: Held) -> dict[Form, int | None]:
        """Return the bytes of each form for a node that holds a version, as `cheapest` wants them."""
        chain = None if self.ring is None else self.ring.chain(base)
        changes = None if chain is None else array_bytes(chain)
        return {Form.REPLICA: changes, Form.QUANTISED: self._shot.size, Form.DENSE: self._shot.dense}

    def of(self, content: RecordDict, form: Form, base: Held | None) -> RecordDict:
        """Return a strategy's content with the model in a form that `sizes` offers; changes build on ``base``."""
        chain = None if self.ring is None or base is None else self.ring.chain(base)
        if self.ring is not None and base is not None and chain is not None:
            return _with_model(content, Header.between(self.key, base, self.ring.held), chain)
        if form is Form.QUANTISED:
            kept = self.ring.held if isinstance(self.ring, NegotiatedRing) and not self.ring.age else NOTHING
            return _with_model(content, Header(form=form, key=self.key, **kept.model_dump()), self._shot.record)
        return self._dense(content)

    def _dense(self, content: RecordDict) -> RecordDict:
        """Return the replica for the node to keep; ``content`` itself where there is none, or it costs too much."""
        if isinstance(self.ring, NegotiatedRing):
            return self._offered(content, self.ring)
        if self.ring is None or not self.ring.held.version:
            return content
        self._snapshot = self._snapshot or snapshot_record(self.ring.replica)
        if array_bytes(self._snapshot) > _MOST_FOR_A_REPLICA * self._shot.dense:
            return content
        header = Header(form=Form.DENSE, key=self.key, dtypes=narrow_dtypes(self.ring.replica), **self.ring.held.model_dump())
        return _with_model(content, header, self._snapshot)

    def _offered(self, content: RecordDict, ring: Ring) -> RecordDict:
        """Return the replica as a plain model that any app can read, with the offer to keep it."""
        if self._snapshot is None:
            self._snapshot = content.array_records[self.key].copy()
            model = wire.shared_tensors(self._snapshot)
            lagging = {name: v for name, v in ring.replica.model().items() if v.data_ptr() != model[name].data_ptr()}
            self._snapshot.update(wire.to_arrays(lagging))
        header = Header(form=Form.DENSE, key=self.key, **ring.held.model_dump())
        offer = {wire.offer.KEEP: header.model_dump_json(exclude_defaults=True)}
        return wire.offer.with_offer(RecordDict({**content, self.key: self._snapshot}), offer)

    def lose_snapshot(self) -> None:
        """Let go of the dense copy that a round may have made."""
        self._snapshot = None

    def model_of(self, message: Message) -> ArrayRecord | None:
        """Return the dense model that a node gets from a message of this round, if any; for a simulation's adversary."""
        content = message.content
        if HEADER not in content:
            plain = content.get(self.key)
            return plain if isinstance(plain, ArrayRecord) else None
        if self.ring is None or Header.read(content[HEADER]).form is Form.QUANTISED:
            return self._shot.unpacked
        return self.ring.model
