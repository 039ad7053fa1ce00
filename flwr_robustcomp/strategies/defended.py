"""Lazy decompression of a round's updates: as sent (`Decoded`), or after Byzantine filtering and clipping (`Defended`)."""

from __future__ import annotations

import functools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.packing.spans import decompress_spans
from flwr_robustcomp.strategies.core.finish import Finish, NextModel
from flwr_robustcomp.strategies.core.next_model import PackedSum, agreed_ties, stepped
from flwr_robustcomp.strategies.core.order import by_content
from flwr_robustcomp.strategies.core.round import Outcome, SkippedRound
from flwr_robustcomp.strategies.flower.dense_replies import changed_arrays, for_numpy, local_model
from flwr_robustcomp.strategies.flower.private import never_zero
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened

__all__ = ["Decoded", "Defended", "sizes_of"]

_NO_SUM = (
    "your strategy reads the replies' arrays, so robustcomp.strategy must average the updates that it keeps: "
    "use robust-compressed or norm-threshold, without rule, step and root"
)


def sizes_of(updates: Sequence[Update], counted: Mapping[int, float]) -> dict[int, int]:
    """Return each node's example count: the one that the defence used (``counted``), or else the median reported count."""
    median = statistics.median_low(update.weight for update in updates)
    return {update.node_id: max(1, round(counted.get(update.node_id, median))) for update in updates}


@dataclass
class Decoded:
    """A round's accepted updates, without Byzantine filtering. Each is decompressed on first access and cached.

    ``sizes`` are the example counts by node id. ``changed`` collects the names of the arrays in which a decoded reply differs
    from the global model. With ``differences``, a reply holds the node's update instead of its model. ``clipped`` is set if
    Flower's differential privacy clipping will read the replies.
    """

    screened: Screened
    expected: RoundRequest
    finish: Finish
    sizes: Mapping[int, int]
    step_size: float
    differences: bool = field(default=False, init=False)
    clipped: bool = field(default=False, init=False)
    changed: set[str] = field(default_factory=set, init=False)
    models: dict[int, dict[str, Tensor]] = field(default_factory=dict, init=False)

    defended: ClassVar[bool] = False

    @property
    def updates(self) -> list[Update]:
        """The updates to aggregate, in aggregation order."""
        return self.screened.accepted

    def mean(self) -> NextModel:
        """Return the next model, computed from the compressed updates. Only the subclass `Defended` implements this."""
        raise NotImplementedError("without a defence the app's strategy combines the updates")

    def model_of(self, node: int, update: Update | None) -> dict[str, Tensor]:
        """Rebuild a node's local model from its update, in NumPy-compatible dtypes. No update means an unchanged model."""
        if node not in self.models:
            request = self.expected.of(node)
            model = self._decode(update) if update else self._unchanged(request)
            if self.clipped and torch.equal(w := request.layout.flatten(model), request.layout.flatten(request.model)):
                model |= request.layout.split(never_zero(w, torch.zeros_like(w)))
            self.changed |= changed_arrays(model, request.model, self.changed)
            self.models[node] = for_numpy(model)
        return self.models[node]

    def _decode(self, update: Update) -> dict[str, Tensor]:
        request = self.expected.of(update.node_id)
        step = decompress_spans(update.payloads, request.spans, request.layout.working_dtype).mul_(self.step_size)
        return local_model(request, step, update.buffers | update.exact, update.tied, differences=self.differences)

    def _unchanged(self, request: RoundRequest) -> dict[str, Tensor]:
        steps = {slot.name for slot in request.layout.compressed} if self.differences else ()
        return {name: torch.zeros_like(array) if name in steps else array for name, array in request.model.items()}


@dataclass
class Defended(Decoded):
    """The updates that the Byzantine defence kept, clipped and decoded on demand. `mean` weights them by example count.

    All decoded replies share the aggregated ``buffers`` (uncompressed arrays, such as BatchNorm statistics), and tie the arrays
    that most nodes report as tied. Under differential privacy each node keeps its own buffers, which count towards its update's
    norm: the shared ones are medians, and the noise is calibrated for a mean.
    """

    outcome: Outcome
    buffers: Mapping[str, Tensor]

    defended: ClassVar[bool] = True

    def __post_init__(self) -> None:
        self._kept = {node for node, weight in zip(self.finish.round_.nodes, self.outcome.weights, strict=True) if weight > 0}

    @property
    def updates(self) -> list[Update]:
        """The kept updates, in an order that does not depend on node ids."""
        return by_content([update for update in self.screened.accepted if update.node_id in self._kept])

    @property
    def is_whole(self) -> bool:
        """Whether all updates that passed the filters remain; false once one is rejected for crashing the app's strategy."""
        return self._kept <= {update.node_id for update in self.screened.accepted}

    def mean(self) -> NextModel:
        """Return the next model: the current one minus the defence's aggregate. Raise `SkippedRound` if it overflows."""
        round_ = self.finish.round_
        arrays = stepped(self.finish.start, round_.layout, round_.spans, self.outcome.step, self.step_size)
        if (model := self.finish(arrays, self.buffers)) is None:
            raise SkippedRound("the step overflows the model's dtype")
        return model

    def unfinished_mean(self) -> ArrayRecord:
        """Return the kept client models' mean, for a server optimiser. It is at least float32, to preserve small steps."""
        round_, start = self.finish.round_, self.finish.start
        arrays = stepped(start, round_.layout, round_.spans, self.outcome.step, self.step_size)
        moved = {name: array.clone() for name, array in arrays if name not in self.buffers}
        mean = {name: moved[name] if name in moved else _floating(array) for name, array in start.items()}
        (record := ArrayRecord()).update({name: wire.LazyArray(array, array.detach) for name, array in mean.items()})
        return record

    def _decode(self, update: Update) -> dict[str, Tensor]:
        total = sum(self.sizes[node] for node in self._kept)
        step = self._term(update.node_id) * (self.step_size * total / self.sizes[update.node_id])
        buffers = update.buffers | update.exact if self.finish.round_.private else self.buffers
        return local_model(self.expected.of(update.node_id), step, buffers, self._ties, differences=self.differences)

    def _term(self, node: int) -> Tensor:
        """Return a node's contribution to the aggregated step, shape (d,)."""
        if not isinstance(step := self.outcome.step, PackedSum):
            return self._terms[node]
        weights = [weight * (update.node_id == node) for update, weight in zip(step.updates, step.weights, strict=True)]
        return replace(step, weights=weights).dense()

    @functools.cached_property
    def _terms(self) -> Mapping[int, Tensor]:
        if self.outcome.terms is None:
            raise ConfigurationError(_NO_SUM)
        return self.outcome.terms()

    @functools.cached_property
    def _ties(self) -> dict[str, str]:
        return agreed_ties(self.finish.round_.updates)


def _floating(array: Tensor) -> Tensor:
    return array if array.dtype in (torch.float32, torch.float64) else array.float()
