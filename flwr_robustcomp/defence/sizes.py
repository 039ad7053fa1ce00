"""`Sizes`, the first stage of the defence, which weights every update by its node's example count."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.budget import LONGEST, WeightedUpdates, Weighting, federation_sizes
from flwr_robustcomp.defence.measurements import Measurements, Notice
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes
from flwr_robustcomp.defence.survivors import RunContext, Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.vectors import Weights, capped, explained_lengths, weight_budget
from flwr_robustcomp.roster import Roster

_EQUAL_WEIGHTS = (
    "The nodes report different sizes, but count equally, because no stage in filters clips norms. "
    'Set weighting to "vouched" or "equal", or remove stages with the option stages'
)


@dataclass(frozen=True)
class _AllSizes:
    """The note of every node's size, for the report, which lists the dropped updates too."""

    by_node: Mapping[int, float]


@dataclass(frozen=True)
class Sizes(Stage):
    """Weight the updates by example counts: those that the operator declares in the ``roster``, or else those reported.

    Let t be the expected number of attackers. With the ``weighting`` "vouched", a reported count is limited to the (t + 1)-th
    largest, which is at most an honest count, and any t nodes' joint weight is `capped` at 45 %. With "examples" it is used in
    full, but above that limit it may grow only by the factor ``growth`` per reply. In both modes the filters may drop any t
    nodes, however large their counts. A trusted node's count is never limited.

    With declared sizes, t attackers among m updates mean t/m of the weight of all connected nodes, not of the round's.
    Under sampling, or while a large node is late, one Byzantine node can hold most of a round's weight.
    """

    weighting: Weighting = "equal"
    roster: Roster = field(default_factory=Roster)
    explains_lengths: bool = True
    warns: bool = False  # whether the user may not have meant equal weights
    growth: float = 1.1

    name: ClassVar[str] = "sizes"

    def for_chain(self, chain: Sequence[Stage], context: RunContext) -> Stage:
        """Return the stage with the round's number of attackers."""
        return replaced(self, trim=context.trim)

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Compute the updates' weights. With "examples" weighting, the state holds the last count used for each node."""
        round_ = survivors.round_
        trim = survivors.expected(self.trim)
        trusted = np.array([self.roster[node].trusted for node in round_.nodes])
        attackers_share = np.inf  # of the round's weight; without a limit, any t nodes may be dropped
        if self.weighting == "examples":
            sizes, state = self._believed_sizes(round_, trusted, trim, state)
        elif self.weighting == "vouched" and not self.roster.smallest:
            sizes = _vouched_sizes(round_, trusted, trim)
        else:
            sizes, attackers_share = self._declared_sizes(round_)
        updates = self._weighted_updates(survivors.updates, sizes, trusted, attackers_share)
        return replace(survivors, updates=updates).with_note(_AllSizes(survivors.by_node(sizes))), state

    def _believed_sizes(self, round_: Round, trusted: Mask, trim: int, state: Any) -> tuple[Matrix, Any]:
        """Return the reported counts with their growth limited, and the next state. Declared and trusted ones are exempt."""
        nodes = round_.nodes
        claims = np.array([self.roster.weight(update.node_id, update.weight) for update in round_.updates], float)
        last_sizes: dict[int, float] = {}
        if state:
            last_sizes = dict(zip(ids_from_bytes(state["nodes"]), state["sizes"], strict=True))
        grown = [self.growth * last_sizes.get(node, np.inf) for node in nodes]
        limits = np.maximum(np.sort(claims)[-1 - trim], grown)
        declared = np.array([self.roster[node].examples is not None for node in nodes])
        sizes = np.where(trusted | declared, claims, np.minimum(claims, limits))
        last_sizes.update(zip(nodes, sizes.tolist(), strict=True))
        return sizes, {"nodes": ids_to_bytes(last_sizes), "sizes": np.array([*last_sizes.values()])}

    def _declared_sizes(self, round_: Round) -> tuple[Matrix, float]:
        """Return the roster's sizes, which are equal if it has none, and the share of their sum that attackers may hold."""
        nodes = round_.nodes
        federation = federation_sizes([*round_.conditions.connected, *nodes], self.roster)
        sizes = np.array([federation[node] for node in nodes], float)
        share_of_federation = weight_budget(self.trim / len(nodes), federation.values())
        return sizes, share_of_federation * sum(federation.values()) / sizes.sum()

    def _weighted_updates(
        self, equal: WeightedUpdates, sizes: Matrix, trusted: Mask, attackers_share: float
    ) -> WeightedUpdates:
        believes_all = self.weighting == "examples" or bool(self.roster.smallest)
        believed = trusted | believes_all
        updates = WeightedUpdates(equal.nodes, equal.norms, np.ones_like(equal.norms), sizes, believed)
        if not trusted.any() and np.ptp(sizes) == 0:
            return updates
        shares = np.maximum(sizes / sizes.sum(), np.finfo(float).tiny)
        updates = replace(updates, weights=Weights(shares, trusted, attackers_share))
        if believed.all() and self.explains_lengths:
            return replace(updates, scales=explained_lengths(np.minimum(equal.norms, LONGEST), sizes))
        return updates

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Report the sizes, and what the stages have left of them, unless they are equal or another stage has done so."""
        are_equal = self.weighting == "equal" and not self.roster.smallest
        if are_equal or outcome.sizes:
            return outcome
        sizes = counted_sizes(survivors)
        if not survivors.credits:
            return replace(outcome, sizes=sizes)
        measurements.sizes = sizes
        return replace(outcome, sizes=sizes, credited_sizes=survivors.by_node(survivors.credited_sizes))

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Warn if the nodes report different sizes, which count for nothing."""
        if self.warns and len(set(survivors.claimed_sizes)) > 1:
            return [Notice("equal weights", _EQUAL_WEIGHTS)]
        return ()

    def load(self, records: Arrays) -> Any:
        """Load and validate the last example counts from a checkpoint, which stores each node id as eight bytes."""
        state = super().load(records)
        count = np.size(state.get("sizes"))
        return self.checked(state, nodes=(count, 8), sizes=(count,))


def counted_sizes(survivors: Survivors) -> dict[int, float]:
    """Return the size by which each of the round's nodes counts, by id. A dropped node has the one that it began with."""
    all_sizes = survivors.note(_AllSizes) or _AllSizes({})
    return {**all_sizes.by_node, **survivors.by_node(survivors.updates.sizes)}


def _vouched_sizes(round_: Round, trusted: Mask, trim: int) -> Matrix:
    """Return the reported counts, limited to the (trim + 1)-th largest and `capped`. A missing one is the median."""
    claims = np.array([update.weight for update in round_.updates])
    missing = claims == 0
    if missing.all():
        claims[:] = 1
    else:
        claims[missing] = np.median(claims[~missing])
    limited = np.minimum(claims, np.sort(claims)[-1 - trim])
    return capped(np.where(trusted, claims, limited), trim, trusted)
