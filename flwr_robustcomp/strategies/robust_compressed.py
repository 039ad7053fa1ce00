"""`RobustCompressed`, the default strategy: its settings, and the defence stages that it runs on compressed updates."""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from logging import INFO
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, Unpack, cast, get_args

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._compat.renamed import renamed_method
from flwr_robustcomp._compat.strategies import robust_aliases
from flwr_robustcomp.component import resolve
from flwr_robustcomp.compressors import Arraywise, Compressor, Identity, vector_norm
from flwr_robustcomp.compressors.by_array import has_ranges
from flwr_robustcomp.compressors.ops.products import RUN
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.filters import FILTERS, Bounds, Filter, Matrix, Vectors, bounds_of, fitted, spread_seen
from flwr_robustcomp.filters.base import check_trim, trim_of
from flwr_robustcomp.filters.chains import own_budgets, walk
from flwr_robustcomp.filters.vectors import specimen
from flwr_robustcomp.filters.weights import weight_budget
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.flower.identities import resolved_on
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.roster import RosterSource, load_roster
from flwr_robustcomp.rules import RULES, Mean, Rule
from flwr_robustcomp.rules.base import surviving_shares
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.core.filtering import (
    FEWEST_DEFENDED,
    WeightedUpdates,
    Weighting,
    check_leaves,
    check_served,
    checked_length_screen,
    distances,
    federation_sizes,
    longest_left,
    verdicts,
)
from flwr_robustcomp.strategies.core.finish import NextModel
from flwr_robustcomp.strategies.core.memory import Memory, checked_memory, memory_in
from flwr_robustcomp.strategies.core.next_model import PackedSum
from flwr_robustcomp.strategies.core.order import in_content_order
from flwr_robustcomp.strategies.core.round import Outcome, Round, SkippedRound
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.default import LEARNT, WITNESS, Chain, default_defence, in_running_order, parse_chain
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.recorded_chain import (
    FORMER,
    FORMER_RECORD,
    FORMER_ROOTED,
    RECIPE,
    chain_record,
    default_chain,
    recorded_chain,
)
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.stages import FilterChain, HonestMajority, Sketch
from flwr_robustcomp.strategies.defence.summation import clipped_sum, clipped_terms
from flwr_robustcomp.strategies.defence.survivors import REPORTED, Cause, Survivors
from flwr_robustcomp.strategies.nodes.sampling import Need
from flwr_robustcomp.strategies.server import Defence
from flwr_robustcomp.strategies.server_step import Plain, ServerStep, StepState
from flwr_robustcomp.strategies.trusted_root import RootFunction, TrustedRoot, checked_root

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.defence.earlier.agreement import Agreement
    from flwr_robustcomp.strategies.defence.earlier.learnt_weights import LearntWeights
    from flwr_robustcomp.strategies.defence.root_witness import RootWitness

__all__ = ["DEFENCE", "FORMER", "FORMER_ROOTED", "RECIPE", "RobustCompressed", "default_filters"]

DEFENCE = "+".join(stage.name for stage in default_defence())
"""The default chain of filters and stages, as names joined by "+"."""

_MOST_NODES = 30_000
"""The maximum number of nodes in a round. Their Gram matrix, if a filter needs it, takes 7 GB."""

_WANTED_NODES = 5
"""The first round waits briefly for this many nodes to connect, so that early Byzantine nodes are not a majority."""

_MOMENTUM = "catch-up begins to add momentum, because the nodes differ in their data or sizes. Early rounds can overshoot"

_UNDEFENDED = (
    f"none, because it takes {FEWEST_DEFENDED} nodes to outvote a Byzantine one. Updates are still compressed and screened. "
    "Sample more nodes"
)

_MANY = 1000
"""A large dummy number of updates, used to test whether a filter drops updates or only clips them."""


