"""`Defence`, a value that builds its stages, runs a round through them, and saves and loads their states."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp.compressors.by_array import has_ranges
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Bounds, Filter
from flwr_robustcomp.filters.base import bounds_of, fitted, trim_of
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.filtering import (
    FEWEST_DEFENDED,
    Budget,
    WeightedUpdates,
    Weighting,
    check_rule_fits_nodes,
    checked_length_screen,
)
from flwr_robustcomp.strategies.core.memory import Memory
from flwr_robustcomp.strategies.core.round import NextModel, Outcome, Round, SkippedRound, in_content_order, in_node_order
from flwr_robustcomp.strategies.defence.changes import StageChanges, with_changes
from flwr_robustcomp.strategies.defence.checks import check_round_size
from flwr_robustcomp.strategies.defence.context import Root, RunContext
from flwr_robustcomp.strategies.defence.default import (
    DEFENCE,
    RECIPE,
    ROOT_FILTER,
    Chain,
    default_chain,
    in_running_order,
    is_strict,
    limited_recipe,
    parse_chain,
    with_root_stage,
)
from flwr_robustcomp.strategies.defence.exclusions import Exclusions
from flwr_robustcomp.strategies.defence.filter_chain import Filters, root_filters
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.majority import HonestMajority
from flwr_robustcomp.strategies.defence.outcome import (
    combine,
    compute_step,
    outcome_of,
    skipped_round,
    with_buffers_and_reports,
)
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Notice, Stage, StepCorrection, guarded
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server_step import Plain, ServerStep

__all__ = ["Correction", "Defence", "DefenceResult", "States"]

_EQUAL_WEIGHTS = (
    "The nodes report different sizes, but count equally, because no stage in filters clips norms. "
    'Set weighting to "vouched" or "equal", or remove stages with the option stages'
)

_UNDEFENDED = (
    f"there is no defence, because it takes {FEWEST_DEFENDED} nodes to outvote a Byzantine one. "
    "Updates are still compressed and screened. Sample more nodes"
)


States = Mapping[str, Any]
"""The stages' states by name. A stage without an entry starts anew."""

Correction = Callable[[NextModel, States], tuple[NextModel, States]]
"""(the model after the strategy's step, the stages' states) -> the corrected model, and the next states."""


@dataclass(frozen=True)
class DefenceResult:
    """All that a round of the defence yields. The ``states`` count even if the round has no step."""

    outcome: Outcome | SkippedRound | ConfigurationError  # the step, or why there is none
    states: States
    evidence: Evidence  # for the findings
    notices: Sequence[Notice] = ()
    correct: Correction | None = None  # None if no stage changes the model after the step


