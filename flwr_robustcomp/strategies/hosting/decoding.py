"""Lazy decompression of a round's updates: as sent (`AcceptedUpdates`), or after the defence (`KeptUpdates`)."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

import torch
from flwr.app import ArrayRecord, RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.layout import COMPLEX
from flwr_robustcomp.defence.round import JoinedTerms, Outcome, SkippedRound, Terms, by_content, terms_of
from flwr_robustcomp.defence.sums import PackedSum, SumByArray, agreed_ties, as_dense, finite_norm, stepped
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent
from flwr_robustcomp.strategies.flower.private import never_zero
from flwr_robustcomp.strategies.flower.stateful import Pin
from flwr_robustcomp.strategies.hosting.zeros import Zeros
from flwr_robustcomp.strategies.post_processing import Draft, NextModel, PostProcessor
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.wire.npy import record_of

Model = Callable[[str], Tensor]
"""Returns the array of a name."""


@dataclass
class AcceptedUpdates:
    """A round's accepted updates, without Byzantine filtering. An array is decoded each time that it is read.

    ``sizes`` are the example counts by node id. With ``differences``, a reply holds the node's update instead of its model.
    ``clipped`` is set if Flower's differential privacy clipping will read the replies.
    """

    validated: ValidatedReplies
    expected: RoundRequest
    post_processor: PostProcessor
    sizes: Mapping[int, int]
    step_size: float
    differences: bool = field(default=False, init=False)
    clipped: bool = field(default=False, init=False)

    @property
    def updates(self) -> list[Update]:
        """The updates to aggregate, in aggregation order."""
        return self._by_node

    @property
    def _by_node(self) -> list[Update]:
        return self.validated.accepted

    @functools.cached_property
    def zeros(self) -> Zeros:
        """The zeros that the nodes have kept in their pruned arrays."""
        return Zeros(self._by_node, self.expected)

    def mean(self) -> NextModel:
        """Return the next model, computed from the compressed updates. Only the subclass `KeptUpdates` implements this."""
        raise NotImplementedError("without a defence the app's strategy combines the updates")

    @property
    def replied(self) -> list[Update]:
        """All valid replies, also those that abstain."""
        return [*self.validated.accepted, *self.validated.abstentions]

    def as_sent(self, *, bare: bool) -> list[RecordDict]:
        """Return the contents of all valid replies as the nodes sent them; with ``bare``, only the metrics."""
        return contents_as_sent(self.replied, self.expected, bare=bare)

    def model_of(self, node: int, update: Update | None) -> Model:
        """Return a reader of a node's local model, in the model's dtypes. No update means an unchanged model."""
        request = self.expected.of(node)
        read = self._decode(update) if update else self._unchanged(request).__getitem__
        if not self.clipped:
            return read
        model = {name: read(name) for name in request.model}
        if torch.equal(w := request.layout.flatten(model), request.layout.flatten(request.model)):
            model |= request.layout.split(never_zero(w, torch.zeros_like(w)))
        return model.__getitem__

    def _decode(self, update: Update) -> Model:
        request = self.expected.of(update.node_id)
        shared = request.layout == self.expected.layout
        terms = self._as_sent if shared else Terms.weighted([update], request.layout, request.spans, [1.0])
        step_of = functools.partial(terms.array, update.node_id, scale=self.step_size)
        return self._reader(update, step_of, update.buffers | update.exact, update.tied)

    @functools.cached_property
    def _as_sent(self) -> Terms:
        layout = self.expected.layout
        updates = [update for update in self.updates if self.expected.of(update.node_id).layout == layout]
        return Terms.weighted(updates, layout, self.expected.spans, [1.0] * len(updates))

    def _reader(
        self, update: Update, step_of: Callable[[int], Tensor], buffers: Mapping[str, Tensor], tied: Mapping[str, str]
    ) -> Model:
        """Return a reader of the model that was sent, minus a step. ``step_of`` returns a new flat tensor by array index."""
        request = self.expected.of(update.node_id)
        zeros = self.zeros
        numbers, differences = {slot.name: i for i, slot in enumerate(request.layout.compressed)}, self.differences

        def read(name: str) -> Tensor:
            if (name := tied.get(name, name)) in buffers:
                return buffers[name]
            sent = request.model[name]
            step = step_of(numbers[name]).reshape(sent.shape)
            if differences:
                return step.to(sent.dtype)
            return zeros.in_reply(update, name, torch.sub(sent.to(step.dtype), step, out=step), sent).to(sent.dtype)

        return read

    def _unchanged(self, request: RoundRequest) -> dict[str, Tensor]:
        steps = {slot.name for slot in request.layout.compressed} if self.differences else ()
        return {name: torch.zeros_like(array) if name in steps else array for name, array in request.model.items()}


@dataclass
class KeptUpdates(AcceptedUpdates):
    """The updates that the Byzantine defence kept, clipped and decoded on demand. `mean` weights them by example count.

    All decoded replies share the aggregated ``buffers`` (uncompressed arrays, such as BatchNorm statistics), and tie the arrays
    that most nodes report as tied. Under differential privacy each node keeps its own buffers, which count towards its update's
    norm: the shared ones are medians, and the noise is calibrated for a mean.

    If ``unanimous``, every node's reply carries the whole step, so that a rule such as Bulyan has its quorum and no effect.
    """

    outcome: Outcome
    buffers: Mapping[str, Tensor]
    unanimous: bool = False

    def __post_init__(self) -> None:
        weights = zip(self.post_processor.round_.nodes, self.outcome.weights, strict=True)
        self._kept = {node for node, weight in weights if weight > 0 or self.unanimous}
        if self.unanimous:
            self.outcome = replace(self.outcome, step=as_dense(self.outcome.step), terms=None)
        self._total = sum(self.sizes[node] for node in self._kept)

    @property
    def updates(self) -> list[Update]:
        """The kept updates, in an order that does not depend on node ids."""
        return by_content(self._by_node)

    @property
    def _by_node(self) -> list[Update]:
        return [update for update in self.validated.accepted if update.node_id in self._kept]

    @functools.cached_property
    def zeros(self) -> Zeros:
        """The zeros of the kept updates. All accepted ones vote, because attackers can be a majority of those that are kept."""
        voters = [] if self.post_processor.trim == 0 else self.validated.accepted
        return Zeros(self._by_node, self.expected, voters)

    @property
    def has_terms(self) -> bool:
        """Whether the step is a sum with a term for each update. If it is not, every reply carries the whole step."""
        return isinstance(self.outcome.step, PackedSum) or self.outcome.terms is not None

    def stepped(self, draft: Draft | None = None) -> Iterator[tuple[str, Tensor]]:
        """Yield the compressed arrays of the model after the defence's step, before `PostProcessor`. All reuse one buffer."""
        round_ = self.post_processor.round_
        arrays = stepped(self.post_processor.start, round_.layout, round_.spans, self.outcome.step, self.step_size, draft)
        return ((name, self.zeros.in_mean(name, array, self.post_processor.start[name])) for name, array in arrays)

    def mean(self) -> NextModel:
        """Return the next model: the current one minus the defence's aggregate. Raise `SkippedRound` if it overflows."""
        draft = Draft() if self.post_processor.radius is None else None  # a projection makes new arrays
        if (model := self.post_processor(self.stepped(draft), self.buffers, draft=draft)) is None:
            raise SkippedRound("the step overflows the model's dtype")
        return model

    @property
    def is_mean_of_replies(self) -> bool:
        """Whether the step is all that the decoded replies add to one model, and none of them is a placeholder."""
        return not (self.expected.personal or self.post_processor.round_.private)

    def mean_of_replies(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the compressed arrays of that mean, as `stepped` does. With ``differences``, they are those of the step."""
        return self._step_arrays() if self.differences else self.stepped()

    def step_norm(self) -> float:
        """Return the l2 norm of the defence's step."""
        if isinstance(self.outcome.step, SumByArray):
            return abs(self.step_size) * self.outcome.step.norm
        return math.hypot(*(finite_norm(array) for _, array in self._step_arrays()))

    def _step_arrays(self) -> Iterator[tuple[str, Tensor]]:
        round_ = self.post_processor.round_
        zeros = {name: array.new_zeros((), device="cpu").expand_as(array) for name, array in self.post_processor.start.items()}
        return stepped(zeros, round_.layout, round_.spans, self.outcome.step, -self.step_size)

    def repairs(self, arrays: Iterable[tuple[str, Tensor]]) -> dict[str, Pin]:
        """Return the entries of a next model that `PostProcessor` would keep from turning negative, by array name."""
        pins = {}
        for name, array in arrays:
            if name not in self.buffers and (repaired := self.post_processor.in_range(name, array, pruned=True)) is not array:
                pins[name] = Pin(repaired != array, repaired)
        return pins | {name: pins[source] for name, source in self.ties.items() if source in pins}

    def unfinished_mean(self) -> ArrayRecord:
        """Return the kept client models' mean, for a server optimiser. It is at least float32, to preserve small steps."""
        moved = {name: array.clone() for name, array in self.stepped() if name not in self.buffers}
        mean = {name: moved[name] if name in moved else _floating(array) for name, array in self.post_processor.start.items()}
        complex_dtypes = {name: dtype for name, dtype in self.expected.layout.app_dtypes.items() if dtype in COMPLEX}
        return record_of((name, wire.LazyArray(x, x.detach, app_dtype=complex_dtypes.get(name))) for name, x in mean.items())

    def _decode(self, update: Update) -> Model:
        node = update.node_id
        buffers = self.outcome.buffers_by_node.get(node, self.buffers)
        if self.post_processor.round_.private:
            buffers = update.buffers | update.exact
        return self._reader(update, functools.partial(self._step_of, node), buffers, self.ties)

    def _step_of(self, node: int, number: int) -> Tensor:
        """Return one array of a node's step, so scaled that the steps' mean, weighted by ``sizes``, is the defence's step."""
        scale = self.step_size * (self._total / self.sizes[node] if self.has_terms else 1)
        if isinstance(terms := self._terms, Terms | JoinedTerms):
            return terms.array(node, number, scale)
        slot = self.expected.layout.compressed[number]
        return scale * terms[node][slot.start : slot.stop]

    @functools.cached_property
    def _terms(self) -> Mapping[int, Tensor]:
        return terms_of(self.outcome, self._kept)

    @functools.cached_property
    def ties(self) -> dict[str, str]:
        """Maps the name of each array that most nodes report as tied to the name of its source."""
        return agreed_ties(self.post_processor.round_.updates)


def _floating(array: Tensor) -> Tensor:
    return array if array.dtype in (torch.float32, torch.float64) else array.float()
