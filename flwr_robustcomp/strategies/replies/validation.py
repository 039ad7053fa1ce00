"""Validation of training replies against the round's request, and of the model that each node says it has chosen."""

from __future__ import annotations

import functools
import math
import mmap
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise
from typing import Any, cast

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.compressors.coding.masks import read_zeros
from flwr_robustcomp.compressors.coding.values import as_tensor, as_view, widened
from flwr_robustcomp.compressors.packing.exact import keeps_non_finite
from flwr_robustcomp.compressors.packing.layout import Layout, to_floats
from flwr_robustcomp.compressors.packing.packing import DELTA_METRIC, Span
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.defence.update import Group, Metrics, Update, combine_norms, sort_norm
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import WireError, printable
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.checks import (
    Inbox,
    Limits,
    Rejected,
    Size,
    Timing,
    are_finite,
    check_asked,
    check_size,
    counted_drops,
    read_metrics,
    shown,
    size_of,
    training_limits,
)
from flwr_robustcomp.wire import client_momentum
from flwr_robustcomp.wire.choice import Label
from flwr_robustcomp.wire.flower import LOG, Metadata, with_content
from flwr_robustcomp.wire.flower.containers import content_of, records_in
from flwr_robustcomp.wire.privacy import Spent


@dataclass(frozen=True)
class RoundRequest:
    """A training round's request: the model, layout and limits against which replies are validated."""

    layout: Layout
    spans: Sequence[Span]
    requests: Mapping[int, Metadata]  # by node, the message that its reply must answer
    norm_order: float | None = None  # of the norm that clients must report, if any
    weight_key: str = "num-examples"
    weight_required: bool = False
    arrays_key: str = "arrays"  # of the model's ArrayRecord, where a reply has several
    models: float = Policy.models_per_reply  # the size limit of a reply
    sort_order: float | None = None  # of the norm that updates will be sorted by: it is computed while others still train
    model: Mapping[str, Tensor] = field(default_factory=dict)  # w_t
    personal: Mapping[int, RoundRequest] = field(default_factory=dict)  # for the nodes that were sent another model
    groups: Sequence[Group] = ()  # one for each distinct model
    choices: Mapping[int, Mapping[str, RoundRequest]] = field(default_factory=dict)  # for the nodes that choose their model
    labels: Collection[str] = ()  # the entries in which their replies name it
    reads_padding: bool = False  # whether the nodes were offered zero padding
    reads_further_arrays: bool = False  # likewise, other arrays in the model's record, and deflated ones
    reads_zeros: bool = False  # likewise, masks of zeros
    reads_integers: bool = False  # likewise, a model of integers as it is
    has_model: bool = True  # false if no message has one, so that the replies hold no update
    without_model: Collection[int] = ()  # otherwise, the nodes whose messages have none
    other_records: Collection[str] = ()  # the names of the messages' ArrayRecords that are not the model
    has_correction: bool = False  # whether one of those is shaped like the model, as SCAFFOLD's control variate is
    _equal: dict[tuple[str, str], bool] = field(default_factory=dict, init=False, repr=False, compare=False)

    def of(self, node_id: int) -> RoundRequest:
        """Return the request to validate a node's reply against: a separate one if it got its own model, else ``self``."""
        return self.personal.get(node_id, self)

    @functools.cached_property
    def roles(self) -> Roles:
        """The roles of the model's arrays."""
        return Roles(self.model)

    @property
    def subspace(self) -> Subspace:
        """The subspace that the nodes are offered; the whole space unless the round is below one bit."""
        offers = (span.compressor.offered for span in self.spans if isinstance(span.compressor, Arraywise))
        return next(offers, None) or Subspace()

    def abstains(self, update: Update) -> bool:
        """Whether a reply to a model reports zero examples."""
        return self.has_model and update.metrics.get(self.weight_key) == 0

    def norm(self, update: Update, order: float) -> float:
        """Return the norm by which an update is ranked."""
        packed = [(span.compressor, payload) for span, payload in zip(self.spans, update.payloads, strict=True)]
        return sort_norm(packed, order, update.reported_norm)

    def are_equal(self, first: str, second: str) -> bool:
        """Whether two named arrays of the model are equal. The result is cached."""
        if (first, second) not in self._equal:
            left = self.model[first]
            right = self.model[second]
            self._equal[first, second] = left.dtype == right.dtype and torch.equal(left, right)
        return self._equal[first, second]

    @functools.cached_property
    def nodes(self) -> frozenset[int]:
        """The node ids that were asked."""
        return frozenset(self.requests)

    @functools.cached_property
    def limits(self) -> Limits:
        """The size limits of a reply."""
        return training_limits(self.layout, self.models)

    @functools.cached_property
    def readers(self) -> dict[str, wire.PackedReader]:
        """The parser of each compressed Array that a reply must hold, by name, in the model's order."""
        return {s.name or wire.MODEL_ARRAY: wire.PackedReader(s.compressor, s.shape, s.dtype) for s in self.spans}

    @functools.cached_property
    def names(self) -> frozenset[str]:
        """The names of the Arrays that a reply must hold."""
        return frozenset({*self.readers, *(slot.name for slot in self.layout.uncompressed)})


