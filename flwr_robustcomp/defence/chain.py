"""`Defence`, which takes a round's updates through its stages to a step."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from torch import Tensor

from flwr_robustcomp.defence.budget import FEWEST_DEFENDED, Budget, WeightedUpdates, check_rule_fits_nodes
from flwr_robustcomp.defence.filter_chain import Filters, check_round_size
from flwr_robustcomp.defence.groups import GROUPS, defend_groups, groups_in
from flwr_robustcomp.defence.length_screen import LengthScreen
from flwr_robustcomp.defence.majority import HonestMajority
from flwr_robustcomp.defence.measurements import Measurements, Notice
from flwr_robustcomp.defence.outcome import (
    combine,
    compute_step,
    outcome_of,
    skipped_round,
    with_buffers_and_reports,
)
from flwr_robustcomp.defence.round import Conditions, Round, SkippedRound, in_content_order, in_node_order
from flwr_robustcomp.defence.server_step import Plain, ServerStep
from flwr_robustcomp.defence.sizes import Sizes
from flwr_robustcomp.defence.stage import Correction, Defended, Stage, States, StepCorrection, SteppedModel, guarded
from flwr_robustcomp.defence.survivors import Exclusions, Root, RunContext, Survivors
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Bounds, Filter
from flwr_robustcomp.filters.base import bounds_of, fitted, trim_of
from flwr_robustcomp.filters.rules import Mean, Rule

_Stage = TypeVar("_Stage", bound=Stage)

_UNDEFENDED = (
    f"there is no defence, because it takes {FEWEST_DEFENDED} nodes to outvote a Byzantine one. "
    "Updates are still compressed and screened. Sample more nodes"
)


@dataclass(frozen=True)
class Defence:
    """A chain of stages, and the way from their survivors to a step. `StageChoice` makes one; the caller keeps its states.

    Attributes
    ----------
    stages : tuple of Stage
        All that run, in their order. The first is `Sizes`, and one is the `LengthScreen`.
    trim : int or float
        The count or fraction of Byzantine nodes to expect.
    rounds_down : bool
        Whether a fraction is rounded down where it would reach a third of the nodes.
    rule, optimiser
        They combine the survivors, and turn the result into the step.
    seed : int
        It draws all samples, and the nodes must not know it.
    root : Root, optional
        The server's training on clean examples.
    """

    stages: tuple[Stage, ...]
    trim: int | float = 0
    rounds_down: bool = False
    rule: Rule = field(default_factory=Mean)
    optimiser: ServerStep = field(default_factory=Plain)
    seed: int = 0
    root: Root | None = None

    def run(self, round_: Round, states: States, moments: Mapping[str, Tensor] | None = None) -> Defended:
        """Return a round's step, the stages' next ``states``, and their measurements. ``moments`` are the optimiser's.

        If the updates belong to several groups and the step is their plain mean, each group is defended by itself.
        """
        groups = groups_in(round_)
        is_plain_mean = type(self.rule) is Mean and type(self.optimiser) is Plain and self.root is None
        if len(groups) < 2 or not is_plain_mean:
            if round_.groups:  # the groups have merged
                states = {name: state for name, state in states.items() if name != GROUPS}
            return self._run_stages(round_, states, moments)
        mean = replace(self, stages=(self.sizes, LengthScreen(factor=None)), trim=0)
        return defend_groups(round_, groups, states, self.trims, self._run_stages, mean._run_stages)

    def _run_stages(self, round_: Round, last_states: States, moments: Mapping[str, Tensor] | None = None) -> Defended:
        reordered = in_content_order(round_)
        survivors = self._first_survivors(reordered, last_states)
        sizes, *later_stages = stages = [stage.for_chain(self.stages, survivors.context) for stage in self.stages]
        states = {}
        measurements = Measurements()
        try:
            survivors, states[sizes.name] = sizes(survivors, state_of(sizes, last_states))
            norms = survivors.by_node(survivors.updates.lengths)  # for the report, which lists the dropped updates too
            try:
                for stage in later_stages:
                    survivors, states[stage.name] = guarded(stage)(survivors, state_of(stage, last_states))
                    require(len(survivors.round_) > 0, f"updates left by {stage.name}", 0, "at least 1")
                require(len(survivors.combinations) > 0, "updates left by the stages", 0, "at least 1")
                check_rule_fits_nodes(self.rule, survivors.budget.left(self.trim), len(survivors.round_))
            except ConfigurationError as error:
                raise skipped_round(str(error), survivors, norms) from error

            correct = _correction(stages, survivors)  # it reads the sum before the step scales it
            aggregate = combine(survivors, self.rule, self.trim, self.optimiser)
            step = compute_step(survivors, aggregate, self.rule, self.optimiser, dict(moments or {}))
            outcome = outcome_of(survivors, step, norms, self.filters)
            outcome = with_buffers_and_reports(outcome, stages, reordered, survivors, measurements)
            measurements.notices += [Notice(*notice) for stage in stages for notice in stage.round_notices(survivors)]
        except (SkippedRound, ConfigurationError) as reason:
            return Defended(reason, {**last_states, **states})

        if self.trims and survivors.asked < FEWEST_DEFENDED and self.root is None:
            outcome = replace(outcome, weakened=_UNDEFENDED)
        return Defended(in_node_order(outcome, round_, reordered), {**last_states, **states}, measurements, correct)

    def _first_survivors(self, round_: Round, states: States) -> Survivors:
        budget = replace(round_.budget, rounds_down=self.rounds_down)
        attackers = max(map(budget.expected, self.trims), default=0)
        excuses = set().union(*(stage.length_excuses(states.get(stage.name)) for stage in self.stages))
        return Survivors(
            round_,
            WeightedUpdates.equal(round_.nodes, round_.norms()),
            budget,
            asked=max(len(round_), round_.asked),
            context=replace(self._context(round_.conditions, attackers), excuses=excuses),
            exclusions=self._exclusions(round_, budget, states),
        )

    def _context(self, conditions: Conditions, attackers: int) -> RunContext:
        return RunContext(
            trim=attackers,
            seed=self.seed,
            step_size=self.optimiser.step_size,
            plain_steps=type(self.optimiser) is Plain and conditions.follows_mean,
            sampled=conditions.sampled,
            caps_sizes=self.sizes.weighting == "vouched",
            root=self.root,
            corrected=conditions.corrected,
        )

    def _exclusions(self, round_: Round, budget: Budget, states: States) -> Exclusions:
        """Return the nodes that the stages have named in earlier rounds, as far as the largest ``trim`` allows."""
        named = [node for stage in self.stages if stage.name in states for node in stage.named_nodes(states[stage.name])]
        trims = [*self.trims, *(stage.trim for stage in self.stages)]
        limit = Exclusions.of(round_, budget, trims, round_.conditions.connected)
        roster = self.sizes.roster
        return limit.with_first(node for node in named if not roster[node].trusted)

    def _find(self, kind: type[_Stage]) -> list[_Stage]:
        return [stage for stage in self.stages if isinstance(stage, kind)]

    @property
    def sizes(self) -> Sizes:
        """The first stage."""
        return self._find(Sizes)[0]

    @property
    def filters(self) -> list[Filter]:
        """The published filters, if a stage runs any."""
        return [filter_ for stage in self._find(Filters) for filter_ in stage.filters]

    @property
    def trims(self) -> list[int | float]:
        """The non-zero ``trim`` settings of the defence and of its filters."""
        return [trim for trim in (self.trim, *(filter_.trim for filter_ in self.filters)) if trim]

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the stages, the filters or the rule cannot work with this number of nodes."""
        check_round_size(self.filters, self.rule, self.trim, nodes)
        for stage in self._find(HonestMajority):
            stage.check_nodes(nodes)

    def norm_bound(self, nodes: int, conditions: Conditions) -> float:
        """Return `RobustCompressed.norm_bound`: the root's, or else the smaller of the stages' and the length screen's."""
        trim = trim_of(self.trim, nodes)
        context = self._context(conditions, trim)
        if any(stage.uses_root for stage in self.stages):  # the limits between the first and the last count on a majority
            return _bound_after([stage for stage in self.stages if stage.uses_root or stage.runs_last], math.inf, context)

        filtered = bounds_of(fitted(self.filters, nodes), nodes, yielding=True)
        bound = math.inf
        if not any(stage.sketch for stage in self._find(Filters)):
            bound = self.rule.norm_bound(filtered, trim)
        if 2 * trim < nodes:
            bound = _bound_after(self.stages, bound, context)

        (screen,) = self._find(LengthScreen)
        factor = screen.factor_for(nodes) or math.inf
        screened = Bounds(factor, factor, math.inf, min(filtered.count, nodes - trim), nodes)
        return min(bound, self.rule.norm_bound(screened, trim))


def state_of(stage: Stage, states: States) -> Any:
    """Return a stage's entry among the ``states``, or else its initial state."""
    if stage.name in states:
        return states[stage.name]
    return stage.load({})


def _correction(stages: Sequence[Stage], survivors: Survivors) -> Correction | None:
    """Return the function by which the stages correct the model after the strategy's step, if any of them does."""
    offered = {stage.name: stage.step_correction(survivors) for stage in stages}
    corrections = {name: correct for name, correct in offered.items() if correct is not None}
    if not corrections:
        return None
    return functools.partial(_corrected, corrections)


def _corrected(
    corrections: Mapping[str, StepCorrection], model: SteppedModel, states: States
) -> tuple[dict[str, Tensor], States]:
    states = dict(states)
    replaced: dict[str, Tensor] = {}
    for name, correct in corrections.items():
        arrays, states[name] = correct(SteppedModel({**model.arrays, **replaced}, model.step), states[name])
        replaced.update(arrays)
    return replaced, states


def _bound_after(stages: Sequence[Stage], bound: float, context: RunContext) -> float:
    for stage in stages:
        bound = stage.norm_bound(bound, context)
    return bound
