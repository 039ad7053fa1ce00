"""The round's requests and the model that each node starts from, which Flower does not pass on to `aggregate_train`.

A node that replies with zero padding counts as if it had been sent the padded model, so the defence judges its training.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from torch import Tensor

from flwr_robustcomp import kernels, wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.exact import is_replaced, is_small_model
from flwr_robustcomp.compressors.packing.layout import INTEGERS, Layout
from flwr_robustcomp.compressors.packing.padding import PADDING_MARGIN, Padding, padded_entries
from flwr_robustcomp.defence.measurements import listed, node_label
from flwr_robustcomp.defence.update import Group, Update
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies, validate
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.flower import LOG, Metadata, addressed
from flwr_robustcomp.wire.flower.announced import DownloadLimit
from flwr_robustcomp.wire.flower.containers import records_in

_NEEDS_KERNELS = 1 << 22
"""From so many weights on, NumPy's slower loops cost the server seconds in a round."""

_NO_KERNELS = (
    "The C kernels are missing, so rounds of this model are many times slower. Run python -m flwr_robustcomp.kernels, "
    "which needs gcc or clang"
)


def model_in(message: Message, key: str) -> ArrayRecord | None:
    """Return the model that a node will train from: the ArrayRecord under ``key``, or the only one."""
    if isinstance(model := message.content.get(key), ArrayRecord):
        return model
    records = list(message.content.array_records.values())
    return records[0] if len(records) == 1 else None


def models_in(message: Message, key: str) -> list[ArrayRecord]:
    """Return the model that a node will train from, or those that it may choose among."""
    model = model_in(message, key)
    return list(wire.choice.choices(message.content).values()) if model is None else [model]


def same_model(first: ArrayRecord, second: ArrayRecord) -> bool:
    """Whether two records hold equal bytes under the same names; shared bytes are not read."""
    return first is second or (
        list(first) == list(second) and all(wire.same_bytes(first[name], second[name]) for name in first)
    )


def _is_small_and_integer(layout: Layout) -> bool:
    return is_small_model(layout.shapes) and all(layout.app_dtypes.get(name) in INTEGERS for name in layout.order)


def _choices_in(message: Message, key: str, arrays: ArrayRecord) -> dict[str, ArrayRecord]:
    """Return the models that a node may choose among, if it has no single one, and they have the form of ``arrays``."""
    choices = {} if model_in(message, key) else wire.choice.choices(message.content)
    forms = {tuple((name, x.dtype, *x.shape) for name, x in model.items()) for model in (arrays, *choices.values())}
    return choices if len(forms) == 1 else {}


def _nodes_by_model(models: Mapping[int, ArrayRecord]) -> list[frozenset[int]]:
    """Group the nodes by the bytes of their models."""
    by_bytes = defaultdict(list)
    for node, model in models.items():
        by_bytes[tuple(wire.npy.each_stored(model))].append(node)
    return [frozenset(nodes) for nodes in by_bytes.values()]


def _records_beside(messages: Sequence[Message], models: Mapping[int, ArrayRecord]) -> dict[str, ArrayRecord]:
    """Return an ArrayRecord of each name under which some message holds other arrays than its node's model."""
    beside: dict[str, ArrayRecord] = {}
    for message in {id(message.content): message for message in messages}.values():
        model = models[message.metadata.dst_node_id]
        records = records_in(message.content, ArrayRecord)
        beside |= {name: record for name, record in records.items() if not same_model(record, model)}
    return beside


def _is_shaped_like(record: ArrayRecord, model: ArrayRecord) -> bool:
    """Whether a record has an array of the shape of the model's largest."""
    largest = max((tuple(array.shape) for array in model.values()), key=math.prod, default=None)
    return any(tuple(array.shape) == largest for array in record.values())


def with_round(message: Message, server_round: int, *, override: bool) -> Message:
    """Return the message with ``server-round`` added, which seeds the compressors. ``override`` replaces an existing value."""
    configs = (record for record in message.content.values() if isinstance(record, ConfigRecord))
    named = next((number for config in configs if isinstance(number := config.get("server-round"), int)), None)
    if named == server_round or (named is not None and not override):
        return message
    added = {wire.ROUND_RECORD: ConfigRecord({"server-round": server_round})}
    # A client reads the first record that names a round.
    records = {**message.content, **added} if named is None else {**added, **message.content} | added
    return addressed(RecordDict(records), message.metadata)


