"""`LengthScreen`, the stage that drops updates of implausible norm before any filter runs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.budget import FEWEST_DEFENDED, LONGEST
from flwr_robustcomp.defence.buffers import clip_buffers
from flwr_robustcomp.defence.measurements import Measurements
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes
from flwr_robustcomp.defence.survivors import Excuse, RunContext, Survivors
from flwr_robustcomp.defence.witnesses import Witnesses
from flwr_robustcomp.filters.clipping import length_limit
from flwr_robustcomp.filters.vectors import relative_sizes

NORM_MARGIN = 1.5
"""The factor on a norm that only estimates how long an honest update may be, such as the median."""

_OVERLONG = 5.0
"""The multiple of the median norm beyond which an update needs an excuse."""

_DIVERGED = 100.0
"""The multiple of the median norm beyond which no excuse counts."""


@dataclass(frozen=True)
class _NewSites:
    """The nodes whose overlong updates could be those of a site that the model serves badly."""

    nodes: frozenset[int] = frozenset()


@dataclass(frozen=True)
class LengthScreen(Stage):
    """Drop updates whose norm exceeds ``factor`` times the median; without a factor, only those that would overflow.

    Two nodes have no honest majority, so for them ``factor_of_two``, if given, applies instead and catches only divergence.

    ``before_clipping`` is set if a later stage clips norms. It then uses the largest median so far, so nodes that keep training
    are not dropped when others stop. An update whose norm is explained by its node's example count passes, to be clipped.
    With ``clips_buffers``, a small array that outweighs the rest of its update, such as a scaler, is first clipped by itself.

    Up to ``factor_of_two`` times the median, an update also passes if it has one of the ``excuses``. With
    ``hears_stages``, these are the other stages' `Stage.length_excuses`:

    - "direction": it points the majority's way, as with more local epochs.
    - "new site": it has been about as long since its node's first reply. A trained model serves the old sites so well that
      their median says little about a new one. Such updates may not share a direction, as they would with a common bug.
    """

    factor: float | None = _OVERLONG
    factor_of_two: float | None = _DIVERGED
    before_clipping: bool = False
    excuses: Collection[Excuse] = ()
    hears_stages: bool = False
    clips_buffers: bool = False

    name: ClassVar[str] = "length-screen"

    def for_chain(self, chain: Sequence[Stage], context: RunContext) -> Stage:
        """Return the stage with the round's number of attackers, and its excuses."""
        return replaced(self, trim=context.trim, excuses=context.excuses if self.hears_stages else self.excuses)

    def factor_for(self, nodes: int) -> float | None:
        """Return the multiple of the median norm above which a round of ``nodes`` drops updates; None for no limit."""
        if self.factor and self.factor_of_two and nodes < FEWEST_DEFENDED:
            return self.factor_of_two
        return self.factor

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop updates whose norm is far above the median. The state keeps the highest cut-off, and each node's first norm."""
        if self.clips_buffers:
            survivors = clip_buffers(survivors, survivors.expected(self.trim), _OVERLONG)
        factor = self.factor_for(survivors.asked)
        median = length_limit(survivors.full_lengths, survivors.budget.expected(self.trim), 1)
        if factor is None:
            survivors, state = self._with_new_sites(survivors, state, median)
            return without_overflows(survivors), state
        limit = factor * median
        if self.before_clipping:
            inflation = float(np.median(survivors.round_.inflations))
            limit = max(limit, inflation * float(state.get("limit", 0)))
            has_majority = survivors.asked >= FEWEST_DEFENDED
            if has_majority and limit < LONGEST:
                state = {**state, "limit": np.array(limit / inflation)}
        cutoff = limit
        if self.excuses and self.factor_of_two:
            cutoff = limit * self.factor_of_two / factor
        dropped = overlong(survivors, cutoff, by_claims=self.before_clipping) | _overflowing(survivors)
        survivors = replace(survivors, limit=limit)
        survivors, state = self._with_new_sites(survivors, state, limit / factor)
        if self.excuses:
            dropped |= self._unexplained(survivors)
        return _without(survivors, dropped), state

    def _with_new_sites(self, survivors: Survivors, state: Any, median: float) -> tuple[Survivors, Any]:
        """Remember each node's first norm, and note the updates that could be a new site's, whatever the factor is."""
        if not self.before_clipping:
            return survivors, state
        longest = min(_DIVERGED * median, LONGEST)
        lengths = survivors.by_node(np.minimum(survivors.full_lengths, longest) / survivors.round_.inflations)
        first_lengths = {node: length for node, length in lengths.items() if length} | state.get("first", {})
        survivors = survivors.with_note(_new_sites(survivors, first_lengths, _OVERLONG * median))
        return survivors, {**state, "first": first_lengths}

    def _unexplained(self, survivors: Survivors) -> Mask:
        """Mark the overlong updates that have no excuse. Only a round with such updates measures their directions."""
        nodes = survivors.round_.nodes
        is_long = overlong(survivors, survivors.limit, by_claims=True)
        if not is_long.any():
            return is_long
        witnesses = Witnesses.draw(without_overflows(survivors), self)
        if witnesses is None:
            return is_long
        long_nodes = set(compress(nodes, is_long))
        long_rows = np.array([node in long_nodes for node in witnesses.nodes])
        excused: set[int] = set()
        if "direction" in self.excuses:
            excused.update(compress(witnesses.nodes, witnesses.cosines().follow(~long_rows)))
        new_sites = (survivors.note(_NewSites) or _NewSites()).nodes
        if "new site" in self.excuses and new_sites & long_nodes.intersection(witnesses.nodes):
            excused |= new_sites & witnesses.lone_among(long_rows)
        will_be_clipped = np.array([node in excused for node in nodes]) & ~survivors.spared
        return np.asarray(is_long & ~will_be_clipped)

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Tell the findings which overlong updates may be a new site's."""
        measurements.new_sites = (survivors.note(_NewSites) or _NewSites()).nodes
        return outcome

    def save(self, state: Any) -> Arrays:
        """Serialise the cut-off and the nodes' first norms."""
        arrays = dict(state)
        first_lengths = arrays.pop("first", None)
        if first_lengths:
            arrays |= {"nodes": ids_to_bytes(first_lengths), "lengths": [*first_lengths.values()]}
        return arrays

    def load(self, records: Arrays) -> Any:
        """Load and validate the highest cut-off so far and the nodes' first norms."""
        state = super().load(records)
        first = {name: state.pop(name) for name in ("nodes", "lengths") if name in state}
        count = np.size(first.get("lengths", ()))
        self.checked(state, limit=())
        if self.finite(first, nodes=(count, 8), lengths=(count,)):
            state["first"] = dict(zip(ids_from_bytes(first["nodes"]), first["lengths"].tolist(), strict=True))
        return state