def default_filters(compressors: Iterable[Compressor], *, rooted: bool = False) -> str:
    """Return the default filter names, joined by "+". Coordinate clipping is omitted if every compressor is too sparse.

    With a trusted root (``rooted``), they begin with "root-witness".
    """
    return default_chain(sparse=not any(map(has_ranges, compressors)), rooted=rooted)


@renamed_method("reach", "norm_bound")
@robust_aliases
class RobustCompressed(CompressedStrategy):
    """The default Byzantine-robust strategy: it filters, clips and aggregates compressed updates, then takes a server step.

    Updates are never fully decompressed. Filters use norms and the m x m Gram matrix, computed on the compressed data, and
    the sum decodes a few blocks at a time.

    Parameters
    ----------
    trim : int or float
        Byzantine nodes to expect: a count, or a fraction in [0, 0.5) of the sampled nodes, rounded up. The default rounds down
        where t would reach a third of the m nodes. With roster sizes, attackers may hold t/m of the connected nodes' weight.
    roster : mapping or str or Path, optional
        ``{node: {"name": ..., "examples": ..., "trusted": ...}}``, each field optional; that table in TOML braces; or the path
        of a TOML or CSV file. A node is its id, its public key, ``@account/name`` or ``partition-N``. Updates are weighted by
        ``examples``; a node with none gets the smallest declared size. Trusted nodes are never dropped or clipped.
    weighting : {"vouched", "equal", "examples"}, optional
        How reported example counts are used, unless the roster declares sizes. "vouched" caps them at the (t + 1)-th largest.
        It is the default with a stage that clips norms; otherwise "equal" is. "examples" lifts the cap, even beside
        declared sizes; a Byzantine node that passes the filters can then take all the weight.
    filters : str or Filter or Stage or sequence of them
        Names or import paths joined by "+", or objects, applied in order. They inherit ``trim`` unless they set it.
        Stages, such as "norm-limit" and "reputation", end the chain. Empty for none. The default is
        `default_defence`, for sparse updates without "coordinate-limit". With another rule, and for "byz-ef21",
        "node-momentum" and "fed-nl", it is "loose-clipping+directions+spectral". With a ``root``,
        "root-witness" comes first, and "fl-trust" replaces that other default.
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
        First drop updates whose norm exceeds this multiple, above 1, of the median (`filters.Length`). None or 0 disables it.
        "auto" is 5 (100 for two nodes), and off with ``trim`` 0 or an earlier release's filters for a ``root``.
        Default stages use the largest median so far.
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
    Beyond the sum, a round costs m (m - 1) / 2 inner products of packed vectors, and eigenvectors of an m x m matrix. Each
    filter's guarantee is in its docstring.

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
    memory: Memory | None = None
    clipping: tuple[Stage, ...] = ()
    _states: Mapping[str, Any] = {}  # of the stages, by name
    _before_round: tuple[int, Mapping[str, Any]] | None = None  # so that a round that is aggregated twice counts once
    _default_filters = _default_weighting = False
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
        roster: RosterSource | None = None,
        weighting: Weighting | None = None,
        filters: Chain | None = None,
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
        require(step is None or step_size == 1.0, "step_size", step_size, "set in the step where one is given")
        require(
            sketch is None or (isinstance(sketch, int) and sketch >= RUN), "sketch", sketch, f"an integer from {RUN}, or None"
        )
        require_one_of(get_args(Weighting), "weighting", "equal" if weighting is None else weighting)
        require(seed is None or (isinstance(seed, int) and seed >= 0), "seed", seed, "an integer from 0, or None")
        super().__init__(weight_required=weighting == "examples", **options)
        self.receiver.sort_order = 2
        self.trim = trim
        self.rule = rule if isinstance(rule, Rule) else resolve("rule", RULES, rule, base=Rule)()
        require(root is None or filters is not None or not self.rule.by_coordinate, "rule", self.rule.name, "mean with a root")
        self._default_filters = filters is None
        self.weighting, self._default_weighting = weighting or "equal", weighting is None
        self._use(self._defaults(rooted=root is not None) if filters is None else filters)
        self.root = checked_root(root, self.filters, learns=self._learning is not None and self._learning.name)
        self.memory = checked_memory(memory, self.filters)
        check_served(self.rule, self.packing, trim, dense=self.sees_dense)
        for stage in self.filters:
            missing = [name for name in stage.looks_at if name not in (*self.shows(), "array_norms", "agreement")]
            require(not missing, "filters", stage.name, f"one that works without {' and '.join(missing)}, which is not set up")
        dropping = [stage for stage in own_budgets(self.filters) if stage.left(_MANY, trim_of(stage.trim, _MANY)) < _MANY]
        share = sum(stage.trim for stage in dropping if isinstance(stage.trim, float))
        require(
            share < 0.5,
            "filters",
            [f"{stage.name}: {stage.trim}" for stage in self.filters],
            "trimming less than half together",
        )
        self.step = Plain(step_size) if step is None else step
        self.roster = self.history.roster = load_roster(roster)
        unequal = self.weighting != "equal" or any(site.trusted or site.examples for site in self.roster.sites.values())
        require(not unequal or isinstance(self.rule, Mean), "rule", self.rule.name, "mean where nodes are weighted or trusted")
        self._warned: set[str] = set()
        self._connected: list[int] = []
        screen = checked_length_screen(
            (LengthScreen.factor if self._trims and not self._learnt_weights else None)
            if length_screen == "auto"
            else length_screen
        )
        # The median norm is meaningless if most nodes may be Byzantine; the root is the reference then.
        self.length_screen = None if any(stage.trusts_root for stage in self.filters) else screen
        self._auto_screen = length_screen == "auto"
        self.sketch = sketch
        self.seed = secret_seed() if seed is None else seed

    def _defaults(self, *, rooted: bool = False) -> str:
        if type(self.rule) is not Mean or self.sees_dense:
            return FORMER_ROOTED if rooted else RECIPE
        return default_filters(self.packing.compressors, rooted=rooted)

    def _use(self, chain: Chain) -> None:
        """Parse a defence specification, such as names joined by "+", and set the filters and clipping stages from it."""
        self.filters, self.clipping = parse_chain(chain, self.trim)
        names = "+".join(stage.name for stage in self.clipping)
        require(not names or type(self.rule) is Mean, "rule", self.rule.name, f"mean with the filters {names}")
        if self._default_weighting:
            self.weighting = "vouched" if self._limits_norms else "equal"

    @property
    def _limits_norms(self) -> bool:
        return any(stage.limits_norms for stage in self.clipping)

    @property
    def _sparse(self) -> bool:
        return not any(map(has_ranges, self.packing.compressors))

    @property
    def _running_filters(self) -> tuple[Filter, ...]:
        if self.filters or self._learning or not any(stage.reads_directions for stage in self.clipping):
            return self.filters
        return (HonestMajority(self.trim),)

    @property
    def _learning(self) -> RootWitness | LearntWeights | None:
        return next((cast("RootWitness | LearntWeights", stage) for stage in self.clipping if stage.learns), None)

    @property
    def _witness(self) -> RootWitness | None:
        if self._learning is None or self._learning.name != WITNESS:
            return None
        return replace(cast("RootWitness", self._learning), root=self.root)

    @property
    def _learnt_weights(self) -> LearntWeights | None:
        return None if self._learning is None or self._learning.name == WITNESS else cast("LearntWeights", self._learning)

    def _context(self, trim: int) -> RunContext:
        return RunContext(
            trim=trim,
            seed=self.seed,
            step_size=self.step.step_size,
            plain_steps=type(self.step) is Plain and self._server.takes_plain_steps,
            sampled=self.fraction_train < 1 if self.history.sampled is None else self.history.sampled,
            caps_sizes=self.weighting == "vouched",
            screened=bool(self.length_screen or self._learning),
        )

    def _agreement_class(self) -> type[Agreement] | None:
        """Return the class that tracks the nodes' agreement, if a filter looks at that."""
        if not any("agreement" in filter_.looks_at for filter_ in self.filters):
            return None
        from flwr_robustcomp.strategies.defence.earlier import agreement, probation  # noqa: PLC0415 - not for the default

        faithful = all(isinstance(compressor, Arraywise | Identity) for compressor in self.packing.compressors)
        return agreement.Agreement if faithful else probation.Probation

    def _stages(self, trim: int = 0) -> list[Stage]:
        """Return all stages of the defence in order, for a round with ``trim`` Byzantine updates."""
        reference = None if self._learning else self.root
        chain = FilterChain(trim, self._running_filters, reference, self.remember, self._agreement_class())
        sizes = Sizes(trim, self.weighting, self.roster, self._connected, explains_lengths=reference is None)
        last = in_running_order(self.clipping, self.sketch)
        first: list[Stage] = [sizes]
        if witness := self._witness:  # a majority that it excludes must not set the length screen
            first.append(witness)
            del last[0]
        elif learning := self._learnt_weights:
            last[0] = replace(learning, root=self.root, step_size=self.step.step_size, reads_sizes=self.weighting != "equal")
        stages = [*first, self._screen(trim), Sketch(trim, self.sketch, self.seed), chain, *last]
        if not self._former_stages:
            return stages
        from flwr_robustcomp.strategies.defence.earlier.former import former_stage  # noqa: PLC0415 - not for the default

        return [*map(former_stage, stages)]

    def _screen(self, trim: int) -> LengthScreen:
        of_two = LengthScreen.factor_of_two if self._auto_screen else None
        return LengthScreen(trim, self.length_screen, of_two, lenient=self._limits_norms)

    def _state_of(self, stage: Stage) -> Any:
        return self._states[stage.name] if stage.name in self._states else stage.load(RecordDict())

    def _defence(self) -> Defence:
        return replace(
            super()._defence(), trims=self._trims, believes_sizes=self.weighting != "equal", rooted=bool(self._learning)
        )

    @property
    def _trims(self) -> list[int | float]:
        """The non-zero ``trim`` settings (Byzantine counts or fractions) of the strategy and of its filters."""
        return [trim for trim in (self.trim, *(filter_.trim for filter_ in self.filters)) if trim]

    def shows(self) -> tuple[str, ...]:
        """Return the names of the extra inputs that this strategy can give its filters.

        "signs" is always there; "history" (past updates), "root" (the server's own update) and "losses" only if configured.
        """
        return ("signs", *(() if self.memory is None else ("history",)), *(() if self.root is None else self.root.shows))

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if the filters or the rule cannot work with this number of nodes."""
        super().check_nodes(nodes)
        require(nodes <= _MOST_NODES, "nodes", nodes, f"at most {_MOST_NODES:,} in a round: sample fewer")
        fit = fitted(self._running_filters, nodes)
        # A fraction that was fitted down to zero defends nothing, so check the configured filter instead.
        defending = [fitting if fitting.trim else stage for fitting, stage in zip(fit, self._running_filters, strict=True)]
        rows = walk(fit if nodes < FEWEST_DEFENDED else defending, specimen(nodes), [False] * len(fit), lean=True).rows
        check_leaves(self.rule, trim_of(self.trim, nodes), nodes)
        idle = self.rule.by_coordinate and len(rows) == 1 < nodes
        require(not idle, "rule", self.rule.name, "mean behind filters that leave a single vector")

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
        trim = trim_of(self.trim, nodes)
        if self._learning:
            last = [stage for stage in self.clipping if stage.runs_last and self._witness]
            return self._learning.most * math.prod(stage.norm_bound(1.0, self._context(trim)) for stage in last)
        bounds = bounds_of(fitted(self.filters, nodes), nodes, yielding=True)
        filter_bound = self.rule.norm_bound(bounds, trim) if self.sketch is None else math.inf
        if 2 * trim < nodes:
            for stage in in_running_order(self.clipping, self.sketch):
                filter_bound = stage.norm_bound(filter_bound, self._context(trim))
        screen = self._screen(trim).factor_for(nodes) or math.inf
        return min(
            filter_bound, self.rule.norm_bound(Bounds(screen, screen, math.inf, min(bounds.count, nodes - trim), nodes), trim)
        )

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
        LOG.info(
            "\t│\t├── Filters: %s | rule: %s",
            ", then ".join(map(str, (*self.filters, *self.clipping))) or "none",
            self.rule.name,
        )
        if self._default_filters and self.clipping and self._sparse:
            LOG.info("\t│\t├── Left out: the limit on coordinates, because sparse updates give most coordinates no range")
        screen = "none" if self.length_screen is None else f"{self.length_screen:g} times the median norm"
        kept = "none" if self.memory is None else f"{self.memory.keep:g}"
        LOG.info("\t│\t├── Length screen: %s | sketch: %s | memory: %s", screen, self.sketch or "none", kept)
        weights = "equal, whatever 'num-examples' says" if self.weighting == "equal" else "as reported, as far as others vouch"
        weights = "as declared" if self.roster.smallest else weights
        weights = "as reported, unless declared" if self.weighting == "examples" else weights
        trusted = sum(site.trusted for site in self.roster.sites.values())
        LOG.info("\t│\t├── Weights: %s | nodes in the roster: %d, %d trusted", weights, len(self.roster.sites), trusted)
        LOG.info("\t│\t└── Step: %s | radius: %s", self.step, self.radius)
        super().summary()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample nodes as `FedAvg` does, and check them against the operator's list of nodes and data sizes.

        Warns once if a node is not listed, and once if a node holds more weight than the defence can outvote.
        """
        self._before_round = None
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.roster = self.history.roster = resolved_on(self.roster, grid)
        self.history.believed = believed = self.weighting == "examples"
        self.history.learns = self._learning is not None
        self.history.takes_root = self._default_filters and type(self.rule) is Mean and self.root is None
        self._connected = list(grid.get_node_ids()) if self.roster.sites or believed else []
        if self._learning and (root := self.root) and root != TrustedRoot(root.train, reply=root.reply):
            self._warn(
                "unused", f'{self._learning.name} ignores the loss and the share of the root: filters = "fl-trust" uses them'
            )
        if self.roster.sites:
            from flwr_robustcomp.strategies.nodes.diagnostics import unlisted_warning  # noqa: PLC0415 - for a roster only

            self._warn("unlisted", unlisted_warning(self.roster, self._connected, believed=believed))
        if self.roster.smallest and not believed:
            self._check_coverage(federation_sizes(self._connected, self.roster), len(messages))
        return messages

    @property
    def _reads_padding(self) -> bool:
        return super()._reads_padding and self.root is None  # padding bypasses the stages where a majority agrees on it

    def _need(self) -> Need:
        return replace(super()._need(), wanted=_WANTED_NODES if self._trims else 0)

    def _check_coverage(self, sizes: Mapping[int, float], m: int) -> None:
        from flwr_robustcomp.strategies.nodes.diagnostics import uncovered_warning  # noqa: PLC0415 - for a roster only

        if self._trims and m >= FEWEST_DEFENDED:
            trim = max(trim_of(trim, m) for trim in self._trims)
            self._warn("uncovered", uncovered_warning(sizes, self.roster, weight_budget(trim / m, sizes.values())))

    def _warn(self, topic: str, warning: str | None, level: int = logging.WARNING) -> None:
        """Log the first warning on a topic."""
        if warning is not None and topic not in self._warned:
            self._warned.add(topic)
            LOG.log(level, "%s", warning)

    @in_content_order
    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Run the defence stages on the updates, aggregate the survivors, and compute the server step."""
        budget = replace(round_.budget, rounds_down=self._limits_norms)
        trim = max(map(budget.expected, self._trims), default=0)
        if round_.number == 1:
            self._states = {}
        elif self._before_round is not None and self._before_round[0] == round_.number:
            self._states = self._before_round[1]
        self._before_round = round_.number, self._states
        sizes, *stages = self._stages(trim)
        updates = WeightedUpdates.equal(round_.nodes, round_.norms())
        survivors = Survivors(round_, updates, budget, max(len(round_), round_.asked), context=self._context(trim))
        survivors = weighted = self._run(sizes, survivors)
        lengths = weighted.by_node(weighted.updates.lengths)
        try:
            for stage in stages:
                survivors = self._run(stage, survivors)
            require(
                len(survivors.round_) > 0 and len(survivors.combinations) > 0, "updates left by the stages", 0, "at least 1"
            )
            check_leaves(self.rule, survivors.budget.left(self.trim), len(survivors.round_))
        except ConfigurationError as error:
            stopped = {node: lengths[node] for node in lengths if node not in survivors.round_.nodes}
            causes = {node: survivors.causes[node].stage for node in stopped}
            raise SkippedRound(
                str(error), norms=lengths, trimmed=stopped, filtered=verdicts(causes, lengths, {}, {})
            ) from error
        counted = weighted.by_node(weighted.updates.sizes) | survivors.by_node(survivors.updates.sizes)
        after_step = self._after_step(survivors)
        outcome = self._outcome(survivors, lengths, trim, dict(state))
        if (learnt := survivors.learnt) is not None:
            for topic, warning in learnt.warnings.items():
                self._warn(topic, warning)
            counted = dict.fromkeys(counted, 0.0) | survivors.by_node(learnt.sizes(survivors))
            return replace(outcome, sizes=counted, buffers=learnt.buffers, threshold=None)
        if survivors.momentum is not None and survivors.directions is not None:
            self._warn("momentum", _MOMENTUM, logging.INFO)
        if (verdict := survivors.verdict) is not None:
            self.history.evidence.hear_root(verdict.cosines, verdict.failure, opposed=verdict.opposed)
            credited = dict.fromkeys(counted, 0.0) | survivors.by_node(survivors.credited_sizes)
            outcome = replace(outcome, buffers=verdict.buffers, after_step=after_step, threshold=None)
            return replace(outcome, sizes=counted, credited_sizes=credited)
        if self.weighting == "equal" and not self.roster.smallest:
            return outcome
        if survivors.credits:
            self.history.evidence.sizes = counted
            outcome = replace(outcome, credited_sizes=survivors.by_node(survivors.credited_sizes))
        return replace(outcome, sizes=counted)

    def _after_step(self, survivors: Survivors) -> Callable[[NextModel], NextModel] | None:
        """Return the function that shows the root the step that the strategy takes."""
        witness, round_, verdict = self._witness, survivors.round_, survivors.verdict
        if witness is None or verdict is None:
            return None
        aggregate_norm = vector_norm(clipped_sum(survivors).total, 2)

        def after_step(model: NextModel) -> NextModel:
            model, state = witness.after_step(round_, verdict, aggregate_norm, model, self._state_of(witness))
            self._states = {**self._states, witness.name: state}
            return model

        return after_step

    def _run(self, stage: Stage, survivors: Survivors) -> Survivors:
        survivors, state = stage.run(survivors, self._state_of(stage))
        self._states = {**self._states, stage.name: state}
        return survivors

    def _outcome(self, survivors: Survivors, lengths: dict[int, float], trim: int, state: StepState) -> Outcome:
        """Aggregate the remaining updates, apply the server optimiser, and record who was dropped or clipped, and why."""
        left, root, rows = survivors.round_, survivors.root, survivors.combinations
        total: Tensor | None = None
        terms = None
        uncut, unclipped, causes = np.ones(len(rows)), survivors.length_shares, survivors.causes
        braked = survivors.learnt is not None and survivors.learnt.brake < 1
        cause = Cause(LEARNT if braked else "length-clipping")
        shortened = {left.updates[int(i)].node_id: cause for i in np.flatnonzero(unclipped < REPORTED)}
        causes = {**shortened, **causes} if survivors.learnt else {**causes, **shortened}
        unclipped = unclipped * survivors.stage_shares
        if survivors.is_clipped:
            clipped = clipped_sum(survivors)
            total, unclipped, causes = clipped.total, unclipped * clipped.shares, {**clipped.causes, **causes}
            self.history.evidence.silenced = survivors.silenced
        elif type(self.rule) is not Mean or type(self.step) is not Plain or root is not None:
            total, uncut = left.combine(self.rule, np.asarray(rows), survivors.budget.left(self.trim))
        step: Tensor | PackedSum
        if total is None:  # a plain weighted sum, which can be computed part by part
            step = left.packed_sum(survivors.weights.tolist(), self.step.step_size)
        elif type(self.step) is Plain and root is None:
            step = total.mul_(self.step.step_size)
            terms = functools.partial(clipped_terms, survivors, self.step.step_size) if type(self.rule) is Mean else None
        else:
            step, state = self.step.apply(total if root is None else root.joined(total), state, left.number)
        vectors = cast("Vectors", survivors.vectors)
        if survivors.directions is not None and not vectors.has_products:
            _ = vectors.gram  # for the report's spread and distances
        averaged = survivors.updates.weights or survivors.lengths or survivors.credits or survivors.norm_factors
        filtered = survivors.shares if averaged else surviving_shares(rows, uncut)
        nothing, survived = dict.fromkeys(lengths, 0.0), survivors.by_node(filtered * unclipped)
        stages = {node: cause.stage for node, cause in causes.items()}
        judged = verdicts(
            stages,
            lengths,
            survived,
            survivors.by_node(distances(vectors, filtered * survivors.stage_shares) if causes else None),
        )
        if any(stage.trim and "agreement" in stage.looks_at for stage in self.filters):
            self.history.evidence.agreement = survivors.by_node(vectors.agreement)
        elif survivors.learnt:
            self.history.evidence.agreement = survivors.learnt.agreement
        elif survivors.directions is not None:
            support = np.tanh(survivors.directions.cosines.support).tolist()
            self.history.evidence.agreement = dict(zip(survivors.directions.nodes, support, strict=True))
        undefended = self._trims and survivors.asked < FEWEST_DEFENDED and self.root is None
        return Outcome(
            step,
            list((nothing | survivors.by_node((rows * uncut[:, None]).mean(axis=0))).values()),
            norms=lengths,
            threshold=longest_left(lengths, [node for node in lengths.keys() - left.nodes if causes[node].array is None]),
            state=state,
            weakened=_UNDEFENDED if undefended else survivors.weakened,
            survived=nothing | survived,
            spread=spread_seen(self.filters, vectors, max(0, trim - survivors.budget.spent)),
            buffers=None if root is None else root.aside,
            filtered={node: replace(verdict, array=causes[node].array) for node, verdict in judged.items()},
            terms=terms,
        )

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
        for stage in self._stages():
            state.update(stage.save(self._state_of(stage)))
        return state

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint. If no filters were configured, use the defaults of the release that began the run.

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
            if type(self.rule) is not Mean or self.sees_dense:
                chain = self._defaults(rooted=rooted)
            self._use(chain)
            if chain == FORMER_ROOTED or (self._learnt_weights and self._auto_screen):
                self.length_screen = None
        self._states = {stage.name: stage.load(state) for stage in self._stages()}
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
        return "+".join([stage.name for stage in self.filters] + [stage.name for stage in self.clipping])

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpoint state is valid for this strategy and model."""
        super().check_state(state, model)
        self._check_stages(state)
        memory_in(state, self.memory_record, self.seed_record, self.memory, self.packing.layout(wire.from_arrays(model)).dim)

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Validate the server optimiser's state from a checkpoint, such as momentum or Adam's moments."""
        self.step.check_state(dict(state), d, dtype)
