"""The memory between `configure_train` and `aggregate_train`: w_t and who was asked, which Flower does not hand over."""

from __future__ import annotations

import time
from collections.abc import Iterable

from flwr.app import ArrayRecord, Message
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.flower.announced import Most
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.strategies.replies.reply_size import MODELS
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened, screen
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals

__all__ = ["UpdateReceiver"]


class UpdateReceiver:
    """Remembers what a round asked for, and screens what comes back against it.

    Parameters
    ----------
    packing : Packing
        Equal to the clients'.
    norm_order, weight_key, weight_required, arrays_key
        What replies must have, as in `RoundRequest`.

    Attributes
    ----------
    models_per_reply : float
        How many times as large as the dense model a reply may be, its further records included; to be set before a run.
    sort_order : float or None
        The order of the norm that the strategy sorts updates by, None where it sorts by none: as `models_per_reply`.
    asked_at : float
        When the round began, by `time.monotonic`.
    """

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
        self.models_per_reply = MODELS
        self.sort_order: float | None = None
        self.asked_at = 0.0
        self.model: dict[str, Tensor] = {}
        self._expected: RoundRequest | None = None
        self._last: RoundRequest | None = None

    def ask(self, server_round: int, arrays: ArrayRecord, messages: Iterable[Message]) -> list[Message]:
        """Remember the round, w_t and the nodes that the messages go to; return the messages."""
        sent = list(messages)
        self.model = wire.shared_tensors(arrays)
        layout = self.packing.layout(self.model)
        if self._expected is None or self._expected.layout is not layout:
            self.packing.check(layout)
        self.asked_at = time.monotonic()
        self._last = self._expected
        self._expected = RoundRequest(
            layout,
            self.packing.spans(layout, server_round, reading=True),
            {message.metadata.dst_node_id: message.metadata for message in sent},
            self.norm_order,
            self.weight_key,
            self.weight_required,
            self.arrays_key,
            self.models_per_reply,
            self.sort_order,
            self.model,
        )
        return sent

    @property
    def expected(self) -> RoundRequest:
        """What the current round asked for."""
        if self._expected is None:
            raise ConfigurationError("aggregate_train needs the round's model: call configure_train first")
        return self._expected

    def largest_reply(self) -> Most:
        """Return how many bytes a reply may have as it travels; infinity before the first round.

        That is more than a reply may hold. Flower writes three ids of 64 characters for each array, and its name.
        """
        if self._expected is None:
            return Most()
        besides = 8 * self._expected.limits.besides
        return Most(self._expected.limits.total + besides, besides)

    def screen(self, replies: Iterable[Message], arrivals: Arrivals | None = None) -> Screened:
        """Screen a round's replies as they come; ``arrivals`` says for how many of a stream's to wait, and where they wait."""
        arrivals = Arrivals() if arrivals is None else arrivals
        return screen(replies, self.expected, arrivals.fewer(len(self.expected.nodes)), arrivals.bytes_in_memory)

    def stand_in(self, screened: Screened, replies: Iterable[Message]) -> None:
        """Let late replies to the last round stand in for nodes that have not replied to this one, in place.

        A node has one update in a round, and only if it was asked there. Otherwise liars who reply late could meet in a round
        that was sampled without them. What is older than the last round, or was taken of a model of other arrays, is left out.
        """
        last, now = self._last, self.expected
        if last is None or (last.layout, last.spans) != (now.layout, now.spans):
            return
        found = screen(replies, last)
        late = [update for update in found.accepted if update.node_id in screened.late]
        screened.accepted = sorted([*screened.accepted, *late], key=lambda update: update.node_id)
        screened.stand_ins = tuple(update.node_id for update in late)
        screened.norms |= {node: found.norms[node] for node in screened.stand_ins if node in found.norms}
