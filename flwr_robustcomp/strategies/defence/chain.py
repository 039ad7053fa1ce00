"""`StageChain`, the defence as one value: it builds its stages, runs a round through them, and saves and loads their states."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from flwr.app import ConfigRecord, RecordDict
from torch import Tensor

from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.compressors.by_array import has_ranges
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Bounds, Filter, Matrix
from flwr_robustcomp.filters.base import bounds_of, fitted, trim_of
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.filtering import (
    FEWEST_DEFENDED,
    WeightedUpdates,
    Weighting,
    check_leaves,
    checked_length_screen,
)
from flwr_robustcomp.strategies.core.next_model import SumByArray, as_dense
from flwr_robustcomp.strategies.core.order import in_content_order
from flwr_robustcomp.strategies.core.round import NextModel, Outcome, Round
from flwr_robustcomp.strategies.defence.changes import StageChanges, with_changes
from flwr_robustcomp.strategies.defence.checks import root_filters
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
from flwr_robustcomp.strategies.defence.faults import run_stage
from flwr_robustcomp.strategies.defence.filter_chain import FilterChain, HonestMajority, Sketch, agreement_class
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.outcome import Step, compute_step, outcome_of, skipped_round, with_buffers_and_reports
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Notice, Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.defence.trail import Trail
from flwr_robustcomp.strategies.nodes.deviation import DeviationTally
from flwr_robustcomp.strategies.nodes.symptoms import Evidence
from flwr_robustcomp.strategies.server_step import Plain, ServerStep
from flwr_robustcomp.wire.flower import LOG

__all__ = ["RunFacts", "StageChain"]

_EQUAL_WEIGHTS = (
    "The nodes report different sizes, but count equally, because no stage in filters clips norms. "
    'Set weighting to "vouched" or "equal", or remove stages with the option stages'
)

_STRICT_RECORD = "robustcomp.strict"

_BARE_KEY = re.compile(r"[A-Za-z0-9-]+")
"""A name that a run config takes as it is."""

_UNDEFENDED = (
    f"there is no defence, because it takes {FEWEST_DEFENDED} nodes to outvote a Byzantine one. "
    "Updates are still compressed and screened. Sample more nodes"
)


@dataclass(frozen=True)
class RunFacts:
    """What a chain's holder knows about the run. `RunContext` has the part that stages may read."""

    compressors: Sequence[Compressor]
    seed: int
    root: Root | None = None
    sees_dense: bool = False  # whether the filters get dense vectors in place of the updates
    optimiser: ServerStep = field(default_factory=Plain)
    plain_steps: bool = True
    sampled: bool = False
    roster: Roster = field(default_factory=Roster)
    connected: Sequence[int] = ()
    remember: Callable[[Round], Callable[[], Matrix] | None] | None = None  # see `FilterChain`
    logged: set[str] = field(default_factory=set)  # the topics of the notices so far
    deviation: DeviationTally | None = None  # for the run's closing line, if it has one
    sees_arrays: bool = True  # whether the stages get the model's arrays, in the same form each time

    @property
    def sparse(self) -> bool:
        """Whether the updates give most coordinates no range."""
        return not any(map(has_ranges, self.compressors))

    def log_once(self, notice: Notice) -> None:
        """Log the run's first notice on a topic."""
        topic, text, level = notice
        if topic not in self.logged:
            self.logged.add(topic)
            LOG.log(level, "%s", text)


