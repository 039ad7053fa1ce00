"""A round after the defence, as a user's strategy gets it: the packed mean, or each update as the defence left it."""

from __future__ import annotations

import functools
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.filtering import federation_sizes
from flwr_robustcomp.strategies.core.next_model import PackedSum
from flwr_robustcomp.strategies.core.order import by_content
from flwr_robustcomp.strategies.core.round import Outcome
from flwr_robustcomp.strategies.flower.dense_replies import changed_arrays, for_numpy
from flwr_robustcomp.strategies.flower.private import never_zero
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.running import Combined

__all__ = ["Defended", "Host", "sizes_of"]

_NO_SUM = (
    "your strategy reads the replies' arrays, so robustcomp.strategy must average the updates that it keeps: "
    "use robust-compressed or norm-threshold, without rule, step, root and radius"
)


class Host(Protocol):
    """A user's strategy as its defence sees it. It builds the messages, and has the last word on model and metrics."""

    @property
    def name(self) -> str:
        """The name of its class."""

    def train_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample, and build a round's requests with the dense model."""

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Do the same for evaluation."""

    def screen(self, screened: Screened) -> None:
        """Reject, in place, the replies whose metrics it cannot compute with."""

    def combine(self, server_round: int, defended: Defended) -> Combined:
        """Make the next model."""

    def sum_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Return the metrics of a round of evaluation."""


def sizes_of(updates: Sequence[Update], believed: Sequence[Update], roster: Roster | None) -> dict[int, int]:
    """Return the example count that stands for each node's weight; where all weigh the same, the median of the claims."""
    nodes = [update.node_id for update in updates]
    if believed or (roster is not None and roster.smallest):
        sizes = federation_sizes(nodes, Roster() if roster is None else roster, believed)
    else:
        sizes = dict.fromkeys(nodes, statistics.median_low(update.weight for update in updates))
    return {node: max(1, round(size)) for node, size in sizes.items()}


@dataclass
class Defended:
    """The mean of `reply_of` over `updates`, weighted by ``sizes``, is ``mean``. Nothing is decoded until it is asked for.

    Attributes
    ----------
    screened, expected, outcome
        Of the round.
    sizes : mapping of int to int
        `sizes_of` the nodes.
    buffers : mapping of str to Tensor
        The medians of the arrays that no filter sees. Every reply gets these.
    mean : ArrayRecord
        The next model as the defence alone would make it.
    radius : float or None
        Of the ball onto which that was projected.
    private : bool
        Whether noise is added to the mean. A trimmed update is then replaced by zero, since the noise is meant for a fixed
        number of replies, and buffers stay as they were sent, since a median has another sensitivity.
    differences : bool
        Whether the nodes reply with updates, and not with weights.
    changed : set of str
        The arrays in which a decoded reply differs from the model.
    decoded : bool
        Whether any reply has been decoded.
    """

    screened: Screened
    expected: RoundRequest
    outcome: Outcome
    sizes: Mapping[int, int]
    buffers: Mapping[str, Tensor]
    mean: ArrayRecord
    radius: float | None
    private: bool = False
    differences: bool = False
    changed: set[str] = field(default_factory=set)
    decoded: bool = False
    _last: OneSlot[dict[str, Tensor]] = field(default_factory=OneSlot)

    def __post_init__(self) -> None:
        weights = zip(self.screened.accepted, self.outcome.weights, strict=True)
        self._kept = {update.node_id for update, weight in weights if weight > 0}

    @functools.cached_property
    def updates(self) -> list[Update]:
        """Those that the strategy gets, in an order that does not depend on node ids."""
        return by_content([update for update in self.screened.accepted if self.private or update.node_id in self._kept])

    @property
    def has_mean(self) -> bool:
        """Whether ``mean`` is that of the replies."""
        return not self.private and not self.differences

    def reply_of(self, update: Update) -> dict[str, Tensor]:
        """Return a node's arrays after the defence, in dtypes that NumPy has."""
        return self._last.get([update], None, lambda: for_numpy(self._decode(update)))

    def _decode(self, update: Update) -> dict[str, Tensor]:
        self.decoded, node = True, update.node_id
        request, kept = self.expected.of(node), node in self._kept
        layout = request.layout
        w = layout.flatten(request.model)
        step = self._term(node) * self._inverse_share(node) if kept else torch.zeros_like(w)
        buffers = {slot.name: request.model[slot.name] for slot in layout.uncompressed}
        if not self.private:
            buffers = dict(self.buffers)
        elif kept:
            buffers = update.buffers | update.exact
        model = layout.join(step if self.differences else never_zero(w, step) if self.private else w - step, buffers)
        model |= {name: model[source] for name, source in update.tied.items()}
        self.changed |= changed_arrays(model, request.model, self.changed)
        return model

    def _inverse_share(self, node: int) -> float:
        return self.outcome.step_size * sum(self.sizes[other] for other in self._kept) / self.sizes[node]

    def _term(self, node: int) -> Tensor:
        """Return a node's part of the step, shape (d,)."""
        step = self.outcome.step
        if self.radius is None and isinstance(step, PackedSum):
            weights = [weight * (update.node_id == node) for update, weight in zip(step.updates, step.weights, strict=True)]
            return replace(step, weights=weights).dense()
        return self._terms[node]

    @functools.cached_property
    def _terms(self) -> Mapping[int, Tensor]:
        if self.radius is not None or self.outcome.terms is None:
            raise ConfigurationError(_NO_SUM)
        return self.outcome.terms()