@dataclass(slots=True)
class ValidatedReplies:
    """A round's replies after validation. Fields shared with `RoundReport` have the same meaning.

    Updates and rejections are sorted by node id, so that no sum depends on the order of arrival. Abstentions are valid replies
    with zero examples: they are neither accepted nor rejected, but metrics functions see them.
    """

    accepted: list[Update] = field(default_factory=list)
    rejected: list[Rejection] = field(default_factory=list)
    bytes_from: Counter[int] = field(default_factory=Counter)
    privacy: dict[int, Spent] = field(default_factory=dict)
    bytes_outside_arrays: int = 0  # of names, numbers and texts
    asked: AbstractSet[int] = frozenset()
    late: tuple[int, ...] = ()
    staleness: dict[int, int] = field(default_factory=dict)
    norms: dict[int, float] = field(default_factory=dict)  # of `RoundRequest.sort_order`, computed as the updates came
    waited: float | None = None
    overdue: dict[int, float] = field(default_factory=dict)
    came: dict[int, float] = field(default_factory=dict)  # when each asked node first replied, by `time.monotonic`
    timing: Timing | None = None
    abstentions: list[Update] = field(default_factory=list)
    without_model: list[Update] = field(default_factory=list)  # from the nodes of `RoundRequest.without_model`
    older: set[int] = field(default_factory=set)  # nodes that name no release, or an older one (`wire.release`)
    too_old: set[int] = field(default_factory=set)  # nodes whose release is so old that they are rejected instead
    full_norms: dict[int, float] = field(default_factory=dict)  # the l2 norms of shortened stale updates, as they were sent
    spent: set[int] = field(default_factory=set)  # the nodes whose stale update was shortened to zero
    left_out: AbstractSet[int] = frozenset()  # the asked nodes that the operator has left out; nothing of theirs is kept

    @property
    def bytes_received(self) -> int:
        """The bytes of Array data in all replies."""
        return self.bytes_from.total()

    @property
    def abstained(self) -> tuple[int, ...]:
        """The ids of the nodes that reported zero examples, were sent no model, or are left out."""
        return (*(update.node_id for update in (*self.abstentions, *self.without_model)), *self.left_out)

    @property
    def voters(self) -> int:
        """The number of sampled nodes that did not abstain; the quorum is a fraction of it."""
        return len(self.asked) - len(self.abstained)

    @property
    def missing(self) -> int:
        """The number of late nodes, not counting those whose update from an earlier round is used instead."""
        return len(self.late) - len(self.staleness)

    @property
    def dropped_metrics(self) -> dict[str, int]:
        """For each metric, the number of accepted replies from which it was dropped as non-finite."""
        return counted_drops(name for update in self.accepted for name in update.dropped)

    def reject(self, reason: Reason, details: Mapping[int, str]) -> None:
        """Reject replies that had passed, in place. ``details`` is keyed by node id."""
        self.rejected += [Rejection(node, reason, why) for node, why in details.items()]
        self.accepted = [update for update in self.accepted if update.node_id not in details]
        self.without_model = [update for update in self.without_model if update.node_id not in details]