@dataclass(frozen=True)
class StageChain:
    """The defence of a `RobustCompressed` or an `Aggregator`. The former documents the settings; `built` completes them."""

    trim: int | float = 0
    strict: bool = False
    rule: Rule = field(default_factory=Mean)
    sketch: int | None = None
    stage_changes: StageChanges | None = None
    filters: tuple[Filter, ...] = ()
    stages: tuple[Stage, ...] = ()  # those that a user can add or remove
    weighting: Weighting = "equal"
    length_screen: float | None = None
    # Which of these the user has left to the chain
    default_filters: bool = False
    default_weighting: bool = False
    auto_screen: bool = False
    unchanged_stages: tuple[Stage, ...] | None = None  # before the ``stage_changes``, if there are any

    def built(
        self,
        facts: RunFacts,
        filters: Chain | None,
        weighting: Weighting | None = None,
        length_screen: float | Literal["auto"] | None = "auto",
    ) -> StageChain:
        """Return the chain with its filters and stages, and the weighting and length screen that fit them."""
        chain = replace(
            self,
            weighting=weighting or "equal",
            default_filters=filters is None,
            default_weighting=weighting is None,
            auto_screen=length_screen == "auto",
        )
        if filters is None:
            require(facts.root is None or not self.rule.by_coordinate, "rule", self.rule.name, "mean with a root")
            filters = self._default_names(facts)
        chain = chain._with_members(filters, facts)
        allowed = "false without the default stages, as beside other filters, a robust rule or a DP wrapper"
        require(not self.strict or chain.is_strict, "strict", self.strict, allowed)
        return replace(chain, length_screen=chain._screen_factor(length_screen))

    def _default_names(self, facts: RunFacts) -> str:
        if type(self.rule) is Mean and not facts.sees_dense:
            return default_chain(sparse=facts.sparse, rooted=facts.root is not None, strict=self.strict)
        if facts.root is not None:
            return ROOT_FILTER
        if not facts.sees_arrays:
            return RECIPE
        return limited_recipe(mean=type(self.rule) is Mean)

    def _with_members(self, specification: Chain, facts: RunFacts) -> StageChain:
        filters, stages = parse_chain(specification, self.trim)
        if facts.root is not None and not root_filters(filters):
            stages = with_root_stage(stages, self.trim)
        chain = replace(self, filters=filters, stages=stages)
        if self.stage_changes is not None:
            _, changed = parse_chain(with_changes(stages, self.stage_changes), self.trim)
            chain = replace(chain, stages=changed, unchanged_stages=stages)
        names = "+".join(stage.name for stage in chain.stages)
        serves_any_rule = all(stage.serves_any_rule for stage in chain.stages)
        require(serves_any_rule or type(self.rule) is Mean, "rule", self.rule.name, f"mean with the filters {names}")
        if self.default_weighting:
            chain = replace(chain, weighting="vouched" if chain._is_made_for_sizes else "equal")
        return chain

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
    def removable(self) -> list[str]:
        """The names of the stages that ``false`` in the option ``stages`` would remove, with no other change."""
        changes = self.stage_changes or {}
        changed = {str(key).replace("_", "-") for key, change in changes.items() if change is not True}
        names = [stage.name for stage in self.unchanged_stages or self.stages if not stage.uses_root]
        return [name for name in names if name not in changed and _BARE_KEY.fullmatch(name)]

    @property
    def root_stage(self) -> str | None:
        """The name of the stage that weights the nodes by the root, if there is one."""
        return next((stage.name for stage in self.stages if stage.uses_root), None)

    @property
    def ordered_stages(self) -> list[Stage]:
        """The ``stages`` in running order, with those that they bring along."""
        return in_running_order(self.stages, self.sketch)

    @property
    def running_filters(self) -> tuple[Filter, ...]:
        """The configured filters; or `HonestMajority` if there are none, and the stages count on a majority."""
        compares_nodes = any(stage.reads_directions for stage in self.stages)
        if compares_nodes and not self.filters and not self.root_stage:
            return (HonestMajority(self.trim),)
        return self.filters

    @property
    def _is_made_for_sizes(self) -> bool:
        """Whether the chain clips norms, or did before the user's changes. Removing a stage must not change other settings."""
        return any(stage.limits_norms for stage in (*self.stages, *(self.unchanged_stages or ())))

    @in_content_order
    def run(
        self, round_: Round, moments: Mapping[str, Tensor], states: dict[str, Any], facts: RunFacts, evidence: Evidence
    ) -> Outcome:
        """Take a round's updates through the stages, and compute the step with the server optimiser and its ``moments``.

        Each stage's entry in ``states`` is replaced as it runs, even if the round is then skipped, and again if it corrects
        the model after the step. The stages add what they have seen to the ``evidence`` for findings.
        """
        budget = replace(round_.budget, rounds_down=self._is_made_for_sizes)
        context = self._context(facts, max(map(budget.expected, self.trims), default=0))
        stages = self._all_stages(facts, context, states)

        updates = WeightedUpdates.equal(round_.nodes, round_.norms())
        survivors = Survivors(round_, updates, budget, max(len(round_), round_.asked), context=context)
        trail = Trail(survivors, facts.deviation, self.rule)
        survivors = _run(stages[0], survivors, states, trail)
        norms = survivors.by_node(survivors.updates.lengths)  # for the report, which lists the dropped updates too
        try:
            for stage in stages[1:]:
                survivors = _run(stage, survivors, states, trail)
            any_left = len(survivors.round_) > 0 and len(survivors.combinations) > 0
            require(any_left, "updates left by the stages", 0, "at least 1")
            check_leaves(self.rule, survivors.budget.left(self.trim), len(survivors.round_))
        except ConfigurationError as error:
            raise skipped_round(str(error), survivors, norms) from error

        after_step = _after_step(stages, survivors, states)  # it reads the sum before the step scales it
        step, aggregate_norm = self._step(survivors, facts.optimiser, moments, trail)
        outcome = outcome_of(survivors, step, norms, self.filters)
        outcome = replace(outcome, after_step=after_step, aggregate_norm=aggregate_norm)
        outcome = with_buffers_and_reports(outcome, stages, round_, survivors, evidence)
        if self.trims and survivors.asked < FEWEST_DEFENDED and facts.root is None:
            outcome = replace(outcome, weakened=_UNDEFENDED)
        self._log_notices(stages, survivors, facts)
        return outcome

    def _step(
        self, survivors: Survivors, optimiser: ServerStep, moments: Mapping[str, Tensor], trail: Trail
    ) -> tuple[Step, float | None]:
        """Return the server's step, and the norm of the aggregate unless the step is a plain one."""
        aggregate_norm = None

        def observe(final: Survivors, aggregate: Tensor | SumByArray | None) -> None:
            nonlocal aggregate_norm
            trail.end(final, aggregate)
            if aggregate is not None and type(optimiser) is not Plain:
                aggregate_norm = vector_norm(as_dense(aggregate), 2)

        step = compute_step(survivors, self.rule, self.trim, optimiser, dict(moments), observe)
        return step, aggregate_norm

    def _context(self, facts: RunFacts, attackers: int = 0) -> RunContext:
        return RunContext(
            trim=attackers,
            seed=facts.seed,
            step_size=facts.optimiser.step_size,
            plain_steps=type(facts.optimiser) is Plain and facts.plain_steps,
            sampled=facts.sampled,
            caps_sizes=self.weighting == "vouched",
            screened=bool(self.length_screen or self.root_stage),
            reads_sizes=self.weighting != "equal",
            root=facts.root,
        )

    def _all_stages(self, facts: RunFacts, context: RunContext, states: Mapping[str, Any]) -> list[Stage]:
        """Return the `ordered_stages` among those that every round has."""
        attackers = context.trim
        root = None if self.root_stage else facts.root  # for the filters
        ordered = self.ordered_stages
        prepared = [stage.for_chain(ordered, context) for stage in ordered]
        agreement = agreement_class(self.filters, facts.compressors)
        return [
            Sizes(attackers, self.weighting, facts.roster, facts.connected, explains_lengths=root is None),
            *(stage for stage in prepared if stage.runs_first),
            self._screen(attackers, states),
            Sketch(attackers, self.sketch, facts.seed),
            FilterChain(attackers, self.running_filters, root, facts.remember, agreement),
            *(stage for stage in prepared if not stage.runs_first),
        ]

    def _screen(self, attackers: int, states: Mapping[str, Any]) -> LengthScreen:
        clips_norms = any(stage.limits_norms for stage in self.stages)
        screen = LengthScreen(attackers, self.length_screen, before_clipping=clips_norms)
        if not self.auto_screen:
            return replace(screen, factor_of_two=None)
        if self.filters or not clips_norms:
            return screen
        by_stage = [stage.length_excuses(states.get(stage.name)) for stage in self.ordered_stages]
        return replace(screen, excuses=set().union(*by_stage))

    def _log_notices(self, stages: Sequence[Stage], survivors: Survivors, facts: RunFacts) -> None:
        for stage in stages:
            for notice in stage.round_notices(survivors):
                facts.log_once(Notice(*notice))
        ignores_sizes = self.default_weighting and self.weighting == "equal" and not facts.roster.smallest
        is_part_of_default = any(stage.name in DEFENCE.split("+") for stage in self.stages)
        if ignores_sizes and is_part_of_default and not self.default_filters and len(set(survivors.claimed_sizes)) > 1:
            facts.log_once(Notice("equal weights", _EQUAL_WEIGHTS))

    def norm_bound(self, facts: RunFacts, nodes: int) -> float:
        """Return `RobustCompressed.norm_bound`: the root's, or else the smaller of the stages' and the length screen's."""
        trim = trim_of(self.trim, nodes)
        context = self._context(facts, trim)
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

    def save(self, states: Mapping[str, Any], facts: RunFacts) -> RecordDict:
        """Return the checkpoint records of the stages' ``states``, and of whether the run is strict."""
        records = self.save_states(states, facts)
        if self.is_strict:
            records[_STRICT_RECORD] = ConfigRecord()
        return records

    def resumed(self, records: RecordDict, facts: RunFacts) -> StageChain:
        """Return the chain for a checkpoint's run. A strict run stays so, unless other stages or another rule are set."""
        has_default_stages = self.default_filters and type(self.rule) is Mean and not facts.sees_dense
        if _STRICT_RECORD not in records or self.strict or not has_default_stages:
            return self
        chain = replace(self, strict=True)
        return chain._with_members(chain._default_names(facts), facts)

    def save_states(self, states: Mapping[str, Any], facts: RunFacts) -> RecordDict:
        """Return the records of the stages' ``states``."""
        records = RecordDict()
        for stage in self._all_stages(facts, self._context(facts), {}):
            records.update(stage.save(_state_of(stage, states)))
        return records

    def load_states(self, records: RecordDict, facts: RunFacts) -> dict[str, Any]:
        """Return the stages' states from their records, or raise `ConfigurationError`."""
        return {stage.name: stage.load(records) for stage in self._all_stages(facts, self._context(facts), {})}


def _state_of(stage: Stage, states: Mapping[str, Any]) -> Any:
    if stage.name in states:
        return states[stage.name]
    return stage.load(RecordDict())


def _run(stage: Stage, survivors: Survivors, states: dict[str, Any], trail: Trail) -> Survivors:
    survivors, states[stage.name] = run_stage(stage, survivors, _state_of(stage, states))
    trail.add(stage.name, survivors)
    return survivors


def _after_step(
    stages: Sequence[Stage], survivors: Survivors, states: dict[str, Any]
) -> Callable[[NextModel], NextModel] | None:
    """Return the function by which the stages correct the model after the strategy's step, if any of them does."""
    offered = {stage.name: stage.step_correction(survivors) for stage in stages}
    corrections = {name: correct for name, correct in offered.items() if correct is not None}
    if not corrections:
        return None

    def after_step(model: NextModel) -> NextModel:
        for name, correct in corrections.items():
            model, states[name] = correct(model, states[name])
        return model

    return after_step


def _bound_after(stages: Sequence[Stage], bound: float, context: RunContext) -> float:
    for stage in stages:
        bound = stage.norm_bound(bound, context)
    return bound