def _new_sites(survivors: Survivors, first_lengths: Mapping[int, float], limit: float) -> _NewSites:
    """Find the updates over ``limit`` that are about as long as their node's first, and under half as long as the model.

    A new site adjusts the model. A site that does not load it, or that returns a difference for weights, would replace it.
    """
    round_ = survivors.round_
    lengths = survivors.updates.lengths
    longest = NORM_MARGIN * np.array([first_lengths.get(node, 0.0) for node in round_.nodes])
    steady = (limit < lengths) & (lengths / round_.inflations <= longest)
    if not steady.any():
        return _NewSites()
    unfolded_norms = np.hypot.reduce(round_.array_norms(), axis=1) / round_.inflations
    return _NewSites(frozenset(compress(round_.nodes, steady & (unfolded_norms < round_.model_norm / 2))))


def overlong(survivors: Survivors, limit: float, *, by_claims: bool) -> Mask:
    """Mark the updates over ``limit`` whose sizes do not explain that. With ``by_claims``, reported sizes count."""
    updates = survivors.updates
    weights = updates.weights
    marked = updates.lengths > limit
    if weights is not None:
        marked &= ~weights.trusted
    # A node takes at most as many more steps as it has more examples. The fit of lengths to sizes may be flatter than that.
    # Only the nodes that pass set the median size. Otherwise a short update with a huge claim would shift both medians.
    if by_claims and not updates.believed.all():
        return marked & (updates.lengths / relative_sizes(survivors.claimed_sizes, ~marked) > limit)
    if weights is None:
        return marked
    sizes_may_explain = weights.by_count or not weights.may_drop(np.flatnonzero(marked).tolist())
    if sizes_may_explain:
        return marked & (updates.norms / relative_sizes(weights.shares, ~marked) > limit)
    return marked


def without_overflows(survivors: Survivors) -> Survivors:
    """Drop the updates that are too long to compute with, in the length screen's name."""
    return _without(survivors, _overflowing(survivors))


def _overflowing(survivors: Survivors) -> Mask:
    updates = survivors.updates
    return np.asarray(np.maximum(updates.norms, updates.lengths) > LONGEST)


def _without(survivors: Survivors, dropped: Mask) -> Survivors:
    return survivors.without([*compress(survivors.round_.nodes, dropped)], LengthScreen.name)
