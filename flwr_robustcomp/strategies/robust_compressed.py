"""`RobustCompressed`, the default strategy. It holds the settings and the stages' state, and runs the stages."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from logging import INFO
from typing import Any, ClassVar, Literal, Self, Unpack, get_args

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._compat.renamed import renamed_method
from flwr_robustcomp._compat.strategies import robust_aliases
from flwr_robustcomp.component import resolve
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.compressors.by_array import has_ranges
from flwr_robustcomp.compressors.ops.products import RUN
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.filters import FILTERS, Matrix
from flwr_robustcomp.filters.base import check_trim, trim_of
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.flower.identities import resolved_on
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.roster import RosterSource, load_roster
from flwr_robustcomp.rules import RULES, Mean, Rule
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.core.filtering import (
    FEWEST_DEFENDED,
    WeightedUpdates,
    Weighting,
    check_leaves,
    check_served,
    checked_length_screen,
)
from flwr_robustcomp.strategies.core.finish import NextModel
from flwr_robustcomp.strategies.core.memory import Memory, checked_memory, memory_in
from flwr_robustcomp.strategies.core.order import in_content_order
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.defence.changes import StageChanges, with_changes
from flwr_robustcomp.strategies.defence.checks import check_filters, check_round_size
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.default import Chain, default_defence, in_running_order, parse_chain, with_root_stage
from flwr_robustcomp.strategies.defence.faults import run_stage
from flwr_robustcomp.strategies.defence.filter_chain import Sketch
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.leniency import Leniency
from flwr_robustcomp.strategies.defence.notices import log_settings, roster_warnings
from flwr_robustcomp.strategies.defence.outcome import compute_step, outcome_of, skipped_round, with_reports
from flwr_robustcomp.strategies.defence.pipeline import Pipeline, root_stage
from flwr_robustcomp.strategies.defence.recorded_chain import (
    FORMER,
    FORMER_RECORD,
    FORMER_ROOTED,
    RECIPE,
    chain_record,
    default_chain,
    former_stages,
    is_strict,
    recorded_chain,
)
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.nodes.sampling import Need
from flwr_robustcomp.strategies.root.trusted_root import RootFunction, TrustedRoot, checked_root, root_filters
from flwr_robustcomp.strategies.server import AggregationPlan
from flwr_robustcomp.strategies.server_step import Plain, ServerStep

__all__ = ["DEFENCE", "FORMER", "FORMER_ROOTED", "RECIPE", "RobustCompressed", "default_filters"]

DEFENCE = "+".join(stage.name for stage in default_defence())
"""The default chain of filters and stages, as names joined by "+"."""


_WANTED_NODES = 5
"""The first round waits briefly for this many nodes to connect, so that early Byzantine nodes are not a majority."""

_EQUAL_WEIGHTS = (
    "The nodes report different sizes, but count equally, because no stage in filters clips norms. "
    'Set weighting to "vouched" or "equal", or remove stages with the option stages'
)

_UNDEFENDED = (
    f"none, because it takes {FEWEST_DEFENDED} nodes to outvote a Byzantine one. Updates are still compressed and screened. "
    "Sample more nodes"
)


def default_filters(compressors: Iterable[Compressor], *, rooted: bool = False, strict: bool = False) -> str:
    """Return the default filter names, joined by "+". Coordinate clipping is omitted if every compressor is too sparse.

    With a root (``rooted``), they begin with "root-witness". ``strict`` is as for `default_defence`.
    """
    return default_chain(sparse=not any(map(has_ranges, compressors)), rooted=rooted, strict=strict)


@renamed_method("reach", "norm_bound")
@robust_aliases
class RobustCompressed(CompressedStrategy):
    """The default Byzantine-robust strategy: it filters, clips and aggregates compressed updates, then takes a server step.

    The updates stay packed: norms and sums come from their bits, and the rest is decoded a few blocks at a time.

    Parameters
    ----------
    trim : int or float
        Byzantine nodes to expect: a count, or a fraction in [0, 0.5) of the sampled nodes, rounded up. The default rounds down
        where t would reach a third of the m nodes. With roster sizes, attackers may hold t/m of the connected nodes' weight.
    strict : bool
        Whether to drop the nodes whose inputs the others lack, and never to relax the limits. That stops plain backdoors,
        though less reliably under Adam, and can drop an honest site with another scanner. It needs the default ``filters``
        and ``rule``.
    roster : mapping or str or Path, optional
        ``{node: {"name": ..., "examples": ..., "trusted": ...}}``, each field optional; that table in TOML braces; or the path
        of a TOML or CSV file. A node is its id, its public key, ``@account/name`` or ``partition-N``. Updates are weighted by
        ``examples``; a node with none gets the smallest declared size. Trusted nodes are never dropped or clipped.
    weighting : {"vouched", "equal", "examples"}, optional
        How reported example counts are used, unless the roster declares sizes. "vouched" caps them at the (t + 1)-th largest.
        It is the default with a stage that clips norms; otherwise "equal" is. "examples" lifts the cap, even beside
        declared sizes; a Byzantine node that passes the filters can then take all the weight.
    filters : str or Filter or Stage or sequence of them
        Replaces the whole defence (docs/aggregation.md#filters); to change one part, use ``stages``. Give filters and then
        stages in their order, as names or import paths joined by "+", or as objects. "" is no defence. Each inherits ``trim``
        unless it sets its own.
    stages : mapping, optional
        Changes to single stages of the defence, by name (docs/aggregation.md#change-a-stage). False removes a stage, and a
        mapping sets its parameters, as in ``{"catch-up": False, "reputation": {"memory": 0.9}}``. Your own `Stage`, or its
        import path, replaces the stage of that name, or else is added at the end.
    rule : str or Rule
        How the kept updates are combined: "mean", "trimmed-mean", "median", an import path or a `Rule`.
    root : callable or TrustedRoot, optional
        ``root(server_round, arrays)`` trains on a small clean server dataset and returns the new model, as clients do. The
        server then weights the nodes by it, even if most attack. The filters "fl-trust" and "zeno" use it too.
    step : ServerStep, optional
        The server optimiser: `Plain` by default; `Momentum` and `Adam` have the semantics of FedAvgM and FedAdam.
    step_size : float
        The server learning rate, positive; 1 if clients reply with weights. Excludes ``step``.
    length_screen : float or None or "auto"
        An update that is longer than this multiple of the median is dropped before all else (docs/defence.md#lengths).
        "auto" is 5, or 100 for two nodes, and lets a long update that points the majority's way be clipped instead.
        None or 0 turns the screen off, as does ``trim`` 0 under "auto".
    sketch : int, optional
        Estimate inner products from about this many coordinates, at least 64, drawn anew each round, where the model has more.
    memory : float or None
        Decay per round, in (0, 1), of the node histories that `OverTime` and `FoolsGold` judge. None or 0 for none.
    seed : int, optional
        Seeds the server's samples and sketches. Secret and checkpointed by default; set it only for reproducible simulations.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Raises
    ------
    ConfigurationError
        For a value out of range, an unknown filter or rule, filters that drop half of the replies or more, or a coordinate-wise
        rule with a sparse compressor.

    Notes
    -----
    For m updates, the default compares each one with at most 32 others, so its time is nearly linear in m. Filters that compare
    all pairs cost m (m - 1) / 2 inner products of packed vectors, and the spectral ones also eigenvectors of an m x m matrix.
    Each filter's guarantee is in its docstring.

    *Too few replies.* With an integer ``trim``, a round with fewer replies than a filter needs is skipped. A fractional
    ``trim`` is reduced instead, as long as some filter keeps a non-zero trim (`RoundReport.weakened`). An integer ``trim`` is
    reduced only if enough replies came but a filter such as `SignGuard` left too few for the next. With a fractional ``trim``,
    two nodes train with the length screen alone.

    *Screens.* The length screen, and the sketch's norm check (`sketch.misleading`), drop updates before the filters, which then
    expect that many fewer attackers. A sketch that misrepresents the median update is not used in that round.

    *Norm bound.* If fewer than half of the accepted replies are Byzantine, the aggregate's norm is at most ``length_screen``
    times the largest honest norm, with any filters. If the screen drops no honest update, the factor is `norm_bound`. If a
    filter trusts the server's own update (``root``), there is no length screen, the root supplies the uncompressed arrays, and
    that filter's guarantee applies, with the root counted as honest.

    Examples
    --------
    >>> from flwr_robustcomp import Drive, RobustCompressed
    >>> strategy = RobustCompressed(compressor=Drive())
    >>> strategy.norm_bound(20)
    2.5
    """

    seed: int
    strict: bool = False
    memory: Memory | None = None
    clipping: tuple[Stage, ...] = ()  # the stages among the configured ``filters``
    _states: Mapping[str, Any] = {}  # of the stages, by name
    _before_round: tuple[int, Mapping[str, Any]] | None = None  # the latest round, and the states before it
    _default_filters = False  # whether the user has left the choice to this class
    _default_weighting = False
    _stage_changes: StageChanges | None = None
    _unchanged_stages: tuple[Stage, ...] | None = None  # ``clipping`` before these changes, if there are any
    _former_stages = False  # whether the run began before release 0.4.0

    state_record: ClassVar[str] = "robustcomp.step"
    seed_record: ClassVar[str] = "robustcomp.sketch"
    memory_record: ClassVar[str] = "robustcomp.memory"
    sees_dense: ClassVar[bool] = False
    """Whether the filters and the rule work on dense vectors, even if the updates are sparse."""

    def __init__(
        self,
        *,
        trim: int | float = 0.2,
        strict: bool = False,
        roster: RosterSource | None = None,
        weighting: Weighting | None = None,
        filters: Chain | None = None,
        stages: StageChanges | None = None,
        rule: str | Rule = "mean",
        step: ServerStep | None = None,
        step_size: float = 1.0,
        length_screen: float | Literal["auto"] | None = "auto",
        sketch: int | None = None,
        memory: float | None = None,
        seed: int | None = None,
        root: RootFunction | TrustedRoot | None = None,
        **options: Unpack[SharedOptions],
    ) -> None:
        check_trim(trim)
        require(isinstance(strict, bool), "strict", strict, "true or false")
        require(step is None or step_size == 1.0, "step_size", step_size, "set in the step where one is given")
        if sketch is not None:
            require(isinstance(sketch, int) and sketch >= RUN, "sketch", sketch, f"an integer from {RUN}, or None")
        if weighting is not None:
            require_one_of(get_args(Weighting), "weighting", weighting)
        if seed is not None:
            require(isinstance(seed, int) and seed >= 0, "seed", seed, "an integer from 0, or None")
        super().__init__(weight_required=weighting == "examples", **options)
        self.receiver.sort_order = 2
        self.trim = trim
        self.strict = strict
        self.sketch = sketch
        self.seed = secret_seed() if seed is None else seed
        self.weighting = weighting or "equal"
        self._default_weighting = weighting is None
        self._default_filters = filters is None
        self._stage_changes = stages
        self._warned: set[str] = set()
        self._connected: list[int] = []

        if not isinstance(rule, Rule):
            rule = resolve("rule", RULES, rule, base=Rule)()
        self.rule: Rule = rule
        if filters is None:
            require(root is None or not self.rule.by_coordinate, "rule", self.rule.name, "mean with a root")
            filters = self._default_chain(rooted=root is not None)
        self._set_chain(filters, rooted=root is not None)
        if strict:
            allowed = "false without the default stages, as beside other filters, a robust rule or a DP wrapper"
            require(is_strict(self._chain), "strict", strict, allowed)
        self.root = checked_root(root, self.filters, learns=self._root_stage is not None and self._root_stage.name)
        self.memory = checked_memory(memory, self.filters)
        check_served(self.rule, self.packing, trim, dense=self.sees_dense)
        check_filters(self.filters, self.shows())
        self.step = Plain(step_size) if step is None else step

        self.roster = self.history.roster = load_roster(roster)
        if self.weighting != "equal" or any(site.trusted or site.examples for site in self.roster.sites.values()):
            require(isinstance(self.rule, Mean), "rule", self.rule.name, "mean where nodes are weighted or trusted")
        self._auto_screen = length_screen == "auto"
        self.length_screen = self._screen_factor(length_screen)

    def _screen_factor(self, setting: float | Literal["auto"] | None) -> float | None:
        factor = None
        if setting != "auto":
            factor = checked_length_screen(setting)
        elif self._trims and self._needs_screen:
            factor = LengthScreen.factor
        if any(filter_.trusts_root for filter_ in self.filters):
            return None  # the median norm is meaningless if most nodes may be Byzantine
        return factor

    def _default_chain(self, *, rooted: bool = False) -> str:
        if type(self.rule) is not Mean or self.sees_dense:
            if rooted:
                return FORMER_ROOTED
            return RECIPE
        return default_filters(self.packing.compressors, rooted=rooted, strict=self.strict)

    def _set_chain(self, chain: Chain, *, rooted: bool) -> None:
        """Set the filters and the stages from a specification, such as names joined by "+", and the user's changes to it."""
        self.filters, self.clipping = parse_chain(chain, self.trim)
        if rooted and not root_filters(self.filters):
            self.clipping = with_root_stage(self.clipping, self.trim)
        if self._stage_changes is not None:
            self._unchanged_stages = self.clipping
            _, self.clipping = parse_chain(with_changes(self.clipping, self._stage_changes), self.trim)
        names = "+".join(stage.name for stage in self.clipping)
        require(not names or type(self.rule) is Mean, "rule", self.rule.name, f"mean with the filters {names}")
        if self._default_weighting:
            self.weighting = "vouched" if self._is_made_for_sizes else "equal"

    @property
    def _limits_norms(self) -> bool:
        return any(stage.limits_norms for stage in self.clipping)

    @property
    def _is_made_for_sizes(self) -> bool:
        """Whether the chain clips norms, or did before the user's changes. Removing a stage must not change other settings."""
        return self._limits_norms or any(stage.limits_norms for stage in self._unchanged_stages or ())

    @property
    def _needs_screen(self) -> bool:
        return all(stage.needs_screen for stage in self.clipping)

    @property
    def _sparse(self) -> bool:
        return not any(map(has_ranges, self.packing.compressors))

    @property
    def _root_stage(self) -> Stage | None:
        return root_stage(self.clipping)

    def _context(self, trim: int) -> RunContext:
        sampled = self.history.sampled
        if sampled is None:
            sampled = self.fraction_train < 1
        return RunContext(
            trim=trim,
            seed=self.seed,
            step_size=self.step.step_size,
            plain_steps=type(self.step) is Plain and self._server.takes_plain_steps,
            sampled=sampled,
            caps_sizes=self.weighting == "vouched",
            screened=bool(self.length_screen or self._root_stage),
            reads_sizes=self.weighting != "equal",
            root=self.root,
        )

    def _pipeline(self, attackers: int = 0) -> Pipeline:
        """Set the defence up for a round with so many Byzantine updates. Users may change attributes between rounds."""
        factor_of_two = None
        if self._auto_screen:
            factor_of_two = LengthScreen.factor_of_two
        deferred = self._limits_norms and not self.filters and any(stage.screens_lengths for stage in self.clipping)
        return Pipeline(
            sizes=Sizes(attackers, self.weighting, self.roster, self._connected),
            screen=LengthScreen(
                attackers,
                self.length_screen,
                factor_of_two,
                lenient=self._limits_norms,
                deferred=deferred,
                by_direction=self._limits_norms
                and not self.filters
                and any(isinstance(stage, Leniency) for stage in self.clipping),
                admits_new_sites=Leniency.admits_new_sites(self._states.get(Leniency.name)),
            ),
            sketch=Sketch(attackers, self.sketch, self.seed),
            filters=self.filters,
            chain=in_running_order(self.clipping, self.sketch),
            configured_trim=self.trim,
            context=self._context(attackers),
            compressors=self.packing.compressors,
            remember=self.remember,
        )

    def _running_stages(self, pipeline: Pipeline) -> list[Stage]:
        if self._former_stages:
            return former_stages(pipeline.stages())
        return pipeline.stages()

    def _state_of(self, stage: Stage) -> Any:
        if stage.name in self._states:
            return self._states[stage.name]
        return stage.load(RecordDict())

    def _aggregation_plan(self) -> AggregationPlan:
        plan = super()._aggregation_plan()
        return replace(plan, trims=self._trims, believes_sizes=self.weighting != "equal", rooted=self._root_stage is not None)

    @property
    def _trims(self) -> list[int | float]:
        """The non-zero ``trim`` settings (Byzantine counts or fractions) of the strategy and of its filters."""
        return [trim for trim in (self.trim, *(filter_.trim for filter_ in self.filters)) if trim]

    def shows(self) -> tuple[str, ...]:
        """Return the names of the extra inputs that this strategy can give its filters.

        "signs" is always there; "history" (past updates), "root" (the server's own update) and "losses" only if configured.
        """
        inputs = ["signs"]
        if self.memory is not None:
            inputs.append("history")
        if self.root is not None:
            inputs.extend(self.root.shows)
        return tuple(inputs)

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the filters or the rule cannot work with this number of nodes."""
        super().check_nodes(nodes)
        check_round_size(self._pipeline().running_filters, self.rule, self.trim, nodes)

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float]:
        """Return a pair: how many of ``nodes`` replies may be dropped as Byzantine, and 2, as the filters use the l2 norm."""
        return trim_of(self.trim, nodes), 2

    def with_trim(self, trim: int) -> Self:
        """Return a copy in which the strategy, its filters and its stages all expect ``trim`` Byzantine nodes."""
        other = super().with_trim(trim)
        other.filters = tuple(replace(stage, trim=trim) for stage in self.filters)
        other.clipping = tuple(replace(stage, trim=trim) for stage in self.clipping)
        return other

    def norm_bound(self, nodes: int) -> float:
        """Return the worst-case ratio of the aggregate's norm to the largest honest norm, in a round of ``nodes`` replies.

        It assumes no more Byzantine nodes than the filters expect, and that the length screen (the initial norm cut-off)
        drops no honest update. It covers equal and capped ("vouched") weights; see docs/threat-model.md for sizes that the
        operator declares. With a ``sketch``, inner products are estimates, so only the screen and a stage that clips
        norms give a bound. With such a stage, the largest honest norm may be from an earlier round. The bound includes a
        stage's momentum. A ``root`` has its own (docs/threat-model.md).

        Raises `ConfigurationError` if the filters need more replies.
        """
        self.check_nodes(nodes)
        return self._pipeline(trim_of(self.trim, nodes)).norm_bound(self.rule, nodes)

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a log level and a message that says which guarantee holds for this run, as no published theorem applies.

        Returns None if the settings amount to Algorithm 2 of Ghosh et al. 2020, which has a theorem.
        """
        if self.roster.smallest or self.weighting == "examples":
            return INFO, "no theorem covers unequal weights: the default filters bound lengths only (docs/threat-model.md)"
        if len(self.filters) == 1 and type(self.filters[0]) is FILTERS["norm"] and isinstance(self.rule, Mean):
            return None
        from flwr_robustcomp.strategies.core.guarantee import length_line  # noqa: PLC0415 - a run does not need it

        return INFO, length_line(self.filters, self.rule, nodes, trim_of(self.trim, nodes), self.norm_bound(nodes))

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> RobustCompressed settings:")
        LOG.info("\t│\t├── Compressor: %s", self.packing)
        omits_coordinates = self._default_filters and bool(self.clipping) and self._sparse
        log_settings(self._pipeline(), self.rule, self.memory, omits_coordinates=omits_coordinates)
        LOG.info("\t│\t└── Step: %s | radius: %s", self.step, self.radius)
        super().summary()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample nodes as `FedAvg` does, and check them against the operator's list of nodes and data sizes.

        Warns once if a node is not listed, and once if a node holds more weight than the defence can outvote.
        """
        self._before_round = None
        if is_strict(self._chain):
            self.receiver.use_two_bits("a strict run reads each layer's inputs, which fewer bits hide")
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.roster = self.history.roster = resolved_on(self.roster, grid)
        self.history.believed = self.weighting == "examples"
        self.history.learns = self._root_stage is not None
        self.history.takes_root = self._default_filters and type(self.rule) is Mean and self.root is None
        self._connected = []
        if self.roster.sites or self.history.believed:
            self._connected = list(grid.get_node_ids())
        if self._root_stage and self.root and self.root.has_filter_options:
            unused = f'{self._root_stage.name} ignores the loss and the share of the root: filters = "fl-trust" uses them'
            self._log_once("unused", unused)
        for topic, warning in roster_warnings(self._pipeline(), self._trims, len(messages)):
            self._log_once(topic, warning)
        return messages

    @property
    def _reads_padding(self) -> bool:
        return super()._reads_padding and self.root is None  # padding bypasses the stages where a majority agrees on it

    def _need(self) -> Need:
        return replace(super()._need(), wanted=_WANTED_NODES if self._trims else 0)

    def _log_once(self, topic: str, warning: str | None, level: int = logging.WARNING) -> None:
        """Log the first warning on a topic."""
        if warning is not None and topic not in self._warned:
            self._warned.add(topic)
            LOG.log(level, "%s", warning)

    @in_content_order
    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Run the defence stages on the updates, aggregate the survivors, and compute the server step."""
        self._rewind_states(round_.number)
        budget = replace(round_.budget, rounds_down=self._is_made_for_sizes)
        attackers = max(map(budget.expected, self._trims), default=0)
        pipeline = self._pipeline(attackers)
        stages = self._running_stages(pipeline)

        updates = WeightedUpdates.equal(round_.nodes, round_.norms())
        survivors = Survivors(round_, updates, budget, max(len(round_), round_.asked), context=pipeline.context)
        survivors = self._run_stage(stages[0], survivors)
        norms = survivors.by_node(survivors.updates.lengths)  # for the report, which lists the dropped updates too
        try:
            for stage in stages[1:]:
                survivors = self._run_stage(stage, survivors)
            any_left = len(survivors.round_) > 0 and len(survivors.combinations) > 0
            require(any_left, "updates left by the stages", 0, "at least 1")
            check_leaves(self.rule, survivors.budget.left(self.trim), len(survivors.round_))
        except ConfigurationError as error:
            raise skipped_round(str(error), survivors, norms) from error

        after_step = self._after_step(stages, survivors)  # it reads the sum before the step scales it
        step = compute_step(survivors, self.rule, self.trim, self.step, dict(state))
        outcome = replace(outcome_of(survivors, step, norms, self.filters), after_step=after_step)
        outcome = with_reports(outcome, stages, round_, survivors, self.history.evidence)
        if self._trims and survivors.asked < FEWEST_DEFENDED and self.root is None:
            outcome = replace(outcome, weakened=_UNDEFENDED)
        self._log_notices(stages, survivors)
        return outcome

    def _rewind_states(self, server_round: int) -> None:
        """Set the stages' states to those before this round, so that a round that is aggregated twice counts once."""
        if server_round == 1:
            self._states = {}
        elif self._before_round is not None:
            last_round, states = self._before_round
            if last_round == server_round:
                self._states = states
        self._before_round = (server_round, self._states)

    def _after_step(self, stages: Sequence[Stage], survivors: Survivors) -> Callable[[NextModel], NextModel] | None:
        """Return the function that shows the stages the step that the strategy takes, if any of them asks for that."""
        offered = {stage.name: stage.step_correction(survivors) for stage in stages}
        corrections = {name: correct for name, correct in offered.items() if correct is not None}
        if not corrections:
            return None

        def after_step(model: NextModel) -> NextModel:
            for name, correct in corrections.items():
                model, state = correct(model, self._states[name])
                self._states = {**self._states, name: state}
            return model

        return after_step

    def _run_stage(self, stage: Stage, survivors: Survivors) -> Survivors:
        survivors, state = run_stage(stage, survivors, self._state_of(stage))
        self._states = {**self._states, stage.name: state}
        return survivors

    def _log_notices(self, stages: Sequence[Stage], survivors: Survivors) -> None:
        for stage in stages:
            for notice in stage.round_notices(survivors):
                self._log_once(*notice)
        if self._ignores_sizes and np.ptp(survivors.claimed_sizes) > 0:
            self._log_once("equal weights", _EQUAL_WEIGHTS)

    @property
    def _ignores_sizes(self) -> bool:
        """Whether the weights are equal only because the user has listed a part of the default's stages."""
        if not self._default_weighting or self.weighting != "equal" or self.roster.smallest:
            return False
        return any(stage.name in DEFENCE.split("+") for stage in self.clipping)

    def remember(self, round_: Round) -> Callable[[], Matrix] | None:
        """Add the round's updates to the nodes' histories (moving averages of their sketched updates).

        Returns a function that computes the histories' Gram matrix, or None if the strategy keeps no histories.
        """
        if self.memory is None:
            return None
        memory = self.memory = self.memory.after_round(round_, self.seed)
        return lambda: memory.gram(round_.nodes)

    # -- checkpoints -------------------------------------------------------------------------------------------------------

    def state(self) -> RecordDict:
        """Return the checkpoint state. It includes each defence stage's state and any per-node averages of updates."""
        state = super().state()
        state.update(chain_record(self._chain))
        if self._former_stages:
            state[FORMER_RECORD] = ConfigRecord()
        if self.memory is not None:
            state[self.memory_record] = wire.to_arrays(self.memory.state())
        for stage in self._running_stages(self._pipeline()):
            state.update(stage.save(self._state_of(stage)))
        return state

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint. Unless ``filters`` or ``strict`` are set, go on with the stages that the run began with.

        The nodes' moving averages of updates start empty if the checkpoint has none.
        """
        memory = memory_in(state, self.memory_record, self.seed_record, self.memory)
        self._check_stages(state)  # first, because a damaged checkpoint must change nothing
        super().restore(state)  # this can change the compressor, and with it the stages
        configured = self._chain
        self._resume_stages(state)
        if self._chain != configured:
            LOG.warning("The checkpoint's run began with the filters %s, and goes on with them", self._chain)
        self.memory = memory

    def _resume_stages(self, state: RecordDict) -> None:
        """Take over a checkpoint's chain, unless one is configured, and the state of its stages."""
        self._former_stages = FORMER_RECORD in state
        if self._default_filters:
            rooted = self.root is not None
            chain = recorded_chain(state, sparse=self._sparse, rooted=rooted)
            if type(self.rule) is not Mean or self.sees_dense or self.strict:
                chain = self._default_chain(rooted=rooted)
            self._set_chain(chain, rooted=rooted)
            if chain == FORMER_ROOTED or (self._auto_screen and not self._needs_screen):
                self.length_screen = None
        self._states = {stage.name: stage.load(state) for stage in self._running_stages(self._pipeline())}
        self._before_round = None

    def _check_stages(self, state: RecordDict) -> None:
        """Raise `ConfigurationError` if the stages cannot resume, and leave this strategy as it is."""
        attributes = dict(vars(self))
        try:
            self._resume_stages(state)
        finally:
            vars(self).clear()
            vars(self).update(attributes)

    @property
    def _chain(self) -> str:
        """The names of the filters and stages before the user's changes, which a resumed run applies anew."""
        stages = self.clipping if self._unchanged_stages is None else self._unchanged_stages
        return "+".join([filter_.name for filter_ in self.filters] + [stage.name for stage in stages])

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpoint state is valid for this strategy and model."""
        super().check_state(state, model)
        self._check_stages(state)
        memory_in(state, self.memory_record, self.seed_record, self.memory, self.packing.layout(wire.from_arrays(model)).dim)

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Validate the server optimiser's state from a checkpoint, such as momentum or Adam's moments."""
        self.step.check_state(dict(state), d, dtype)