def validate(
    replies: Iterable[Message], expected: RoundRequest, enough: int | None = None, in_memory: float = math.inf
) -> ValidatedReplies:
    """Validate a training round's replies as they arrive, and sort them into accepted updates and rejections.

    If ``replies`` is a `Stream`, waiting ends after ``enough`` accepted ones. Payloads beyond ``in_memory`` bytes go to disk.
    Duplicate replies are rejected. An oversized reply is measured only up to its size limit, so ``bytes_received`` undercounts
    it.
    """
    validated = ValidatedReplies(asked=expected.nodes)
    overflow = Overflow(in_memory)

    def read(node_id: int, message: Message) -> Update:
        request = expected.of(node_id)
        size = size_of(message, request.limits)
        validated.bytes_from[node_id] += size.arrays
        validated.bytes_outside_arrays += size.besides - size.overhead
        if wire.release.is_too_old(message.content):
            validated.too_old.add(node_id)
        elif wire.release.is_older(message.content):
            validated.older.add(node_id)
        check_asked(message, node_id, request.requests)
        check_size(size, request.limits)  # before anything walks the content
        if (spent := wire.privacy.read(message.content)) is not None:
            validated.privacy[node_id] = spent
        if not request.has_model or node_id in expected.without_model:
            return _read_without_model(node_id, message, size, request)
        choice = ""
        if node_id in expected.choices:
            choice = _choice_in(message, size, expected.choices[node_id])
            request = expected.choices[node_id][choice]
        update = _read_update(node_id, message, size, request, choice)
        if expected.sort_order is not None:
            validated.norms[node_id] = request.norm(update, expected.sort_order)
        return overflow.put(update)

    inbox = Inbox(expected.requests, read, counts=lambda update: not expected.abstains(update))
    inbox.take_all(replies, enough)
    accepted, validated.rejected = inbox.close()
    for update in accepted:
        if update.node_id in expected.without_model:
            validated.without_model.append(update)
        elif expected.abstains(update):
            validated.abstentions.append(update)
        else:
            validated.accepted.append(update)
    validated.late = tuple(sorted(expected.nodes - inbox.came.keys()))
    validated.came = {node_id: when for node_id, when in inbox.came.items() if node_id in expected.nodes}
    return validated


def _read_without_model(node_id: int, message: Message, size: Size, expected: RoundRequest) -> Update:
    metrics: Metrics = {}
    dropped = []
    for record in size.metric_records:
        finite, not_finite = read_metrics(record, expected.weight_key, weight_required=False)
        metrics |= finite
        dropped += not_finite
    return Update(message, node_id, (), {}, None, metrics, dropped=tuple(dropped))


def _choice_in(message: Message, size: Size, choices: Collection[str]) -> str:
    """Return the name of the model that a reply has trained; `Rejected` unless that is one of the ``choices``."""
    named = [name for name in (wire.choice.read(message.content), *size.array_records) if name in choices]
    if len(named) != 1:
        raise Rejected(Reason.RECORDS, f"the reply must hold one of the models {list(choices)[:8]}. {wire.choice.REMEDY}")
    return named[0]