class UpdateReceiver:
    """Records a round's training requests, and validates the replies against them. The options are those of `RoundRequest`.

    Attributes
    ----------
    models_per_reply : float
        The size limit of a reply, from the `Policy`.
    sort_order : float or None
        Order of the norm by which the strategy sorts updates, if any. Set it before the run.
    """

    round_ = 0
    _subspace = Subspace()  # that the latest request offers
    _offers_padding = False  # likewise
    _offers_further_arrays = False
    _offers_zeros = False
    _wants_every_zero = False
    _offers_integers = False
    names: Mapping[int, str] = {}  # for the log

    def __init__(
        self,
        packing: Packing,
        *,
        norm_order: float | None = None,
        weight_key: str = "num-examples",
        weight_required: bool = False,
        arrays_key: str = "arrays",
    ) -> None:
        self.packing = packing
        self.norm_order = norm_order
        self.weight_key = weight_key
        self.weight_required = weight_required
        self.arrays_key = arrays_key
        self.models_per_reply = Policy.models_per_reply
        self.sort_order: float | None = None
        self.asked_at = 0.0  # when the round began, by `time.monotonic`
        self.model: dict[str, Tensor] = {}
        self._expected: RoundRequest | None = None
        self._statistics_checked = False
        self._checked: Layout | None = None

    @property
    def _formats(self) -> str:
        """The formats that the latest request offers for the reply, joined by commas; none unless it is for `Arraywise`."""
        compressor = self.round_packing.compressor
        if not isinstance(compressor, Arraywise):
            return ""
        formats = [wire.stype_of(compressor.folded(1))]
        if compressor.folds > 1:
            formats.append(wire.stype_of(compressor))
        formats.append(wire.unchanged.STYPE)
        offers = {
            wire.exact.PADDING_FORMAT: self._offers_padding,
            wire.exact.FURTHER_FORMAT: self._offers_further_arrays,
            wire.deflated.STYPE: self._offers_further_arrays,
            wire.exact.INTEGERS_FORMAT: self._offers_integers,
            wire.zeros.FORMAT: self._offers_zeros,
            wire.zeros.EVERY_ZERO: self._wants_every_zero,
        }
        return ",".join([*formats, *(name for name, is_offered in offers.items() if is_offered)])

    def _offer(self, plan: RoundPlan, *, has_choices: bool) -> dict[str, str | int]:
        """Return what each message tells its node: the run's number and branch, whether it resumed, and the reply's codec."""
        offer: dict[str, str | int] = {wire.offer.TRAINING: plan.training} if plan.training else {}
        if plan.resumed:
            offer[wire.offer.RESUMED] = 1
        if has_choices:
            offer[wire.choice.OFFER] = 1
        if plan.branch:
            offer[wire.offer.BRANCH] = plan.branch
        compressor = self.round_packing.compressor
        if isinstance(compressor, Arraywise):
            if compressor.folds > 1:
                offer[wire.offer.FOLDS] = wire.offer.folds_of(self._subspace)
            if compressor.planes != Arraywise.bits:
                offer[wire.offer.BITS] = compressor.planes
            offer[wire.offer.READS] = self._formats
        return offer

    @property
    def round_packing(self) -> Packing:
        """The configured packing, with the bits of the latest request."""
        return self.packing.for_offer(self._subspace)

    @property
    def _reads_whole_models(self) -> bool:
        """Whether an update is one payload of `Arraywise`, without a norm that the client reports."""
        return (
            isinstance(self.packing.compressor, Arraywise) and self.packing.granularity == "model" and self.norm_order is None
        )

    def ask(
        self,
        server_round: int,
        arrays: ArrayRecord,
        messages: Iterable[Message],
        plan: RoundPlan | None = None,
        choose_subspace: Callable[[Layout], Subspace] | None = None,
    ) -> list[Message]:
        """Record the round, its nodes and their models; return the messages with the round number and run metadata added.

        The global model is the one in the messages. If they hold different models, it is ``arrays``, and each reply is
        validated against its node's model. A second call for a round replaces the first. Below one bit, the nodes are offered
        the subspace that is chosen for the global model.
        """
        plan = plan or RoundPlan()
        self._offers_padding = plan.reads_padding and self._reads_whole_models
        self._offers_further_arrays = plan.runs_own_code and plan.has_named_arrays and not plan.private
        sent = list(messages)
        if plan.runs_own_code and sent and not any(message.content.array_records for message in sent):
            return self._ask_without_model(server_round, arrays, sent)
        passing = []
        if self._offers_further_arrays:
            passing = [message for message in sent if not message.content.array_records]
            sent = [message for message in sent if message.content.array_records]
        if self.packing.changing or self.packing.randomized:
            sent = [with_round(message, server_round, override=bool(self.packing.changing)) for message in sent]
        choices = self._choices(sent, arrays)
        models = {message.metadata.dst_node_id: model_in(message, self.arrays_key) or arrays for message in sent}
        first = next(iter(models.values()), arrays)
        distinct = {id(model): model for model in models.values()}
        common = first if not arrays or all(same_model(model, first) for model in distinct.values()) else arrays
        if self.packing.folds > 1 and choose_subspace is not None:
            self._subspace = choose_subspace(self._layout(common))
        self._offers_zeros = self._reads_whole_models and not (plan.private or plan.has_wrapper)
        self._wants_every_zero = self._offers_zeros and plan.runs_own_code
        self._offers_integers = self._offers_zeros and plan.has_named_arrays and _is_small_and_integer(self._layout(common))
        if offer := self._offer(plan, has_choices=bool(choices)):
            contents = {id(message.content): message.content for message in sent}  # shared contents stay shared
            offering = {identity: wire.offer.with_offer(content, offer) for identity, content in contents.items()}
            sent = [addressed(offering[id(message.content)], message.metadata) for message in sent]
        requests = {message.metadata.dst_node_id: message.metadata for message in (*sent, *passing)}
        if len(requests) < len(sent) + len(passing):
            LOG.warning("configure_train asks a node twice, and both its replies will be rejected: sample without replacement")

        others = {identity: model for identity, model in distinct.items() if not same_model(model, common)}
        offered = {id(model): model for named in choices.values() for model in named.values()}
        by_model = {identity: self._request(server_round, model, requests) for identity, model in (others | offered).items()}
        personal = {node: by_model[id(model)] for node, model in models.items() if id(model) in others}
        shared = self._request(server_round, common, requests)
        assigned = {node: model for node, model in models.items() if node not in choices}
        groups = _nodes_by_model(assigned) if personal or choices else [frozenset(assigned)]
        beside = _records_beside([message for message in sent if message.metadata.dst_node_id in assigned], models)
        expected = replace(
            shared,
            personal=personal,
            groups=[Group(nodes, personal.get(min(nodes, default=0), shared).model) for nodes in groups],
            choices={node: {name: by_model[id(model)] for name, model in named.items()} for node, named in choices.items()},
            labels={wire.choice.label_name(message.content) for message in sent if message.metadata.dst_node_id in choices},
            without_model={message.metadata.dst_node_id for message in passing},
            other_records=tuple(beside),
            has_correction=any(_is_shaped_like(record, common) for record in beside.values()),
        )
        self._expect(server_round, expected)
        return [*sent, *passing]

    def _choices(self, messages: Sequence[Message], arrays: ArrayRecord) -> dict[int, dict[str, ArrayRecord]]:
        """Return the models that each node may choose among. Only the app's own aggregation can keep them apart."""
        if not self._offers_further_arrays:
            return {}
        found = {message.metadata.dst_node_id: _choices_in(message, self.arrays_key, arrays) for message in messages}
        return {node: choices for node, choices in found.items() if choices}

    def _ask_without_model(self, server_round: int, arrays: ArrayRecord, messages: list[Message]) -> list[Message]:
        """Record a round whose messages pass as they are. The global model sets only the size limits of its replies."""
        requests = {message.metadata.dst_node_id: message.metadata for message in messages}
        self._expect(server_round, replace(self._request(server_round, arrays, requests), has_model=False))
        return messages

    def _expect(self, server_round: int, expected: RoundRequest) -> None:
        self._expected = expected
        self.round_ = server_round
        self.model = dict(expected.model)
        self.asked_at = time.monotonic()

    def _layout(self, arrays: ArrayRecord) -> Layout:
        return wire.npy.shared_model(arrays).layout(self.packing.uncompressed)

    def _request(self, server_round: int, arrays: ArrayRecord, requests: Mapping[int, Metadata]) -> RoundRequest:
        model = wire.shared_tensors(arrays)
        layout = self._layout(arrays)
        if layout is not self._checked:
            self.packing.check(layout)
            self._checked = layout
            if layout.dim >= _NEEDS_KERNELS and kernels.available() == (kernels.NUMPY,):
                LOG.warning(_NO_KERNELS)
        return RoundRequest(
            layout,
            self.round_packing.spans(layout, server_round, reading=True),
            requests,
            self.norm_order,
            self.weight_key,
            self.weight_required,
            self.arrays_key,
            self.models_per_reply,
            self.sort_order,
            model,
            reads_padding=self._offers_padding,
            reads_further_arrays=self._offers_further_arrays,
            reads_zeros=self._offers_zeros,
            reads_integers=self._offers_integers,
        )

    @property
    def expected(self) -> RoundRequest:
        """The model and limits that this round's replies are checked against; `ConfigurationError` before the first `ask`."""
        if self._expected is None:
            raise ConfigurationError("aggregate_train needs the round's model: call configure_train first")
        return self._expected

    def largest_reply(self) -> DownloadLimit:
        """Return the download limit for a serialised reply; infinite before the first round.

        It exceeds the limit on the content, because Flower adds a name and three 64-character ids per array.
        """
        if self._expected is None:
            return DownloadLimit()
        limits = [request.limits for request in (self._expected, *self._expected.personal.values())]
        besides = 2 * max(limit.besides for limit in limits)
        return DownloadLimit(max(limit.total for limit in limits) + besides, besides)

    def screen(self, replies: Iterable[Message], arrivals: Arrivals | None = None) -> ValidatedReplies:
        """Validate a round's replies as they arrive. ``arrivals`` sets how many to wait for, and the memory limit."""
        arrivals = Arrivals() if arrivals is None else arrivals
        validated = validate(replies, self.expected, arrivals.fewer(len(self.expected.nodes)), arrivals.bytes_in_memory)
        self._warn_of_compressed_statistics(validated)
        return validated

    def is_answer(self, reply: Message) -> bool:
        """Whether a reply is valid, and does not report zero examples."""
        validated = validate([reply], self.expected)
        return bool(validated.accepted or validated.without_model)

    def choose(self, validated: ValidatedReplies, trim: int) -> None:
        """Take the models that the nodes have chosen for those that they were sent, assuming ``trim`` attackers."""
        if self.expected.choices:
            from flwr_robustcomp.strategies.replies.validation import apply_choices  # noqa: PLC0415 - not for the default

            self._expected = apply_choices(validated, self.expected, trim)

    def rebase(self, validated: ValidatedReplies, model_of: Callable[[int], ArrayRecord | None]) -> bool:
        """Handle arrays that most clients overwrite, such as SCAFFOLD's control variates; return whether there are any.

        Each update is rewritten in place as if its node had received zeros in those arrays; ``model_of`` gives the model that
        it did receive. Otherwise clipping and the downlink's compression error would mix the old values into the result.
        Control variates are as large as the weights, so nothing is done unless one of the largest arrays is overwritten.
        """
        expected, updates, layout = self.expected, validated.accepted, self.expected.layout
        q = expected.spans[0].compressor
        if expected.personal or not self._reads_whole_models or not isinstance(q, Arraywise):
            return False

        def replaced(number: int) -> bool:
            w = as_numpy(expected.model[layout.compressed[number].name])
            sent = (q.exact_entries(update.payloads[0], number) for update in updates)
            return 2 * sum(x is not None and is_replaced(w, w.ravel() - x) for x in sent) > len(updates)

        sizes = [slot.stop - slot.start for slot in layout.compressed]
        largest = max(sizes)
        if not any(size == largest and replaced(number) for number, size in enumerate(sizes)):
            return False
        slots = [slot for number, slot in enumerate(layout.compressed) if replaced(number)]
        for index, update in enumerate(updates):
            received, x = model_of(update.node_id), q.decode(update.payloads[0])
            model = _PaddedModel(expected.model if received is None else wire.shared_tensors(received), update.padding)
            for slot in slots:
                x[slot.start : slot.stop] -= model[slot.name].reshape(-1)
            payload = q.with_exact(range(len(sizes))).compress(x.nan_to_num_())
            # The masks refer to the model that was sent.
            updates[index] = replace(update, payloads=(payload,), zeros={}, untouched={})
        self.model, validated.norms = self.model | {slot.name: torch.zeros_like(self.model[slot.name]) for slot in slots}, {}
        self._expected = replace(expected, model=self.model)
        return True

    def pad(self, validated: ValidatedReplies, trim: int) -> None:
        """Apply the replies' zero padding to the models that their nodes started from, assuming ``trim`` attackers."""
        self._expected = _apply_padding(validated, self.expected, trim)

    def _warn_of_compressed_statistics(self, validated: ValidatedReplies) -> None:
        """Warn once if nodes compress the model's running statistics, as those do that reply with an update."""
        if self._statistics_checked or not (validated.accepted and self.packing.uncompressed and self.expected.has_model):
            return
        if nodes := [update.node_id for update in validated.accepted if not update.exact]:
            self._statistics_checked = True
            if names := sorted(self.expected.roles.statistics & {slot.name for slot in self.expected.layout.compressed}):
                LOG.warning(
                    "Nodes %s do not send the arrays %s exactly. If these are BatchNorm statistics that the nodes share, "
                    "variances can turn negative: list them in robustcomp.uncompressed",
                    listed([node_label(node, self.names) for node in nodes]),
                    names[:8],
                )


