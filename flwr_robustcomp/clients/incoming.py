"""The client's end of the downlink: decode the server's model, and keep the node's copy of it (the replica) up to date."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp._internal.heap import is_huge
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.clients import initial_arrays
from flwr_robustcomp.clients.node import array_records
from flwr_robustcomp.clients.state.folder import filed_now, is_mapped, release_pages
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.migrations.node_state import upgraded_replica, upgraded_replica_record
from flwr_robustcomp.wire import bundle
from flwr_robustcomp.wire.downlink.config import Form
from flwr_robustcomp.wire.downlink.records import (
    HEADER,
    HELD,
    NOTHING,
    RESEND,
    UNPACKED,
    Acknowledgement,
    Header,
    Held,
    Kept,
    Resend,
    array_bytes,
    arrays_after,
    arrays_digest,
    detach_dtypes,
    has_downlink,
    read_change,
    read_changes,
    read_snapshot,
    references_in,
    shares_data,
    snapshot_record,
)
from flwr_robustcomp.wire.downlink.replica import Replica
from flwr_robustcomp.wire.flower import LOG, private_copy
from flwr_robustcomp.wire.flower.containers import config_in, config_of, private_record, record_of
from flwr_robustcomp.wire.npy import stored_bytes
from flwr_robustcomp.wire.old_api_records import EVALUATE_MODEL, FIT_MODEL
from flwr_robustcomp.wire.shared import shared_record

ARRAYS = "robustcomp.replica.arrays"
"""Name of the ArrayRecord in `Context.state` with the node's copy of the global model, whose version is stored separately."""


@dataclass(frozen=True)
class Received:
    """The global model as decoded from the server's message, and the records with which the node keeps a copy of it.

    ``key`` names the model's ArrayRecord in the message. ``kept`` holds the records to store in `Context.state`, and ``held``
    is the version of the model in them.
    """

    key: str  # of its ArrayRecord in the message
    model: ArrayRecord  # dense; shared with other nodes of the process, and not to be written to
    held: Held  # the node's new replica version, to report to the server
    kept: Mapping[str, ArrayRecord | ConfigRecord]  # the records to store in `Context.state`

    def acknowledgement(self) -> ConfigRecord:
        """Return the record with which the node's reply reports its new version."""
        return _acknowledgement(self.held).copy()


class Unreadable(Exception):
    """The node cannot decode the server's model; ``held`` is the version of the model that the node still has."""

    def __init__(self, why: str, held: Held) -> None:
        super().__init__(why)
        self.held = held


_LARGEST_INDEX = 1 << 26
"""The size limit in bytes of the table of contents of a bundle (many Arrays sent as one); fits half a million arrays."""


def with_arrays(message: Message, handle: Callable[[Message], Message]) -> Message:
    """Call ``handle`` on a message after splitting its bundles (many Arrays sent as one), in place, into separate Arrays.

    The reply is bundled in turn if the server has announced that it reads bundles.
    """
    for key in message.content.keys() & {FIT_MODEL, EVALUATE_MODEL}:  # the old API keeps only bytes and a stype
        record = message.content[key]
        if isinstance(record, ArrayRecord) and [array.stype for array in record.values()] == [bundle.STYPE]:
            arrays = bundle.read(bundle.record_of(*stored_bytes(record).values()), _LARGEST_INDEX)
            arrays, app_dtypes = detach_dtypes(arrays)
            model = wire.for_app(_unpacked(arrays), app_dtypes)
            message.content = private_copy(RecordDict({**message.content, key: model}))
            return _marking_errors(handle, message)
    if not reads_bundles(message.content):
        return handle(message)
    message.content = bundle.unbundled(message.content, _LARGEST_INDEX)
    wire.offer.withdraw(message.content, wire.offer.BUNDLES)
    reply = _marking_errors(handle, message)
    if not reply.has_error():
        bundle_reply(reply)
    return reply


def reads_bundles(content: RecordDict) -> bool:
    """Whether the server has announced in a message that it reads bundles."""
    return config_in(content, wire.ROUND_RECORD).get(wire.offer.BUNDLES) == 1


def bundle_reply(reply: Message) -> None:
    """Bundle the records of a reply that have many arrays, and tell the server that this node reads bundles too."""
    reply.content = bundle.bundled(reply.content)
    reply.content[bundle.READS] = config_of({})


