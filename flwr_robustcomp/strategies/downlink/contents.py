"""The model in each downlink form, encoded once for all nodes that get it."""

from __future__ import annotations

from dataclasses import dataclass

from flwr.app import ArrayRecord, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.downlink import Downlink, Form
from flwr_robustcomp.downlink.records import (
    HEADER,
    Header,
    Held,
    array_bytes,
    arrays_digest,
    change_record,
    model_record,
    narrow_dtypes,
    part_of,
    shares_data,
    snapshot_record,
)
from flwr_robustcomp.downlink.replica import Replica, change_to, exact_arrays, packed_size
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.downlink.ring import Ring

__all__ = ["Contents", "Sent", "Shot", "carries", "with_model"]


@dataclass
class Sent:
    """What a node was sent in a round.

    Attributes
    ----------
    message : Message
        The last one that it got.
    plain : RecordDict
        The content that the strategy had for it.
    base : Held or None
        The version that the changes in the message build on; None where there are none.
    again : int
        How many times it was sent the model again.
    """

    message: Message
    plain: RecordDict
    base: Held | None
    again: int = 0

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


def with_model(content: RecordDict, header: Header, arrays: ArrayRecord) -> RecordDict:
    """Return a message's content with other Arrays in the place of the model, and what they are."""
    other = RecordDict({name: arrays if name == header.key else record for name, record in content.items()})
    other[HEADER] = header.record()
    return other


class Shot:
    """One model in the form without memory.

    Parameters
    ----------
    downlink : Downlink, optional
        Whose ``model`` is what it goes through; without one the form is not used.

    Attributes
    ----------
    dense : int
        Bytes of Array data of the dense model.
    size : int or None
        Bytes of Array data of this form; None where it is not used.
    """

    def __init__(self, downlink: Downlink | None) -> None:
        self.compressor = None if downlink is None else downlink.model
        self.uncompressed = () if downlink is None else downlink.uncompressed
        self.dense = 0
        self.size: int | None = None
        self._arrays = ArrayRecord()
        self._record: ArrayRecord | None = None
        self._unpacked: ArrayRecord | None = None

    def aim(self, arrays: ArrayRecord) -> None:
        """Take another model."""
        self._arrays, self._record, self._unpacked = arrays, None, None
        self.dense = array_bytes(arrays)
        self.size = None
        if self.compressor is not None:
            model = wire.shared_tensors(arrays)
            packed = {name: packed_size(model[name], name, self.compressor, self.uncompressed) for name in arrays}
            packed |= dict.fromkeys(exact_arrays(model, self.uncompressed))
            self.size = sum(array_bytes(ArrayRecord({name: arrays[name]})) if n is None else n for name, n in packed.items())

    @property
    def record(self) -> ArrayRecord:
        """The packed model."""
        if self._record is None:
            # Another model gets another rotation, and one model the same, also after a resume.
            number = int(arrays_digest(self._arrays), 16) % 2**32
            compressor = None if self.compressor is None else self.compressor.for_round(number)
            model = wire.shared_tensors(self._arrays)
            self._record = change_record(change_to(model, Replica.empty(), compressor, self.uncompressed))
        return self._record

    @property
    def unpacked(self) -> ArrayRecord:
        """The dense model that a node gets from `record`."""
        if self._unpacked is None:
            empty = Replica.empty()
            change = {name: part_of(array, name, empty) for name, array in self.record.items()}
            self._unpacked = model_record(empty.after(change))
        return self._unpacked


_MOST_FOR_A_REPLICA = 1.5
"""Dense models that a dense replica may cost: half types are kept in single precision, which is twice as much."""


class Contents:
    """The model of a round, as it can travel.

    Parameters
    ----------
    downlink : Downlink, optional
        What may be sent.
    key : str
        Of the model's ArrayRecord in the messages.

    Attributes
    ----------
    ring : Ring or None
        The replica with its last changes; None where there is none.
    """

    ring: Ring | None
    _snapshot: ArrayRecord | None

    def __init__(self, downlink: Downlink | None, key: str) -> None:
        self.key = key
        self._downlink = downlink
        self._shot = Shot(downlink)
        self.forget()

    def forget(self) -> None:
        """Begin a replica that no node holds."""
        self.ring = Ring(self._downlink) if self._downlink is not None and self._downlink.rungs else None
        self._snapshot = None

    def take(self, arrays: ArrayRecord, *, moved: bool, step: float | None) -> bool:
        """Take the model of a round.

        Parameters
        ----------
        arrays : ArrayRecord
            The model, w.
        moved : bool
            Whether it is another than the last one: then the replica follows it.
        step : float or None
            What the lag of the replica is measured in.

        Returns
        -------
        bool
            Whether the replica begins anew, because the model has other arrays than it had.
        """
        self._shot.aim(arrays)
        self._snapshot = None
        if self.ring is None or not moved:
            return False
        if anew := not self.ring.fits(model := wire.shared_tensors(arrays)):
            LOG.warning("\t> the model has other arrays than it had: the replica begins anew")
            self.forget()
        self.ring.advance(model, step, self._shot.size or self._shot.dense)
        return anew

    def sizes(self, base: Held) -> dict[Form, int | None]:
        """Return the bytes of each form for a node that holds a version, as `cheapest` wants them."""
        chain = None if self.ring is None else self.ring.chain(base)
        changes = None if chain is None else array_bytes(chain)
        return {Form.REPLICA: changes, Form.QUANTISED: self._shot.size, Form.DENSE: self._shot.dense}

    def of(self, content: RecordDict, form: Form, base: Held | None) -> RecordDict:
        """Return a message's content with the model in a form.

        Parameters
        ----------
        content : RecordDict
            A strategy's, with the dense model.
        form : Form
            One of which `sizes` says that it can be made.
        base : Held or None
            The version that changes build on.

        Returns
        -------
        RecordDict
            A new one. The dense form is the replica, to be kept, where that is no larger than the model; else ``content``.
        """
        chain = None if self.ring is None or base is None else self.ring.chain(base)
        if self.ring is not None and base is not None and chain is not None:
            return with_model(content, Header.between(self.key, base, self.ring.held), chain)
        if form is Form.QUANTISED:
            return with_model(content, Header(form=form, key=self.key), self._shot.record)
        return self._dense(content)

    def _dense(self, content: RecordDict) -> RecordDict:
        if self.ring is None or not self.ring.held.version:
            return content
        self._snapshot = self._snapshot or snapshot_record(self.ring.replica)  # one for all nodes of a round
        if array_bytes(self._snapshot) > _MOST_FOR_A_REPLICA * self._shot.dense:
            return content
        held, dtypes = self.ring.held, narrow_dtypes(self.ring.replica)
        header = Header(form=Form.DENSE, key=self.key, version=held.version, digest=held.digest, dtypes=dtypes)
        return with_model(content, header, self._snapshot)

    def lose_snapshot(self) -> None:
        """Let go of the dense copy that a round may have made."""
        self._snapshot = None

    def model_of(self, message: Message) -> ArrayRecord | None:
        """Return the dense model that a node gets from a message of this round; None where the message has none.

        For whoever sees all that the server does, as the adversary of a simulation.
        """
        content = message.content
        if HEADER not in content:
            plain = content.get(self.key)
            return plain if isinstance(plain, ArrayRecord) else None
        if self.ring is None or Header.read(content[HEADER]).form is Form.QUANTISED:
            return self._shot.unpacked
        return self.ring.model