# -- zero padding --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class _PaddedModel(Mapping[str, Tensor]):
    """A view of a model with zeros in the padded entries. An array is built each time that it is read."""

    model: Mapping[str, Tensor]
    paddings: Mapping[str, Padding]

    def __getitem__(self, name: str) -> Tensor:
        array = self.model[name]
        return array.masked_fill(_mask(self.paddings[name], array), 0) if name in self.paddings else array

    def __iter__(self) -> Iterator[str]:
        return iter(self.model)

    def __len__(self) -> int:
        return len(self.model)


def _apply_padding(validated: ValidatedReplies, expected: RoundRequest, trim: int) -> RoundRequest:
    """Return the request with a personal model for each node that pads.

    Padding bypasses the defence, so half of the nodes must vouch for it, unless no attacker is expected (``trim``). Fewer would
    not do: a sample often holds more than ``trim`` attackers. Any other padding is moved into its node's update, in place.
    """
    if not any(update.padding for update in validated.accepted):
        return expected
    minority = (len(validated.accepted) - 1) // 2 if trim else 0
    unvouched, personal = _unvouched(validated.accepted, expected, minority), dict(expected.personal)
    for index, update in enumerate(validated.accepted):
        request = expected.of(node := update.node_id)
        if node in unvouched:
            validated.accepted[index] = _as_update(update, request, unvouched[node])
            validated.norms.pop(node, None)
        if padding := validated.accepted[index].padding:
            personal[node] = replace(request, model=_PaddedModel(request.model, padding), personal={})
    return replace(expected, personal=personal)


