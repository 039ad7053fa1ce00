"""The checks that every reply must pass (sender, duplicates, size, metrics), and the accepted `Update`.

An `Inbox` takes a round's replies as they arrive, with results that are independent of their order.
"""

from __future__ import annotations

import math
import operator
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Self, TypeVar, cast

from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.defence.update import Metrics
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import NodeError, WireError, WorkerError, in_words, where
from flwr_robustcomp.strategies.report import STRANGERS
from flwr_robustcomp.strategies.streaming.stream import Stream
from flwr_robustcomp.wire import bundle
from flwr_robustcomp.wire.flower import LOG, SERVER_NODE_ID, Metadata

T = TypeVar("T")

RESERVED = "robustcomp."
"""Prefix of the metric names that are reserved for the plugin; clients may not use it."""

_MAX_WEIGHT = 2**53
"""Largest accepted example count; larger integers are not exact as floats."""

_MAX_DROPPED_NAMES = 64  # that a report keeps
_MAX_DROPPED_NAME = 256  # characters of each


class Rejected(Exception):
    """Raised when a reply fails validation. `Inbox` catches it and records a `Rejection`."""

    def __init__(self, reason: Reason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


# -- senders and duplicates ----------------------------------------------------------------------------------------------


def sender(message: Message, asked: Mapping[str, int]) -> int:
    """Return the id of a reply's sender; raise `Rejected` unless it is a 64-bit integer.

    An error from the SuperLink is attributed to the addressed node; ``asked`` maps message ids to node ids.
    """
    source = message.metadata.src_node_id
    if source == SERVER_NODE_ID and message.has_error():
        source = asked.get(message.metadata.reply_to_message_id, source)
    try:
        node = int(operator.index(source))  # a custom Grid may use NumPy integers
    except TypeError:
        node = None
    if node is None or not -(2**63) <= node < 2**64:
        raise Rejected(Reason.UNREADABLE, f"the sender must be a node id, got {shown(source)}")
    return node


def rejections(node_id: int, messages: Sequence[Message], error: Exception) -> list[Rejection]:
    """Convert an exception from reading a node's replies into one `Rejection`, or one per message for error replies.

    An unexpected exception, such as a decoder's bug, rejects the reply instead of ending the run. The debug log gets its
    traceback without the exception's text, which may quote the reply.
    """
    if isinstance(error, Rejected) and error.reason is Reason.ERROR_REPLY:
        return [Rejection(node_id, error.reason, _error_of(message), _code_of(message)) for message in messages]
    if isinstance(error, Rejected):
        return [Rejection(node_id, error.reason, str(error))]
    rejection = Rejection(node_id, Reason.UNREADABLE, in_words(error))
    LOG.debug("a reply of node %d could not be read: %s\n%s", node_id, rejection.detail, where(error))
    return [rejection]


def check_asked(message: Message, node_id: int, requests: Mapping[int, Metadata]) -> None:
    """Raise `Rejected` if the node was not sampled, or the reply does not answer this round's request.

    If the Grid wrote no message id into the request, only the message type is compared.
    """
    metadata, request = message.metadata, requests.get(node_id)
    if request is None:
        raise Rejected(Reason.NOT_ASKED, "the node was not sampled in this round")
    if metadata.message_type != request.message_type:
        raise Rejected(Reason.NOT_ASKED, f"the reply is to a request of type {metadata.message_type[:64]!r}")
    if request.message_id and metadata.reply_to_message_id != request.message_id:
        raise Rejected(Reason.NOT_ASKED, "the reply is to another message than this round's")


def _error_of(message: Message) -> str:
    try:
        reason, code = message.error.reason, message.error.code
        if isinstance(reason, str) and reason:
            _, from_ray, words = reason.partition("ClientAppException occurred. Message: ")  # after Ray's own traceback
            return "the ClientApp failed: " + words.removesuffix("'>") if from_ray else reason
        return f"code {shown(code)}" if reason is None or reason == "" else f"reason {shown(reason)}, code {shown(code)}"
    except Exception:  # noqa: BLE001 - a malformed error still counts as an error
        return "an error that cannot be read"


def _code_of(message: Message) -> int | None:
    try:
        code = operator.index(message.error.code)
    except Exception:  # noqa: BLE001 - as above
        return None
    return code if abs(code) < 2**31 else None


@dataclass(slots=True)
class _Node(Generic[T]):
    """One node's replies in a round. At most one parsed value is kept, however many it sends."""

    contents: int = 0
    value: T | None = None
    fault: list[Rejection] = field(default_factory=list)
    errors: list[Rejection] = field(default_factory=list)

    @property
    def accepted(self) -> bool:
        """Whether the node sent exactly one reply, and that is valid."""
        return self.contents == 1 and not self.errors and not self.fault

    def rejections(self, node_id: int) -> list[Rejection]:
        """Return the node's rejections: its errors, a duplicate reply, or the fault of its only reply."""
        if not self.contents:
            return self.errors
        if (count := self.contents + len(self.errors)) > 1:
            return [Rejection(node_id, Reason.DUPLICATE, f"{count} replies in one round")]
        return self.fault


class Inbox(Generic[T]):
    """Parses the replies to ``requests`` with ``read`` as they arrive, and keeps the results instead of the messages.

    An exception in ``read`` rejects that reply. ``counts`` decides whether a result counts towards the replies that a round
    awaits.

    Duplicate replies from a node are all rejected. A node that sends only errors gets one rejection for each. Replies without a
    readable sender, and a failure of the stream itself, go under a placeholder node id; earlier replies are kept.
    """

    def __init__(
        self, requests: Mapping[int, Metadata], read: Callable[[int, Message], T], counts: Callable[[T], bool] = lambda _: True
    ) -> None:
        self._asked = {request.message_id: node for node, request in requests.items() if request.message_id}
        self._read = read
        self._counts = counts
        self._nodes: defaultdict[int, _Node[T]] = defaultdict(_Node)
        self._lost: list[Rejection] = []
        self._good = 0
        self.came: dict[int, float] = {}  # when each node first replied, whatever it sent, by `time.monotonic`

    def take_all(self, replies: Iterable[Message], enough: int | None = None) -> None:
        """Parse replies as they arrive. If ``replies`` is a `Stream`, stop waiting for more after ``enough`` valid ones."""
        try:
            for message in replies:
                self.take(message)
                if enough is not None and self._good >= enough and isinstance(replies, Stream):
                    replies.stop()
        except (NodeError, WorkerError):  # a fault of a simulation's engine, which must not pass for one of its nodes
            raise
        except Exception as error:  # noqa: BLE001 - the Grid failed in the middle of the stream
            self._lost += rejections(STRANGERS, [], error)

    def take(self, message: Message) -> None:
        """Parse one reply, and record its value or its rejection."""
        try:
            node_id = sender(message, self._asked)
        except Exception as error:  # noqa: BLE001 - a bad reply must affect only itself
            self._lost += rejections(STRANGERS, [message], error)
            return
        self.came.setdefault(node_id, time.monotonic())
        node = self._nodes[node_id]
        before = self._is_good(node)
        try:
            if message.has_error():
                node.errors += rejections(node_id, [message], Rejected(Reason.ERROR_REPLY, ""))
            else:
                node.contents += 1
                node.value = self._read(node_id, message)
        except Exception as error:  # noqa: BLE001 - as above
            node.contents = max(1, node.contents)
            node.fault = rejections(node_id, [message], error)
        self._good += self._is_good(node) - before

    def _is_good(self, node: _Node[T]) -> bool:
        return node.accepted and self._counts(cast("T", node.value))

    def close(self) -> tuple[list[T], list[Rejection]]:
        """Return the accepted values and the rejections, both sorted by node id."""
        values: list[T] = []
        rejected = list(self._lost)
        for node_id, node in sorted(self._nodes.items()):
            if node.accepted:
                values.append(cast("T", node.value))
            else:
                rejected += node.rejections(node_id)
        return values, sorted(
            rejected, key=lambda rejection: (rejection.node_id, rejection.reason, rejection.detail, rejection.code or 0)
        )


# -- metrics -------------------------------------------------------------------------------------------------------------


def read_metrics(
    record: Mapping[str, Any], weight_key: str, weight_required: bool, *, ours: Collection[str] = ()
) -> tuple[Metrics, list[str]]:
    """Validate a client's metrics; return the finite ones, and the names of those dropped.

    NaN does not reject a reply, since honest metrics can be undefined (AUC with one class). An example count outside [0, 2^53]
    is dropped too, or raises `Rejected` if ``weight_required``. Badly named or non-numeric metrics always raise it.
    ``ours`` lists the reserved names that are allowed.
    """
    metrics: Metrics = {}
    dropped: list[str] = []
    for name, value in record.items():
        if not name.isprintable():  # Flower logs a round's metrics under the names that clients chose
            raise Rejected(Reason.METRICS, f"the name of a metric must be printable, got {name[:64]!r}")
        if name.startswith(RESERVED) and name not in ours:
            raise Rejected(Reason.METRICS, f"the names of metrics under {RESERVED!r} are the server's own, got {name[:64]!r}")
        numbers = value if isinstance(value, list) else (value,)
        if not all([isinstance(number, int | float) and not isinstance(number, bool) for number in numbers]):
            raise Rejected(Reason.METRICS, f"metric {name[:64]!r} must be numbers")
        plausible = name != weight_key or (not isinstance(value, list) and 0 <= value <= _MAX_WEIGHT)
        if plausible and are_finite(numbers):
            metrics[name] = value
        else:
            dropped.append(name[:_MAX_DROPPED_NAME])
    if weight_required and weight_key not in metrics:
        got = shown(record.get(weight_key))
        raise Rejected(Reason.METRICS, f"metric {weight_key!r} must be one number in [0, 2**53], got {got}")
    return metrics, dropped


def counted_drops(dropped: Iterable[str]) -> dict[str, int]:
    """Count the dropped metrics by name. Clients choose the names, so all but the 64 most frequent are pooled."""
    counts = Counter(dropped)
    named = dict(sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:_MAX_DROPPED_NAMES])
    rest = counts.total() - sum(named.values())
    return {**named, "(others)": rest} if rest else named