def _read_update(node_id: int, message: Message, size: Size, expected: RoundRequest, choice: str) -> Update:
    key, metrics = _model_and_metrics(size, choice if choice in size.array_records else expected.arrays_key)
    if not choice and wire.choice.RECORD in message.content:
        raise Rejected(Reason.RECORDS, f"the server has offered this node no choice. {wire.choice.REMEDY}")
    if key in expected.other_records and key != expected.arrays_key:
        remedy = f"name it in the strategy's arrayrecord_key. {wire.choice.REMEDY}"
        raise Rejected(Reason.RECORDS, f"the reply trains {key!r}, which is not the model: {remedy}")
    if wire.exact.FURTHER_RECORD in message.content and not expected.reads_further_arrays:
        raise Rejected(Reason.RECORDS, "the model's record may hold other arrays only if the server offers to read them")
    arrays = size.array_records[key]
    try:
        wire.release.check_node(message.content)
        exact_names, tied = wire.exact.read(message.content, expected.layout)
        padding = wire.exact.read_padding(message.content, expected.layout, offered=expected.reads_padding)
        untouched = wire.exact.read_untouched(message.content, expected.layout) if expected.reads_zeros else {}
        names = expected.names.union(exact_names.values())
        has_zeros = expected.reads_zeros and wire.zeros.is_listed(message.content)
        if has_zeros:
            names |= {wire.zeros.ARRAY}
        elif expected.reads_integers and arrays.keys() == expected.model.keys():
            arrays = _packed_integers(arrays, expected)
        if arrays.keys() != names:
            raise Rejected(Reason.ARRAYS, f"the reply {array_differences(sorted(names), arrays.keys())}")
        payloads = tuple([reader.read(arrays[name]) for name, reader in expected.readers.items()])
        buffers = {
            s.name: _read_buffer(s.name, arrays[s.name], s.sides, s.dtype_name, expected.model.get(s.name))
            for s in expected.layout.uncompressed
        }
        exact = {name: _read_exact(arrays[sent_as], name, expected) for name, sent_as in exact_names.items()}
        zeros = wire.zeros.read(message.content, arrays[wire.zeros.ARRAY], expected.layout) if has_zeros else {}
        for name in (name for name, mask in zeros.items() if mask):
            read_zeros(zeros[name], as_view(expected.model[name]))
        rest = _without_model(message, size.array_records[key])
        deflated = _inflate(rest.content, size, expected.limits) if expected.reads_further_arrays else {}
    except WireError as error:
        raise Rejected(Reason.WIRE, str(error)) from error
    norm = None
    if expected.norm_order is not None:
        norm = _reported_norm(message.content, payloads, expected.spans, expected.norm_order)
    reported, dropped = read_metrics(metrics, expected.weight_key, expected.weight_required, ours=(DELTA_METRIC,))
    reported_delta = reported.pop(DELTA_METRIC, None)  # not for the strategies' metric aggregation, which takes means
    delta = None
    if not isinstance(reported_delta, list | None):
        delta = float(reported_delta)
    weight = float(str(reported.get(expected.weight_key, 0)))
    tied = {name: source for name, source in tied.items() if expected.are_equal(name, source)}
    return Update(
        *(rest, node_id, payloads, buffers, norm, reported, delta, tuple(dropped), weight, exact, tied, key, padding),
        zeros=zeros,
        untouched=untouched,
        model_bytes=sum(map(len, wire.npy.each_stored(size.array_records[key]))),
        deflated=deflated,
        choice=choice,
        has_momentum=client_momentum.RECORD in message.content,
        is_step=wire.offer.RESEARCH_RECORD not in message.content,
    )


def _inflate(content: RecordDict, size: Size, limits: Limits) -> dict[str, int]:
    """Decode a reply's deflated arrays in place, if it then keeps its size limits. Return the bytes saved, by record."""
    deflated = {
        key: arrays
        for key, record in records_in(content, ArrayRecord).items()
        if (arrays := {name: array for name, array in record.items() if array.stype == wire.deflated.STYPE})
    }
    if not deflated:
        return {}
    saved = {key: sum(map(wire.deflated.growth, arrays.values())) for key, arrays in deflated.items()}
    check_size(replace(size, arrays=size.arrays + sum(saved.values())), limits)
    for key, arrays in deflated.items():
        dense = {name: wire.deflated.read(array) for name, array in arrays.items()}
        content[key] = wire.npy.record_of({**content.array_records[key], **dense}.items())
    return saved


def _packed_integers(arrays: ArrayRecord, expected: RoundRequest) -> ArrayRecord:
    """Return a small model of integers as the exact update that a node would have made of it."""
    layout = expected.layout
    trained = {}
    for slot in layout.compressed:
        values = wire.npy.read(arrays[slot.name], slot.sides, slot.app_dtype).values
        trained[slot.name] = torch.tensor(to_floats(values), device="cpu")
    compressor = cast("Arraywise", expected.spans[0].compressor).folded(1).with_exact(range(len(trained)))
    payload = compressor.compress(layout.flatten(expected.model) - layout.flatten(trained))
    return ArrayRecord({wire.MODEL_ARRAY: wire.pack(payload, compressor)})


def _without_model(message: Message, arrays: ArrayRecord) -> Message:
    """Return a copy of a reply without the model and the plugin's records, so that their bytes can be freed."""
    ours = {wire.NORM_RECORD, wire.exact.RECORD, wire.release.RECORD, wire.privacy.RECORD}
    ours |= {wire.choice.RECORD, client_momentum.RECORD}
    rest = {name: record for name, record in message.content.items() if record is not arrays and name not in ours}
    return with_content(message, content_of(rest))


def _model_and_metrics(size: Size, key: str) -> tuple[str, Mapping[str, Any]]:
    """Return the name of the model's ArrayRecord (the only one, or else ``key``) and the metrics; `Rejected` if ambiguous."""
    arrays = size.array_records
    metrics = size.metric_records
    if len(metrics) > 1 or not arrays or (len(arrays) > 1 and key not in arrays):
        raise Rejected(
            Reason.RECORDS,
            f"a reply holds one ArrayRecord, or the model under {key!r} and further ones, and at most one MetricRecord, "
            f"got {len(arrays)} ArrayRecords and {len(metrics)} MetricRecords",
        )
    if len(arrays) == 1:
        (key,) = arrays
    if not metrics:
        return key, {}
    return key, metrics[0]


