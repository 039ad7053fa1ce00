"""`RobustCompressed`, the default strategy. It adapts a `Defence` to Flower."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from logging import INFO
from typing import Any, ClassVar, Literal, Self, Unpack, get_args

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.component import resolve
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.compressors.by_array import has_ranges
from flwr_robustcomp.compressors.columns import RUN
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.construction import constructed, replaced
from flwr_robustcomp.defence.budget import Weighting, check_rule_fits_packing
from flwr_robustcomp.defence.chain import Defence
from flwr_robustcomp.defence.choice import StageChoice
from flwr_robustcomp.defence.default import Chain, StageChanges, VectorKind, default_chain
from flwr_robustcomp.defence.filter_chain import Memory, check_filters, checked_memory, checked_seed
from flwr_robustcomp.defence.measurements import Notice, log_new
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.server_step import Adam, Plain, ServerStep
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.sums import SumByArray
from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.filters import FILTERS, Filter
from flwr_robustcomp.filters.base import check_trim, trim_of
from flwr_robustcomp.filters.rules import RULES, Mean, Rule
from flwr_robustcomp.roster import RosterSource, load_roster
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.defence_records import SEED_RECORD, check_memory, load_defence, save_defence
from flwr_robustcomp.strategies.monitoring.settings import log_settings, roster_warnings
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes
from flwr_robustcomp.strategies.root import RootFunction, TrustedRoot, checked_root
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.server import Aggregate, StagedDefence, StageStates
from flwr_robustcomp.wire.flower import LOG

_WANTED_NODES = 5
"""The first round waits briefly for this many nodes to connect, so that early Byzantine nodes are not a majority."""

_STRICT_RECORD = "robustcomp.strict"


def default_filters(compressors: Iterable[Compressor], *, rooted: bool = False, strict: bool = False) -> str:
    """Return the default filter names, joined by "+". Coordinate clipping is omitted if every compressor is too sparse.

    With a root (``rooted``), they begin with "root-witness". ``strict`` is as for `default_defence`.
    """
    return default_chain(_kind_of(compressors), rooted=rooted, strict=strict)


def _kind_of(compressors: Iterable[Compressor]) -> VectorKind:
    return "updates" if any(map(has_ranges, compressors)) else "sparse updates"


class RobustCompressed(CompressedStrategy):
    """The default Byzantine-robust strategy: it filters, clips and aggregates compressed updates, then takes a server step.

    The updates stay packed: norms and sums come from their bits, and the rest is decoded a few blocks at a time.

    Parameters
    ----------
    trim : int or float
        Byzantine nodes to expect: a count, or a fraction in [0, 0.5) of the sampled nodes, rounded up. The default rounds down
        where t would reach a third of the m nodes. With roster sizes, attackers may hold t/m of the connected nodes' weight.
    strict : bool
        Whether to drop the nodes whose inputs the others lack, and never to relax the limits. That stops many plain backdoors,
        and can drop an honest site with a feature shift (docs/guide/defence.md#strict-limits). It needs the default ``filters``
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
        Replaces the whole defence (docs/reference/strategies.md#filters); to change one part, use ``stages``. Give filters and
        then stages in their order, as names or import paths joined by "+", or as objects. "" is none. Each inherits ``trim``
        unless it sets its own. They run behind the ``length_screen``, except as a scenario's baseline.
    stages : mapping, optional
        Changes to single stages of the defence, by name (docs/reference/defence.md#change-a-stage). False removes a stage,
        and a mapping sets its parameters, as in ``{"catch-up": False, "reputation": {"memory": 0.9}}``. Your own `Stage`, or
        its import path, replaces the stage of that name, or else is added at the end.
    rule : str or Rule
        How the kept updates are combined: "mean", "trimmed-mean", "median", an import path or a `Rule`.
    root : callable or TrustedRoot, optional
        ``root(server_round, arrays)`` trains on a small clean server dataset and returns the new model, as clients do. The
        server then weights the nodes by it, even if most attack. The filters "fl-trust" and "zeno" use it too.
    step : ServerStep, optional
        The server optimiser: `Plain` by default; `Momentum` is FedAvgM's, `Adam` FedAdam's, and `Nesterov` DiLoCo's.
    step_size : float
        The server learning rate, positive; 1 if clients reply with weights. Excludes ``step``.
    length_screen : float or None or "auto"
        An update that is longer than this multiple of the median is dropped before all else
        (docs/reference/defence.md#lengths). "auto" is 5, or 100 for two nodes, and only clips a long update that points the
        majority's way or is a new site's. None or 0 turns the screen off, as does ``trim`` 0 under "auto".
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

    *Screens.* The length screen, and the norm check of a ``sketch``, drop updates before the filters, which then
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
    memory: Memory | None = None
    trim: int | float
    strict: bool = False
    filters: tuple[Filter, ...]
    defence_stages: tuple[Stage, ...] = ()  # those that a user can add or remove
    rule: Rule
    weighting: Weighting
    length_screen: float | None
    sketch: int | None

    state_record: ClassVar[str] = "robustcomp.step"
    seed_record: ClassVar[str] = SEED_RECORD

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
        is_optimiser = hasattr(step, "apply") and not isinstance(step, type)
        require(step is None or is_optimiser, "step", step, "an instance of ServerStep, such as Momentum()")
        require(step is None or step_size == 1.0, "step_size", step_size, "set in the step where one is given")
        if sketch is not None:
            require(isinstance(sketch, int) and sketch >= RUN, "sketch", sketch, f"an integer from {RUN}, or None")
        if weighting is not None:
            require_one_of(get_args(Weighting), "weighting", weighting)
        super().__init__(weight_required=weighting == "examples", **options)
        self.receiver.sort_order = 2
        self.seed = checked_seed(seed)
        self.step = Plain(step_size) if step is None else step
        self.root = TrustedRoot.of(root)
        self.roster = self.history.nodes.roster = load_roster(roster)
        self._connected: list[int] = []

        self.trim = trim
        self.strict = strict
        self.sketch = sketch
        self.rule = rule if isinstance(rule, Rule) else constructed(resolve("rule", RULES, rule, base=Rule))
        self._stage_changes = stages
        self._choice = self._choose(filters, strict=strict, weighting=weighting, length_screen=length_screen)
        self.filters = self._choice.filters
        self.defence_stages = self._choice.stages
        self.weighting = self._choice.weighting
        self.length_screen = self._choice.length_screen
        checked_root(root, self.filters, self._choice.root_stage)
        self.memory = checked_memory(memory, self.filters)
        check_rule_fits_packing(self.rule, self.packing, trim, dense=not self._defends_updates)
        check_filters(self.filters, self.shows())
        if self.weighting != "equal" or any(site.trusted or site.examples for site in self.roster.sites.values()):
            require(isinstance(self.rule, Mean), "rule", self.rule.name, "mean where nodes are weighted or trusted")

    @property
    def _vector_kind(self) -> VectorKind:
        """The input of the defence. A subclass that shows it other vectors than the updates overrides this."""
        return _kind_of(self.packing.compressors)

    @property
    def _defends_updates(self) -> bool:
        return self._vector_kind in ("updates", "sparse updates")

    def _choose(self, chain: Chain | None, **settings: Any) -> StageChoice:
        rooted = self.root is not None
        return StageChoice.of(
            chain, self._stage_changes, self.trim, rule=self.rule, rooted=rooted, vectors=self._vector_kind, **settings
        )

    @property
    def _chosen(self) -> StageChoice:
        """The choice as the attributes have it now. A user may change them between rounds."""
        return replace(
            self._choice,
            filters=self.filters,
            stages=self.defence_stages,
            weighting=self.weighting,
            length_screen=self.length_screen,
        )

    @property
    def _defence(self) -> Defence:
        return self._defence_of(self._chosen)

    def _defence_of(self, choice: StageChoice) -> Defence:
        return choice.defence(
            self.trim,
            self.seed,
            rule=self.rule,
            optimiser=self.step,
            root=self.root,
            roster=self.roster,
            sketch=self.sketch,
            memory=self.memory,
        )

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
        self._defence.check_nodes(nodes)

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float]:
        """Return a pair: how many of ``nodes`` replies may be dropped as Byzantine, and 2, as the filters use the l2 norm."""
        return trim_of(self.trim, nodes), 2

    def with_trim(self, trim: int) -> Self:
        """Return a copy in which the strategy, its filters and its stages all expect ``trim`` Byzantine nodes."""
        other = super().with_trim(trim)
        other.filters = tuple(replaced(stage, trim=trim) for stage in self.filters)
        other.defence_stages = tuple(replaced(stage, trim=trim) for stage in self.defence_stages)
        return other

    def norm_bound(self, nodes: int) -> float:
        """Return the worst-case ratio of the aggregate's norm to the largest honest norm, in a round of ``nodes`` replies.

        It assumes no more Byzantine nodes than the filters expect, and that the length screen (the initial norm cut-off)
        drops no honest update. It covers equal and capped ("vouched") weights; see docs/reference/threat-model.md for sizes
        that the operator declares. With a ``sketch``, inner products are estimates, so only the screen and a stage that clips
        norms give a bound. With such a stage, the largest honest norm may be from an earlier round. The bound includes a
        stage's momentum. A ``root`` has its own (docs/reference/threat-model.md).

        Raises `ConfigurationError` if the filters need more replies.
        """
        self.check_nodes(nodes)
        return self._defence.norm_bound(nodes, self._server.described(self._server.plan).conditions)

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a log level and a message that says which guarantee holds for this run, as no published theorem applies.

        Returns None if the settings amount to Algorithm 2 of Ghosh et al. 2020, which has a theorem.
        """
        if self.roster.smallest or self.weighting == "examples":
            return (
                INFO,
                "no theorem covers unequal weights: the default filters bound lengths only (docs/reference/threat-model.md)",
            )
        if len(self.filters) == 1 and type(self.filters[0]) is FILTERS["norm"] and isinstance(self.rule, Mean):
            return None
        from flwr_robustcomp.strategies.guarantee import length_line  # noqa: PLC0415 - a run does not need it

        return INFO, length_line(self.filters, self.rule, nodes, trim_of(self.trim, nodes), self.norm_bound(nodes))

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> RobustCompressed settings:")
        LOG.info("\t│\t├── Compressor: %s", self._compression)
        log_settings(self._chosen, self.roster, self.rule, self.sketch, self.memory)
        if self._has_default_stages and self._vector_kind == "sparse updates":
            LOG.info("\t│\t├── Left out: the limit on coordinates, because sparse updates give most coordinates no range")
        LOG.info("\t│\t└── Step: %s | radius: %s", self.step, self._projection_radius)
        super().summary()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample nodes as `FedAvg` does, and check them against the operator's list of nodes and data sizes.

        Warns once if a node is not listed, and once if a node holds more weight than the defence can outvote.
        """
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.roster = self.history.nodes.set_roster(self.roster, grid)
        self._connected = list(grid.get_node_ids())
        root_stage = self._chosen.root_stage
        if root_stage and self.root and self.root.has_filter_options:
            unused = f'{root_stage} ignores the loss and the share of the root: filters = "fl-trust" uses them'
            log_new([Notice("unused", unused)], self._server.logged)
        log_new(roster_warnings(self._defence, self._connected, len(messages)), self._server.logged)
        return messages

    def _round_plan(self, server_round: int) -> RoundPlan:
        return replace(
            super()._round_plan(server_round),
            stage_trims=self._defence.trims,
            believes_sizes=self.weighting != "equal",
            learning_rate=self.step.step_size,
            connected=self._connected,
            sampled=self.fraction_train < 1,
            strict=self._choice.is_strict,
            adaptive_step=isinstance(self.step, Adam),
            reads_padding=self.root is None,  # padding bypasses the stages where a majority agrees on it
            uncapped_sizes=self.weighting == "examples",
            root_sets_weights=bool(self._chosen.root_stage),
            could_use_root=self._has_default_stages and self.root is None,
        )

    def _need(self) -> MinimumNodes:
        return replace(super()._need(), wanted=_WANTED_NODES if self._defence.trims else 0)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Run the defence stages on the updates, aggregate the survivors, and compute the server step."""
        outcome = self._server.defend(round_, self._defence, state)
        if isinstance(outcome.step, SumByArray):
            return replace(outcome, step=outcome.step.dense())
        return outcome

    def _round_defence(self) -> StagedDefence | Aggregate | None:
        """Let the server run the stages, unless `aggregate` is overridden. The step then needs no dense vector."""
        if getattr(self.aggregate, "__func__", None) is not _OWN_AGGREGATE:
            return super()._round_defence()
        return StagedDefence(self._defence, self._copy_carried())

    # -- checkpoints -------------------------------------------------------------------------------------------------------

    def state(self) -> RecordDict:
        """Return the checkpoint state. It includes each defence stage's state and any per-node averages of updates."""
        state = super().state()
        state.update(save_defence(self._defence, self._server.stage_states.latest))
        if self._choice.is_strict:
            state[_STRICT_RECORD] = ConfigRecord()
        return state

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint. A stage, or the nodes' moving averages, start anew if it has no state of them."""
        check_memory(state, self.memory)
        choice = self._choice_for(state)
        states = load_defence(self._defence_of(choice), state)  # first: a damaged checkpoint must change nothing
        super().restore(state)
        if choice.is_strict and not self._choice.is_strict:
            LOG.warning("The checkpoint's run is strict, and stays so until filters lists other stages")
            self.strict = True
            self._choice = choice
            self.defence_stages = choice.stages
        self._server.stage_states = StageStates(states)

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpoint state is valid for this strategy and model."""
        check_memory(state, self.memory, self.packing.layout(wire.shared_tensors(model)).dim)
        super().check_state(state, model)
        load_defence(self._defence_of(self._choice_for(state)), state)

    def _choice_for(self, state: RecordDict) -> StageChoice:
        """Return the stages to resume with. The default ones become strict if the checkpoint's run is."""
        choice = self._chosen
        if _STRICT_RECORD in state and self._has_default_stages and not choice.is_strict:
            return replace(choice, stages=self._choose(None, strict=True).stages, is_strict=True)
        return choice

    @property
    def _has_default_stages(self) -> bool:
        return "filters" in self._choice.defaults and type(self.rule) is Mean and self._defends_updates

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Validate the server optimiser's state from a checkpoint, such as momentum or Adam's moments."""
        self.step.check_state(dict(state), d, dtype)


_OWN_AGGREGATE = RobustCompressed.aggregate