@dataclass(frozen=True)
class Defence:
    """The stages of a `RobustCompressed` or an `Aggregator`. The former documents the settings; `build` completes them.

    The caller keeps the stages' states.
    """

    packing: Packing
    trim: int | float = 0
    strict: bool = False
    rule: Rule = field(default_factory=Mean)
    sketch: int | None = None
    stage_changes: StageChanges | None = None
    optimiser: ServerStep = field(default_factory=Plain)
    roster: Roster = field(default_factory=Roster)
    sees_dense: bool = False  # whether the filters get dense vectors in place of the updates
    sees_arrays: bool = True  # whether the stages get the model's arrays, in the same form each time
    seed: int = 0
    root: Root | None = None
    memory: Memory | None = None  # empty; None if no filter reads the nodes' histories
    may_sample: bool = False  # for a plan that does not say whether its nodes are sampled
    filters: tuple[Filter, ...] = ()
    stages: tuple[Stage, ...] = ()  # those that a user can add or remove
    weighting: Weighting = "equal"
    length_screen: float | None = None
    # Which of these the user has left to `build`
    default_filters: bool = False
    default_weighting: bool = False
    auto_screen: bool = False
    unchanged_stages: tuple[Stage, ...] | None = None  # before the ``stage_changes``, if there are any

    def build(
        self,
        filters: Chain | None,
        weighting: Weighting | None = None,
        length_screen: float | Literal["auto"] | None = "auto",
    ) -> Defence:
        """Return the defence with its filters and stages, and the weighting and length screen that fit them."""
        defence = replace(
            self,
            weighting=weighting or "equal",
            default_filters=filters is None,
            default_weighting=weighting is None,
            auto_screen=length_screen == "auto",
        )
        if filters is None:
            require(self.root is None or not self.rule.by_coordinate, "rule", self.rule.name, "mean with a root")
            filters = self._default_names()
        defence = defence._with_members(filters)
        allowed = "false without the default stages, as beside other filters, a robust rule or a DP wrapper"
        require(not self.strict or defence.is_strict, "strict", self.strict, allowed)
        return replace(defence, length_screen=defence._screen_factor(length_screen))

    def _default_names(self) -> str:
        if type(self.rule) is Mean and not self.sees_dense:
            return default_chain(sparse=self.is_sparse, rooted=self.root is not None, strict=self.strict)
        if self.root is not None:
            return ROOT_FILTER
        if not self.sees_arrays:
            return RECIPE
        return limited_recipe(mean=type(self.rule) is Mean)

    def _with_members(self, specification: Chain) -> Defence:
        filters, stages = parse_chain(specification, self.trim)
        if self.root is not None and not root_filters(filters):
            stages = with_root_stage(stages, self.trim)
        defence = replace(self, filters=filters, stages=stages)
        if self.stage_changes is not None:
            _, changed = parse_chain(with_changes(stages, self.stage_changes), self.trim)
            defence = replace(defence, stages=changed, unchanged_stages=stages)
        names = "+".join(stage.name for stage in defence.stages)
        serves_any_rule = all(stage.serves_any_rule for stage in defence.stages)
        require(serves_any_rule or type(self.rule) is Mean, "rule", self.rule.name, f"mean with the filters {names}")
        if self.default_weighting:
            defence = replace(defence, weighting="vouched" if defence._is_made_for_sizes else "equal")
        return defence

    def _screen_factor(self, setting: float | Literal["auto"] | None) -> float | None:
        factor = None
        if setting != "auto":
            factor = checked_length_screen(setting)
        elif self.trims:
            factor = LengthScreen.factor
        if any(filter_.trusts_root for filter_ in self.filters):
            return None  # the median norm is meaningless if most nodes may be Byzantine
        return factor

    @property
    def is_sparse(self) -> bool:
        """Whether the updates give most coordinates no range."""
        return not any(map(has_ranges, self.packing.compressors))

    @property
    def names(self) -> str:
        """The names of the filters and stages before the user's changes."""
        stages = self.stages if self.unchanged_stages is None else self.unchanged_stages
        return "+".join([filter_.name for filter_ in self.filters] + [stage.name for stage in stages])

    @property
    def is_strict(self) -> bool:
        """Whether the stages are the strict ones, by the setting or by their names."""
        return is_strict(self.names)

    @property
    def trims(self) -> list[int | float]:
        """The non-zero ``trim`` settings of the chain and of its filters."""
        return [trim for trim in (self.trim, *(filter_.trim for filter_ in self.filters)) if trim]

    @property
    def root_stage(self) -> str | None:
        """The name of the stage that weights the nodes by the root, if there is one."""
        return next((stage.name for stage in self.stages if stage.uses_root), None)

    @property
    def ordered_stages(self) -> list[Stage]:
        """The ``stages`` in running order, with those that they bring along."""
        return in_running_order(self.stages, self.sketch)

    @property
    def _counts_on_majority(self) -> bool:
        return any(stage.reads_directions for stage in self.stages) and not self.filters and not self.root_stage

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the stages, the filters or the rule cannot work with this number of nodes."""
        check_round_size(self.filters, self.rule, self.trim, nodes)
        if self._counts_on_majority:
            HonestMajority(self.trim).check_nodes(nodes)

    @property
    def _is_made_for_sizes(self) -> bool:
        """Whether the chain clips norms, or did before the user's changes. Removing a stage must not change other settings."""
        return any(stage.limits_norms for stage in (*self.stages, *(self.unchanged_stages or ())))

    def run(
        self,
        round_: Round,
        plan: RoundPlan,
        states: States,
        moments: Mapping[str, Tensor],
        evidence: Evidence,
    ) -> DefenceResult:
        """Take a round's updates through the stages, and compute the step with the server optimiser and its ``moments``.

        The result has new ``states``, and a copy of the ``evidence`` to which the stages have added.
        """
        reordered = in_content_order(round_)
        budget = replace(round_.budget, rounds_down=self._is_made_for_sizes)
        context = self._context(plan, max(map(budget.expected, self.trims), default=0))
        updates = WeightedUpdates.equal(reordered.nodes, reordered.norms())
        exclusions = self._exclusions(round_, budget, plan, states)
        asked = max(len(round_), round_.asked)
        survivors = Survivors(reordered, updates, budget, asked, context=context, exclusions=exclusions)
        states = dict(states)
        evidence = replace(evidence, symptoms=dict(evidence.symptoms))

        try:
            stages = self._all_stages(context, states, plan.connected)
            sizes, *later_stages = stages
            survivors, states[sizes.name] = sizes(survivors, _state_of(sizes, states))
            norms = survivors.by_node(survivors.updates.lengths)  # for the report, which lists the dropped updates too
            try:
                for stage in later_stages:
                    survivors, states[stage.name] = guarded(stage)(survivors, _state_of(stage, states))
                    require(len(survivors.round_) > 0, f"updates left by {stage.name}", 0, "at least 1")
                self._check_enough_left(survivors)
            except ConfigurationError as error:
                raise skipped_round(str(error), survivors, norms) from error

            correct = _correction(stages, survivors)  # it reads the sum before the step scales it
            aggregate = combine(survivors, self.rule, self.trim, self.optimiser)
            step = compute_step(survivors, aggregate, self.rule, self.optimiser, dict(moments))
            outcome = outcome_of(survivors, step, norms, self.filters)
            outcome = with_buffers_and_reports(outcome, stages, reordered, survivors, evidence)
            notices = self._notices(stages, survivors)
        except (SkippedRound, ConfigurationError) as reason:
            return DefenceResult(reason, states, evidence)

        if self.trims and survivors.asked < FEWEST_DEFENDED and self.root is None:
            outcome = replace(outcome, weakened=_UNDEFENDED)
        return DefenceResult(in_node_order(outcome, round_, reordered), states, evidence, notices, correct)

    def _exclusions(self, round_: Round, budget: Budget, plan: RoundPlan, states: States) -> Exclusions:
        """Return the nodes that the stages have named in earlier rounds, as far as the largest ``trim`` allows."""
        named = [node for stage in self.stages if stage.name in states for node in stage.named_nodes(states[stage.name])]
        trims = [*self.trims, *(stage.trim for stage in self.stages)]
        limit = Exclusions.of(round_, budget, trims, plan.connected)
        return limit.with_first(node for node in named if not self.roster[node].trusted)

    def _check_enough_left(self, survivors: Survivors) -> None:
        require(len(survivors.combinations) > 0, "updates left by the stages", 0, "at least 1")
        check_rule_fits_nodes(self.rule, survivors.budget.left(self.trim), len(survivors.round_))

    def _context(self, plan: RoundPlan, attackers: int = 0) -> RunContext:
        """Return the stages' view of the plan and the settings."""
        return RunContext(
            trim=attackers,
            seed=self.seed,
            step_size=self.optimiser.step_size,
            plain_steps=type(self.optimiser) is Plain and plan.takes_plain_steps,
            sampled=self.may_sample if plan.sampled is None else plan.sampled,
            caps_sizes=self.weighting == "vouched",
            screened=bool(self.length_screen or self.root_stage),
            reads_sizes=self.weighting != "equal",
            corrected=plan.corrected,
            root=self.root,
        )

    def _all_stages(self, context: RunContext, states: States, connected: Sequence[int] = ()) -> list[Stage]:
        """Return the `ordered_stages` among those that every round has."""
        attackers = context.trim
        root = None if self.root_stage else self.root  # for the filters
        ordered = self.ordered_stages
        prepared = [stage.for_chain(ordered, context) for stage in ordered]
        optional: list[Stage] = []
        if self.filters or self.sketch:
            optional.append(Filters(attackers, self.filters, self.sketch, self.memory))
        if self._counts_on_majority:
            optional.append(HonestMajority(self.trim))
        return [
            Sizes(attackers, self.weighting, self.roster, connected, explains_lengths=root is None),
            *(stage for stage in prepared if stage.runs_first),
            self._screen(attackers, states),
            *optional,
            *(stage for stage in prepared if not stage.runs_first),
        ]

    def _screen(self, attackers: int, states: States) -> LengthScreen:
        clips_norms = any(stage.limits_norms for stage in self.stages)
        screen = LengthScreen(attackers, self.length_screen, before_clipping=clips_norms)
        if not self.auto_screen:
            return replace(screen, factor_of_two=None)
        if self.filters or not clips_norms:
            return screen
        by_stage = [stage.length_excuses(states.get(stage.name)) for stage in self.ordered_stages]
        return replace(screen, excuses=set().union(*by_stage))

    def _notices(self, stages: Sequence[Stage], survivors: Survivors) -> list[Notice]:
        notices = [Notice(*notice) for stage in stages for notice in stage.round_notices(survivors)]
        ignores_sizes = self.default_weighting and self.weighting == "equal" and not self.roster.smallest
        is_part_of_default = any(stage.name in DEFENCE.split("+") for stage in self.stages)
        if ignores_sizes and is_part_of_default and not self.default_filters and len(set(survivors.claimed_sizes)) > 1:
            notices.append(Notice("equal weights", _EQUAL_WEIGHTS))
        return notices

    def norm_bound(self, plan: RoundPlan, nodes: int) -> float:
        """Return `RobustCompressed.norm_bound`: the root's, or else the smaller of the stages' and the length screen's."""
        trim = trim_of(self.trim, nodes)
        context = self._context(plan, trim)
        stages = self.ordered_stages
        if self.root_stage:  # the limits between the first and the last stage count on a majority
            return _bound_after([stage for stage in stages if stage.uses_root or stage.runs_last], math.inf, context)

        filtered = bounds_of(fitted(self.filters, nodes), nodes, yielding=True)
        bound = math.inf
        if self.sketch is None:
            bound = self.rule.norm_bound(filtered, trim)
        if 2 * trim < nodes:
            bound = _bound_after(stages, bound, context)

        factor = self._screen(trim, {}).factor_for(nodes) or math.inf
        screened = Bounds(factor, factor, math.inf, min(filtered.count, nodes - trim), nodes)
        return min(bound, self.rule.norm_bound(screened, trim))

    def save(self, states: States) -> RecordDict:
        """Return the records of the stages' ``states``."""
        records = RecordDict()
        for stage in self._all_stages(self._context(RoundPlan()), {}):
            records.update(stage.save(_state_of(stage, states)))
        return records

    def load(self, records: RecordDict) -> States:
        """Return the stages' states from their records, or raise `ConfigurationError`."""
        return {stage.name: stage.load(records) for stage in self._all_stages(self._context(RoundPlan()), {})}

    def made_strict(self) -> Defence:
        """Return the defence with the strict stages, unless other stages or another rule are set."""
        has_default_stages = self.default_filters and type(self.rule) is Mean and not self.sees_dense
        if self.strict or not has_default_stages:
            return self
        defence = replace(self, strict=True)
        return defence._with_members(defence._default_names())


def _state_of(stage: Stage, states: States) -> Any:
    if stage.name in states:
        return states[stage.name]
    return stage.load(RecordDict())


def _correction(stages: Sequence[Stage], survivors: Survivors) -> Correction | None:
    """Return the function by which the stages correct the model after the strategy's step, if any of them does."""
    offered = {stage.name: stage.step_correction(survivors) for stage in stages}
    corrections = {name: correct for name, correct in offered.items() if correct is not None}
    if not corrections:
        return None
    return functools.partial(_corrected, corrections)


def _corrected(corrections: Mapping[str, StepCorrection], model: NextModel, states: States) -> tuple[NextModel, States]:
    states = dict(states)
    for name, correct in corrections.items():
        model, states[name] = correct(model, states[name])
    return model, states


def _bound_after(stages: Sequence[Stage], bound: float, context: RunContext) -> float:
    for stage in stages:
        bound = stage.norm_bound(bound, context)
    return bound