def shown(value: object) -> str:
    """Describe an untrusted value briefly for a rejection message, without converting a large one to text (which can raise)."""
    if isinstance(value, int) and value.bit_length() > 64:
        return f"an integer of {value.bit_length()} bits"
    if isinstance(value, list | str | bytes):
        return f"a {type(value).__name__} of {len(value)}"
    return str(value) if value is None or isinstance(value, int | float) else f"a {type(value).__name__}"


def are_finite(numbers: Iterable[int | float]) -> bool:
    """Whether numbers are finite as floats; an int may be too large for one."""
    try:
        return all(map(math.isfinite, numbers))
    except OverflowError:
        return False


# -- sizes ---------------------------------------------------------------------------------------------------------------


_MEBIBYTE = 1 << 20

_ENTRY = 256
"""Bytes of overhead charged per entry of a record, so that a reply's size limit also bounds its number of entries."""

_RECORD = 16 * _ENTRY
"""The same per record."""

_REMEDY = "robustcomp.policy.models_per_reply"


@dataclass(frozen=True, slots=True)
class Limits:
    """Size limits of a reply in bytes: in ``total``, and ``besides`` the data of Arrays and of ``bytes`` values.

    Names and numbers have their own limit, because they take many times their size once they are parsed.
    """

    total: int
    besides: int

    @classmethod
    def of(cls, arrays: Iterable[tuple[str, int]], models: float) -> Self:
        """Allow ``models`` times the bytes of a request's arrays, given with their names, and as many mebibytes."""
        sizes = list(arrays)
        besides = int(models * _MEBIBYTE) + sum(_ENTRY + len(name) for name, _ in sizes)
        return cls(int(models * sum(size for _, size in sizes)) + besides, besides)