def _read_exact(array: Array, name: str, expected: RoundRequest) -> Tensor:
    before = expected.model[name]
    if name not in expected.roles.possible_buffers:
        raise WireError(f"array {name!r} must be compressed, got its exact values: it holds no running statistics")
    return _read_buffer(name, array, tuple(before.shape), dtype_name(before.dtype), before)


def _read_buffer(name: str, array: Array, shape: tuple[int, ...], dtype: str, before: Tensor | None) -> Tensor:
    if before is not None and wire.unchanged.is_marker(array):
        return before
    if wire.is_packed(array):
        raise WireError(f"it must travel as it is, got {array.stype[:64]!r}: uncompressed must be equal on both sides")
    values = wire.npy.read(array, shape, dtype).view.copy()
    tensor = as_tensor(values)
    finite = np.count_nonzero(np.isfinite(widened(values))) == values.size
    if not finite and (before is None or not keeps_non_finite(tensor, before)):
        raise WireError(f"array {name!r} must be finite, got NaN or inf: perhaps the training diverged")
    return tensor


def _reported_norm(content: RecordDict, payloads: Sequence[Payload], spans: Sequence[Span], order: float) -> float:
    """Return the client's reported norm; raise `Rejected` if it is missing or inconsistent with the payloads."""
    record = content.get(wire.NORM_RECORD)
    value = None
    if isinstance(record, ConfigRecord):
        value = record.get(wire.norm_key(order))
    if not isinstance(value, int | float) or isinstance(value, bool) or not are_finite([value]) or value < 0:
        raise Rejected(Reason.NORM, f"{wire.norm_key(order)} must be reported, finite and non-negative, got {shown(value)}")
    bounds = [span.compressor.norm_bounds(p, order) for span, p in zip(spans, payloads, strict=True)]
    low, high = (combine_norms(side, order) for side in zip(*bounds, strict=True))
    # The payload was rounded to the model's dtype, the norm was not: a few units in the last place, or of the smallest
    # normal number where the scale is subnormal.
    info = torch.finfo(payloads[0].dtype)
    slack = 8 * info.eps * value + info.tiny * sum(p.size for p in payloads)
    if not low - slack <= value <= high + slack:
        raise Rejected(
            Reason.NORM, f"{wire.norm_key(order)} must be in [{low:.6g}, {high:.6g}] for this payload, got {value:.6g}"
        )
    return float(value)


# -- the norm by which updates are ranked --------------------------------------------------------------------------------


# -- further arrays, such as SCAFFOLD's control variates -----------------------------------------------------------------


def further_arrays(update: Update, key: str, like: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
    """Return validated copies of the extra dense arrays that an accepted reply holds in the ArrayRecord ``key``.

    Return None if the record is missing, has non-finite values, or differs from ``like`` in names, shapes or dtypes. A client's
    fault never raises. Call this from a strategy's ``aggregate``.

    Examples
    --------
    >>> import torch
    >>> from flwr.app import ArrayRecord, Message, RecordDict
    >>> from flwr_robustcomp import to_arrays
    >>> from flwr_robustcomp.defence.update import Update
    >>> class Reply:
    ...     content = RecordDict({"control": to_arrays({"w": torch.tensor([1.0, 2.0])})})
    >>> update = Update(Reply, 7, (), {}, None, {})
    >>> further_arrays(update, "control", {"w": torch.zeros(2)})
    {'w': tensor([1., 2.])}
    >>> further_arrays(update, "control", {"w": torch.zeros(3)}) is None
    True
    """
    record = update.message.content.get(key)
    if not isinstance(record, ArrayRecord) or record.keys() != like.keys():
        return None
    records: dict[str, Tensor] = {}
    for name, wanted in like.items():
        try:
            records[name] = wire.read_dense(record[name], tuple(wanted.shape), wanted.dtype)
        except WireError:
            return None
        if not bool(torch.isfinite(records[name]).all()):
            return None
    return records


# -- the memory limit ----------------------------------------------------------------------------------------------------


def mapped(parts: Sequence[bytes | memoryview]) -> Tensor:
    """Write ``parts`` to a temporary file and return it memory-mapped, shape (n,), uint8. The file is freed with the tensor."""
    with tempfile.NamedTemporaryFile(prefix="robustcomp-", buffering=0) as file:
        # Write before mapping: on a full disk a write raises, whereas a write to mapped memory kills the process.
        for part in parts:
            rest = memoryview(part)
            while rest:  # a system writes two gigabytes at a time
                rest = rest[file.write(rest) :]
        if sys.platform == "win32":  # cannot open a temporary file a second time; it is deleted with its last mapping
            return torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)
        # Torch closes its file once it is mapped. Python's mmap keeps it open, and a process may open about a thousand.
        return torch.from_file(file.name, shared=False, size=file.tell(), dtype=torch.uint8)