def _marking_errors(handle: Callable[[Message], Message], message: Message) -> Message:
    """Return ``handle(message)``; if it raises or replies with an error, add to the error that the model was decoded.

    Without this note, the server would suspect that the node lacks the mod that decodes compressed models.
    """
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
    """Decompress the message's model in place, call ``handle``, and tell the server which model version the node now holds.

    If the model cannot be decoded, ``handle`` is not called and the reply asks the server to resend it.
    """
    refers = bool(references_in(message.content))
    if not refers and HELD not in context.state:
        initial_arrays.warn_if_unused(context)
    try:
        content = _resolved(message.content, context) if refers else message.content  # may call the app's function
        received = receive(content, context.state)
        del content  # the arrays that were found take as much memory as the model
    except initial_arrays.Lacking as error:
        return _ask_again(message, _held_version(context.state), error, lacks=error.digests)
    except Unreadable as error:
        LOG.warning("The model cannot be read, and is asked for again: %s", error)
        return _ask_again(message, error.held, error)
    wire.offer.withdraw(message.content, wire.offer.KEEP)
    if received is None:
        return handle(message)
    received = _from_its_file(received)
    message.content[received.key] = private_record(received.model)
    message.content.pop(HEADER, None)
    answer = _marking_errors(handle, message)
    if not answer.has_error():  # an error reply cannot report a new version, so the node keeps the old one
        context.state.update(received.kept)
        answer.content[HELD] = received.acknowledgement()
    return answer


def _from_its_file(received: Received) -> Received:
    """Move a huge model to the state folder, if it is the replica itself. `call_with_own_copy` then serves the app."""
    replica = received.kept.get(ARRAYS)
    if not (isinstance(replica, ArrayRecord) and is_huge(array_bytes(replica)) and shares_data(replica, received.model)):
        return received
    mapped = filed_now(ARRAYS, replica)
    if is_mapped(mapped):
        _VERSION.clear()
    return replace(received, model=mapped, kept={**received.kept, ARRAYS: mapped})


@functools.lru_cache(maxsize=1)
def _acknowledgement(held: Held) -> ConfigRecord:
    return Acknowledgement(version=held.version, digest=held.digest).record()


def _resolved(content: RecordDict, context: Context) -> RecordDict:
    arrays = {key: initial_arrays.resolved(record, context) for key, record in content.array_records.items()}
    return RecordDict({**content, **arrays})


def _ask_again(message: Message, held: Held, why: Exception, *, lacks: tuple[str, ...] = ()) -> Message:
    resend = Resend(version=held.version, digest=held.digest, why=str(why)[:200], lacks=lacks)
    return Message(RecordDict({RESEND: resend.record()}), reply_to=message)


def receive(content: RecordDict, state: RecordDict) -> Received | None:
    """Decode the server's model, given the node's ``state`` with its copy of an earlier one. Changes neither argument.

    Returns None for an uncompressed model that the node need not keep. Raises `Unreadable` if the message is malformed, or is a
    difference from a model version that the node lacks.
    """
    if HEADER not in content:
        if not has_downlink(content):
            return None
        return _read_kept(content)
    held = _held_version(state)
    try:
        header = Header.read(content[HEADER])
        arrays = content.get(header.key)
        if not isinstance(arrays, ArrayRecord):
            raise WireError(f"{header.key[:64]!r} must be an ArrayRecord, got {type(arrays).__name__}")
        arrays, app_dtypes = detach_dtypes(arrays)
        if header.form is Form.DENSE:
            raise WireError(f"form must be {Form.REPLICA} or {Form.QUANTISED}, got {header.form}")
        read = _read_changes if header.form is Form.REPLICA else _read_whole
        received = read(header, arrays, held, state)
        return replace(received, model=wire.for_app(received.model, app_dtypes)) if app_dtypes else received
    except WireError as error:
        raise Unreadable(str(error), held) from error