@dataclass(slots=True)
class Size:
    """The measured size of a reply. Counting stops early once a limit is exceeded."""

    arrays: int = 0  # bytes of Array data and of ``bytes`` values
    besides: int = 0  # bytes of everything else
    overhead: int = 0  # the part of those that is only charged, and does not travel
    array_records: dict[str, ArrayRecord] = field(default_factory=dict)
    metric_records: list[MetricRecord] = field(default_factory=list)

    def within(self, limits: Limits) -> bool:
        """Whether the measured size is within the limits."""
        return self.besides <= limits.besides and self.arrays + self.besides <= limits.total


def echo_limits(request: RecordDict, models: float) -> Limits:
    """Return the size limits of a reply that holds no update. It may echo the request's arrays."""
    arrays = (item for record in request.array_records.values() for item in record.items())
    return Limits.of(((name, len(array.data)) for name, array in arrays), models)


def training_limits(layout: Layout, models: float) -> Limits:
    """Return a training reply's size limits, for ``models`` times the dense model."""
    slots = (*layout.compressed, *layout.uncompressed)
    return Limits.of(((slot.name, slot.shape.numel() * slot.dtype.itemsize) for slot in slots), models)


def size_of(message: Message, limits: Limits) -> Size:
    """Measure a reply's bytes, and stop as soon as a limit is exceeded."""
    size = Size()
    if message.has_error():
        return size
    for name, record in message.content.items():
        size.besides += _RECORD + len(name)
        size.overhead += _RECORD
        if isinstance(record, ArrayRecord):
            size.array_records[name] = record
        elif isinstance(record, MetricRecord):
            size.metric_records.append(record)
        for key, value in record.items():
            if not size.within(limits):
                break
            size.besides += _ENTRY + len(key)
            size.overhead += _ENTRY
            if isinstance(value, Array):
                size.arrays += len(value.data)
                size.besides += len(value.stype) + len(value.dtype) + 8 * len(value.shape)
            elif isinstance(value, bytes):
                size.arrays += len(value)
            elif isinstance(value, list):
                size.besides += _list_bytes(value, limits.besides)
            else:
                size.besides += _scalar_bytes(value)
        if not size.within(limits):
            break
    return size