class Overflow:
    """Keeps up to ``limit`` bytes of a round's compressed updates in memory, and spills the rest to memory-mapped files.

    If a file cannot be written, updates stay in memory and a warning is logged.
    """

    def __init__(self, limit: float) -> None:
        self._left = limit

    def put(self, update: Update) -> Update:
        """Return the update, with its payloads moved to a memory-mapped file if the memory limit is reached.

        Alternative encodings cached on a payload move with it. Its other cached values are dropped.
        """
        bodies = [stored.body for payload in update.payloads for stored in (payload, *_derived(payload).values())]
        if (size := sum(map(len, bodies))) <= self._left:
            self._left -= size
            return update
        try:
            # A memoryview lacks only the methods of bytes, which no compressor calls.
            file = cast("bytes", memoryview(cast("Any", mapped(bodies).numpy())).toreadonly())
        except (OSError, RuntimeError) as error:  # the latter is torch's, if it cannot map the file
            LOG.warning("packed replies stay in memory, whatever arrivals.memory_limit says: %s", error)
            self._left = math.inf
            return update
        views = (file[start:stop] for start, stop in pairwise(accumulate(map(len, bodies), initial=0)))
        payloads = []
        for payload in update.payloads:  # compressors recompute the other notes
            payloads.append(moved := replace(payload, body=next(views)))
            moved.notes.update({name: replace(note, body=next(views)) for name, note in _derived(payload).items()})
        return replace(update, payloads=tuple(payloads))


def _derived(payload: Payload) -> dict[str, Payload]:
    """Return the other encodings that are cached on a payload, by name. They can be far larger than the payload itself."""
    return {name: note for name, note in payload.notes.items() if isinstance(note, Payload)}


_KEY = Label("ArrayRecord", "", "")
"""The label of a reply whose model has the name of the chosen record."""


def apply_choices(validated: ValidatedReplies, request: RoundRequest, trim: int) -> RoundRequest:
    """Return the request with each node's chosen model and the groups. Reject the replies with a false label, in place.

    A node could otherwise be judged in a small group, and be averaged into a large one. The ``request`` has the label's name.
    It must be true in each record in which all but ``trim`` replies, or else the most, have it.
    """
    held = {update.node_id: _labels_of(update, request.labels) for update in validated.accepted}
    counts = Counter(label for labels in held.values() for label in labels)
    enough = min(len(held) - trim, max(counts.values(), default=0))
    labels = {label for label, count in counts.items() if count >= enough}
    reasons = {
        update.node_id: _why(update, min(false))
        for update in validated.accepted
        if update.choice and (false := labels - held[update.node_id])
    }
    validated.reject(Reason.RECORDS, reasons)

    replied = [update for update in (*validated.accepted, *validated.abstentions) if update.choice]
    chosen = {update.node_id: request.choices[update.node_id][update.choice] for update in replied}
    nodes = defaultdict(set)
    for update in replied:
        nodes[update.choice].add(update.node_id)
    offered = {name: choice for choices in request.choices.values() for name, choice in choices.items()}
    groups = [Group(frozenset(nodes[name]), choice.model) for name, choice in offered.items()]
    return replace(request, personal={**request.personal, **chosen}, groups=[*request.groups, *groups])


def _labels_of(update: Update, names: Collection[str]) -> set[Label]:
    if not update.choice:
        return set()
    labels = wire.choice.labels(update.message.content, update.choice, names)
    return labels | {_KEY} if update.key == update.choice else labels


def _why(update: Update, label: Label) -> str:
    what = "the name of its model" if label == _KEY else f"its entry {printable(label.name, 64)!r}"
    return f"it trains {update.choice!r}, so {what} must say so, as in most replies"