def _unvouched(updates: Sequence[Update], expected: RoundRequest, trim: int) -> Mapping[int, list[str]]:
    """Return, by node id, the arrays that at most ``trim`` nodes pad, or from which the node removes too much."""
    removed: dict[str, dict[int, float]] = defaultdict(dict)
    for update in updates:
        for name, padding in update.padding.items():
            array = expected.of(update.node_id).model[name]
            removed[name][update.node_id] = vector_norm(array[_mask(padding, array)].double().nan_to_num_(0.0), 2)
    unvouched = defaultdict(list)
    for name, norms in removed.items():
        ordered = sorted(norms.values(), reverse=True)
        for node, norm in norms.items():
            if len(ordered) <= trim or norm > PADDING_MARGIN * ordered[trim]:
                unvouched[node].append(name)
    return unvouched


def _as_update(update: Update, request: RoundRequest, names: Collection[str]) -> Update:
    """Return the same reply with the padding of the named arrays as a part of its update, unquantised."""
    compressor, slots = cast("Arraywise", request.spans[0].compressor), request.layout.compressed
    x = compressor.decode(update.payloads[0])
    for slot in slots:
        if slot.name in names:
            mask = _mask(update.padding[slot.name], array := request.model[slot.name])
            x[slot.start : slot.stop][mask.reshape(-1)] = array[mask].nan_to_num(0.0, 0.0, 0.0).to(x.dtype)
    payload = (
        compressor.within(compressor.subspace_of(update.payloads[0])).with_exact(range(len(slots))).compress(x.nan_to_num_())
    )
    return replace(update, payloads=(payload,), padding={name: p for name, p in update.padding.items() if name not in names})


def _mask(padding: Padding, array: Tensor) -> Tensor:
    return torch.from_numpy(padded_entries(padding, tuple(array.shape)))