def _read_kept(content: RecordDict) -> Received | None:
    """Read an uncompressed model that the server asks the node to store; None if not asked, or if it fails its hash check."""
    try:
        header = Header.model_validate_json(str(wire.offer.offered(content, wire.offer.KEEP)))
        arrays = content.array_records[header.key]
        received = _decode_once(header, lambda: [Replica(header.version, wire.npy.shared_model(arrays).views)])
    except (KeyError, ValueError) as error:
        LOG.debug("The model is not kept as a replica: %s", error)
        return None
    return replace(received, model=arrays)


def _read_whole(header: Header, arrays: ArrayRecord, held: Held, state: RecordDict) -> Received:
    if held.version < header.base:
        raise WireError(f"the message builds on version {header.base} or a later one, this node holds {held}")
    return _decode_once(header, lambda: _changed([arrays], state, held if header.base else NOTHING))


def _unpacked(arrays: ArrayRecord) -> ArrayRecord:
    """Decode a whole model that the node does not keep, once for all nodes of the process."""
    return _UNPACKED_MODEL.get([], arrays_digest(arrays), lambda: snapshot_record(read_change(arrays, Replica.empty())))


def _read_changes(header: Header, arrays: ArrayRecord, held: Held, state: RecordDict) -> Received:
    # A node whose last reply was lost or late holds a later version than the server knows of.
    is_current = (held.version, held.digest) == (header.version, header.digest)
    ahead = is_current or 0 < header.base < held.version < header.version
    if header.base and header.source != held and not ahead:  # every node can build on version 0
        raise WireError(f"the message builds on {header.source}, this node holds {held}")

    def decoded() -> Iterator[Replica]:
        changes = [] if is_current else read_changes(arrays, header)[held.version - header.base if ahead else 0 :]
        return _changed(changes, state, held if header.base or ahead else NOTHING)

    return _decode_once(header, decoded)


def _changed(changes: Sequence[Mapping[str, Array]], state: RecordDict, base: Held) -> Iterator[Replica]:
    """Yield the parts of the model that ``changes`` make of the node's replica, or of none if ``base`` is `NOTHING`."""
    if not base.version:
        yield from arrays_after(changes, Replica.empty())
        return
    for part in arrays_after(changes, _replica_in(state, base)):
        yield part
        release_pages(array_records(state)[ARRAYS])


_UNPACKED_MODEL: OneSlot[ArrayRecord] = OneSlot()
_VERSION: OneSlot[Received] = OneSlot()
"""The version of the model that this process has decoded last. Its digest identifies the content."""


def _decode_once(header: Header, decode: Callable[[], Iterable[Replica]]) -> Received:
    """Return the version that a header names, from the parts that ``decode`` gives unless this process has it already."""
    received = _VERSION.get([], (header.key, header.target), lambda: _verified(decode(), header))
    return replace(received, kept={ARRAYS: received.model, HELD: private_record(received.kept[HELD])})


def _verified(parts: Iterable[Replica], header: Header) -> Received:
    """Serialise the ``parts`` of a model as they are decoded; `WireError` unless it has the hash in the server's header."""
    wire.npy.forget_model()
    written: dict[str, Array] = {}
    for part in parts:
        written.update(shared_record(snapshot_record(part)).items())
    arrays = record_of(written.items())
    held = Held(version=header.version, digest=read_snapshot(arrays, header.version).digest)
    if held != header.target:
        raise WireError(f"the message makes {header.target}, this node got {held}")
    return Received(header.key, arrays, held, {ARRAYS: arrays, HELD: Kept(**held.model_dump()).record()})


def _held_version(state: RecordDict) -> Held:
    """Return the version and hash of the node's copy of the model; `NOTHING` if the copy is missing or of unknown format."""
    if HELD not in state:
        return NOTHING
    try:
        kept = Kept.read(upgraded_replica_record(state[HELD]))
    except WireError as error:
        LOG.warning("Replica dropped, of another format than this version's: %s", error)
        return NOTHING
    if isinstance(state.get(ARRAYS), ArrayRecord):
        return kept.held
    return NOTHING


def _replica_in(state: RecordDict, held: Held) -> Replica:
    """Load the node's copy of the global model, whose version is ``held``; raise `WireError` if it is missing or unreadable."""
    arrays = state.get(ARRAYS)
    if not isinstance(arrays, ArrayRecord):
        raise WireError("the replica is gone")
    return upgraded_replica(read_snapshot(arrays, held.version), state[HELD])
