"""The client's end of the downlink: opening bundles, unpacking the model and keeping the replica."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp._internal.device import on_cpu
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.downlink.config import Form
from flwr_robustcomp.downlink.records import (
    HEADER,
    HELD,
    NOTHING,
    RESEND,
    UNPACKED,
    Header,
    Held,
    Kept,
    Resend,
    arrays_digest,
    has_downlink,
    model_record,
    narrow_dtypes,
    read_change,
    read_changes,
    read_model,
    read_snapshot,
    snapshot_record,
)
from flwr_robustcomp.downlink.replica import Replica
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.protocol import bundling
from flwr_robustcomp.protocol.old_api_records import EVALUATE_MODEL, FIT_MODEL
from flwr_robustcomp.wire.dense import stored_bytes
from flwr_robustcomp.wire.shared import shared_record

__all__ = ["ARRAYS", "Received", "Unreadable", "receive", "with_arrays", "with_model"]

ARRAYS = "robustcomp.replica.arrays"
"""Name of the ArrayRecord in `Context.state` that keeps the replica; the record `HELD` beside it says which version it is."""


@dataclass(frozen=True)
class Received:
    """A model that came packed."""

    key: str  # of its ArrayRecord in the message
    model: ArrayRecord  # dense; shared with other nodes of the process, and not to be written to
    held: Held  # what the node holds from now on, to be told to the server
    kept: Mapping[str, ArrayRecord | ConfigRecord]  # what the node keeps of it, by the names in `Context.state`


class Unreadable(Exception):
    """A model that this node cannot read; says what the node holds."""

    def __init__(self, why: str, held: Held) -> None:
        super().__init__(why)
        self.held = held


_LARGEST_INDEX = 1 << 26
"""Bytes of a bundle's index; enough for half a million arrays."""


def with_arrays(message: Message, handle: Callable[[Message], Message]) -> Message:
    """Open a message's bundles in place, let ``handle`` answer it, and bundle the reply if the server reads that."""
    for key in message.content.array_records.keys() & {FIT_MODEL, EVALUATE_MODEL}:  # the old API keeps only bytes and a stype
        record = message.content.array_records[key]
        if [array.stype for array in record.values()] == [wire.bundle.STYPE]:
            arrays = wire.bundle.read(wire.bundle.record_of(*stored_bytes(record).values()), _LARGEST_INDEX)
            message.content = private_copy(RecordDict({**message.content, key: _unpacked(arrays)}))
            return _marking_errors(handle, message)
    if message.content.config_records.get(wire.ROUND_RECORD, ConfigRecord()).get(wire.offer.BUNDLES) != 1:
        return handle(message)
    message.content = bundling.unbundled(message.content, _LARGEST_INDEX)
    wire.offer.withdraw(message.content, wire.offer.BUNDLES)
    reply = _marking_errors(handle, message)
    if not reply.has_error():
        reply.content = bundling.bundled(reply.content)
        reply.content[bundling.READS] = ConfigRecord()
    return reply


def _marking_errors(handle: Callable[[Message], Message], message: Message) -> Message:
    """Answer an unpacked message, and add `UNPACKED` to the text of an error. An exception keeps its type and traceback."""
    try:
        reply = handle(message)
    except Exception as error:
        if UNPACKED not in str(error):
            if isinstance(error, OSError) and error.strerror:
                error.strerror += UNPACKED
            elif all(isinstance(argument, str) for argument in error.args[:1]):
                error.args = ("".join(error.args[:1]) + UNPACKED, *error.args[1:])
        raise
    if reply.has_error() and UNPACKED not in str(reply.error.reason):
        reply.error = Error(reply.error.code, f"{reply.error.reason or ''}{UNPACKED}")
    return reply


def with_model(message: Message, context: Context, handle: Callable[[Message], Message]) -> Message:
    """Unpack the message's model in place, let ``handle`` answer it, and tell the server what the node holds.

    Where the model cannot be read, the answer asks for it again, and ``handle`` is not called.
    """
    try:
        with on_cpu():
            received = receive(message.content, context.state)
    except Unreadable as error:
        LOG.warning("The model cannot be read, and is asked for again: %s", error)
        resend = Resend(version=error.held.version, digest=error.held.digest, why=str(error)[:200])
        return Message(RecordDict({RESEND: resend.record()}), reply_to=message)
    wire.offer.withdraw(message.content, wire.offer.KEEP)
    if received is None:
        return handle(message)
    message.content[received.key] = private_copy(RecordDict({received.key: received.model}))[received.key]
    message.content.pop(HEADER, None)
    answer = _marking_errors(handle, message)
    if not answer.has_error():  # an error does not say what the node holds, so that it then holds what it held
        context.state.update(received.kept)
        answer.content[HELD] = received.held.record()
    return answer