def check_size(size: Size, limits: Limits) -> None:
    """Raise `Rejected` if a reply has too many bytes, or a bundle (arrays merged into one) that is not allowed."""
    if not size.within(limits):
        allowed = f"{limits.total} bytes, {limits.besides} of them in names and numbers"
        raise Rejected(Reason.SIZE, f"the reply is larger than {allowed}; if it is honest, raise {_REMEDY}")
    if bundles := list(filter(bundle.is_bundle, size.array_records.values())):
        try:
            for record in bundles:
                bundle.read(record, limits.besides)
        except WireError as error:
            raise Rejected(Reason.WIRE, str(error)) from error
        raise Rejected(Reason.WIRE, "a reply may hold bundles only where the server offers to read them")


def record_bytes(record: Mapping[str, Any]) -> int:
    """Return the bytes of a record's names and values. Flower's ``count_bytes`` raises on an empty text or list."""
    size = 0
    for name, value in record.items():
        if isinstance(value, Array):
            size += len(name) + len(value.data)
        elif isinstance(value, list):
            size += len(name) + sum(map(_scalar_bytes, value))
        else:
            size += len(name) + _scalar_bytes(value)
    return size


def _list_bytes(values: Sequence[object], most: int) -> int:
    """Return the size of a list in bytes; stop counting once it exceeds ``most``."""
    size = 8 * len(values)
    for value in values if size <= most else ():
        size += max(0, _scalar_bytes(value) - 8)
        if size > most:
            break
    return size


def _scalar_bytes(value: object) -> int:
    if isinstance(value, str | bytes):
        return len(value)
    return max(8, value.bit_length() // 8) if isinstance(value, int) else 8


# -- results -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Timing:
    """A round's timestamps: when its messages were ready, when its last reply was read, and when each node first replied."""

    asked_at: float
    read_at: float
    came: Mapping[int, float] = field(default_factory=dict)