def receive(content: RecordDict, state: RecordDict) -> Received | None:
    """Read the model of a message; None where it is neither packed nor to be kept. Neither argument is changed.

    Raises `Unreadable` if the node does not hold what the message builds on, or if no honest server sends such a message.
    """
    if HEADER not in content:
        return _read_kept(content) if has_downlink(content) else None
    held = _held(state)
    try:
        header = Header.read(content[HEADER])
        arrays = content.get(header.key)
        if not isinstance(arrays, ArrayRecord):
            raise WireError(f"{header.key[:64]!r} must be an ArrayRecord, got {type(arrays).__name__}")
        return _READERS[header.form](header, arrays, held, state)
    except WireError as error:
        raise Unreadable(str(error), held) from error


def _read_kept(content: RecordDict) -> Received | None:
    """Keep a dense model as the replica. If somebody changed it on the way, it passes as any dense model does."""
    try:
        header = Header.model_validate_json(str(wire.offer.offered(content, wire.offer.KEEP)))
        arrays = content.array_records[header.key]
        received = _received(header, lambda: _checked(read_model(arrays, header.version), header))
    except (KeyError, ValueError) as error:
        LOG.debug("The model is not kept as a replica: %s", error)
        return None
    return replace(received, model=arrays)


def _read_quantised(header: Header, arrays: ArrayRecord, held: Held, state: RecordDict) -> Received:
    if not header.version:
        return Received(header.key, _unpacked(arrays), held, {})  # a replica that it holds may be built upon later
    return _received(header, lambda: _checked(replace(read_change(arrays, Replica.empty()), version=header.version), header))


def _unpacked(arrays: ArrayRecord) -> ArrayRecord:
    return _QUANTISED.get([], arrays_digest(arrays), lambda: model_record(read_change(arrays, Replica.empty())))


def _read_replica(header: Header, arrays: ArrayRecord, held: Held, state: RecordDict) -> Received:
    # A node whose last reply was lost or late holds a later version than the server knows of.
    there = held == header.target or 0 < header.base < held.version < header.version
    if header.base and header.source != held and not there:  # from version 0 on anybody can build
        raise WireError(f"the message builds on {header.source}, this node holds {held}")
    changes = [] if held == header.target else read_changes(arrays, header)[held.version - header.base if there else 0 :]

    def make() -> _Version:
        replica = _replica_in(state, held) if header.base or there else Replica.empty()
        for change in changes:
            replica = read_change(change, replica)
        return _checked(replica, header)

    return _received(header, make)


def _read_snapshot(header: Header, arrays: ArrayRecord, held: Held, state: RecordDict) -> Received:
    return _received(header, lambda: _checked(read_snapshot(arrays, header.version, header.dtypes), header))


_READERS = {Form.QUANTISED: _read_quantised, Form.REPLICA: _read_replica, Form.DENSE: _read_snapshot}


@dataclass(frozen=True)
class _Version:
    """A version as a node keeps it, and the model that it stands for; one object for all nodes of a process that hold it."""

    arrays: ArrayRecord
    dtypes: tuple[str, ...]
    model: ArrayRecord


_QUANTISED: OneSlot[ArrayRecord] = OneSlot()
_VERSION: OneSlot[_Version] = OneSlot()


def _received(header: Header, make: Callable[[], _Version]) -> Received:
    # The digest says what a version holds, so that a version that this process has made need not be made again.
    held = header.target
    version = _VERSION.get([], held, make)
    kept = Kept(version=held.version, digest=held.digest, dtypes=version.dtypes)
    return Received(header.key, version.model, held, {ARRAYS: version.arrays, HELD: kept.record()})


def _checked(replica: Replica, header: Header) -> _Version:
    """Return a replica to be kept, if it is the server's."""
    same = replica.digest == header.digest if header.checksum is None else replica.checksum == header.checksum
    if not same or replica.version != header.version:
        got = Held(version=replica.version, digest=replica.digest)
        raise WireError(f"the message makes {header.target}, this node got {got}")
    arrays = shared_record(snapshot_record(replica))
    dtypes = narrow_dtypes(replica)
    return _Version(arrays, dtypes, model_record(replica) if dtypes else arrays)


def _held(state: RecordDict) -> Held:
    """Return which version a node holds; none where what it keeps is not of this format, which it then says."""
    if HELD not in state:
        return NOTHING
    try:
        kept = Kept.read(state[HELD])
    except WireError as error:
        LOG.warning("Replica dropped, of another format than this version's: %s", error)
        return NOTHING
    return kept.held if isinstance(state.get(ARRAYS), ArrayRecord) else NOTHING


def _replica_in(state: RecordDict, held: Held) -> Replica:
    """Return the replica that a node keeps; `WireError` if it cannot be read, which a dense one from the server mends."""
    arrays = state.get(ARRAYS)
    if not isinstance(arrays, ArrayRecord):
        raise WireError("the replica is gone")
    return read_snapshot(arrays, held.version, Kept.read(state[HELD]).dtypes)
