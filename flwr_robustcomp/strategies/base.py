"""`CompressedStrategy`, the base of the strategies that aggregate updates in compressed form."""

from __future__ import annotations

import contextlib
import functools
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Required, Self, TypedDict, Unpack, cast

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.compressors import Arraywise, Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.construction import copied
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.server_step import check_vectors
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.strategies.flower.builtin import check_nodes, is_overridden, is_user_code, start_arguments
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent
from flwr_robustcomp.strategies.flower.private import check_wrapped
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.nodes.directory import renumbered
from flwr_robustcomp.strategies.nodes.ledger import Count
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes, Sampler, gather_nodes
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import median_metrics, medians
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.server import Aggregate, Server, StagedDefence
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.strategies.state import Entry, Tensors
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.flower import LOG

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
"""Flower's ``evaluate_fn``: (round, model) to metrics."""

MetricsFunction = Callable[[list[RecordDict], str], MetricRecord]
"""Aggregates the replies' metrics. The second argument names the metric that holds the example count."""


class FedAvgOptions(TypedDict, total=False):
    """The options of Flower's `FedAvg`."""

    fraction_train: float
    fraction_evaluate: float
    min_train_nodes: int
    min_evaluate_nodes: int
    min_available_nodes: int
    weighted_by_key: str
    arrayrecord_key: str
    configrecord_key: str
    train_metrics_aggr_fn: MetricsFunction | None
    evaluate_metrics_aggr_fn: MetricsFunction | None


class RoundOptions(FedAvgOptions, total=False):
    """The constructor options of `CompressedStrategy`, except the compressor."""

    granularity: Granularity | None
    uncompressed: Sequence[str] | None
    radius: float | None
    on_round: Callable[[RoundReport], None] | None
    policy: Policy | None
    downlink: Downlink | None
    arrivals: Arrivals | None


class SharedOptions(RoundOptions, total=False):
    """The constructor options of `CompressedStrategy`, which subclasses forward to it."""

    compressor: Required[Compressor | Choice | Packing]


def _check_options(strategy: type, options: Iterable[str]) -> None:
    """Raise `ConfigurationError`, suggesting a similar name, if an option to be passed on to `FedAvg` is unknown to it."""
    for name in options:
        if name not in signature_of(FedAvg).parameters:
            constructors = [vars(cls)["__init__"] for cls in strategy.__mro__ if "__init__" in vars(cls)]
            parameters = [p for init in constructors for p in signature_of(init, follow_wrapped=False).parameters.values()]
            known = sorted({p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)} - {name, "self"})
            hint = did_you_mean(name, known) or f": it has {', '.join(known)}"
            raise ConfigurationError(f"{strategy.__name__} has no option {name!r}{hint}")


def _tracking(configure: Callable[..., Iterable[Message]], *, training: bool) -> Callable[..., Iterable[Message]]:
    """Wrap a subclass's ``configure_train`` or ``configure_evaluate`` so that the server knows which replies to expect.

    ``training`` is true for the former. The model is compressed after the method returns, as it may edit the messages.
    """

    @functools.wraps(configure)
    def configure_and_track(self: CompressedStrategy, /, *args: Any, **options: Any) -> Iterable[Message]:
        if self.downlink_encoder.paused:  # called through super()
            return configure(self, *args, **options)
        given = (*args, *options.values())
        server_round = next(value for value in given if isinstance(value, int))
        arrays = next((value for value in given if isinstance(value, ArrayRecord)), ArrayRecord())
        grid: Any = next((value for value in given if hasattr(value, "get_node_ids")), None)
        self._sampled = False
        self.downlink_encoder.paused = True
        try:
            messages = list(configure(self, *args, **options))
        finally:
            self.downlink_encoder.paused = False
        if not training:
            return self._server.configure_evaluate(arrays, grid, lambda: messages)
        if not self._sampled:
            return self._ask_to_train(server_round, arrays, grid, lambda _: messages, self._need())
        messages = self._server.replace_messages(server_round, arrays, grid, messages)
        self._check_shapes()
        return messages

    return configure_and_track


def supervise_start(cls: Any, server_of: Callable[[Any], CompressedStrategy]) -> None:
    """Let the ``start`` of a user's subclass run under the deadlines and observers, even if it never calls ``super()``."""
    start = cls.start
    if not is_user_code(start):
        return

    @functools.wraps(start)
    def supervised(self: Any, /, *args: Any, **options: Any) -> Result:
        return server_of(self)._run_loop(functools.partial(start, self), args, options, whole=True, is_flowers=False)

    cls.start = supervised


def _fill_in_first_model(result: Result, initial: ArrayRecord | None) -> None:
    """Warn that no round gave a model, and return the initial one. Until 1.42, Flower leaves the result empty."""
    if initial and (not result.arrays or result.arrays is initial):
        LOG.warning("No round moved the model: the run returns the initial one")
        result.arrays = initial


def _of_transport(name: str) -> Any:
    """Return a property that reads and writes the attribute ``name`` of a strategy's `Transport`."""

    def write(strategy: Any, value: object) -> None:
        if "_server" in vars(strategy):  # the constructor overwrites what a subclass has set before it
            setattr(strategy._server.transport, name, value)

    return property(lambda strategy: getattr(strategy._server.transport, name), write)


class CompressedStrategy(FedAvg):
    """Base class of strategies that aggregate compressed updates. Sampling, evaluation and callbacks work as in `FedAvg`.

    To write a strategy, implement `aggregate`, which maps a `Round` to an `Outcome`. This class validates the replies, checks
    the quorum and that the new model is finite, and provides reports, metrics and checkpoint state.

    Parameters
    ----------
    compressor, granularity, uncompressed
        As for `Packing`; they must match the clients'. ``compressor`` may also be a `Packing`.
    radius : float, optional
        Project models onto the l2 ball of this radius about zero (W in Ghosh et al.).
    on_round : callable, optional
        Called with the `RoundReport` of each training round. An `Observer` also receives the evaluation metrics.
    policy : Policy, optional
        The quorum, and the handling of rejected replies.
    norm_order, weight_required : float, bool
        For subclasses: the order of the norm that clients must report, and whether replies need an example count.
    downlink : Downlink, optional
        How the model is sent to the nodes; by default dense, as in Flower.
    arrivals : Arrivals, optional
        How long a round waits; by default for all replies but those of extreme stragglers.
    **fedavg_options
        Passed to `FedAvg`. The metrics aggregation functions default to `median_metrics`.

    Attributes
    ----------
    packing : Packing
        How updates are compressed.
    ledger : Ledger
        The rejections so far, by node and reason.
    reports : list of RoundReport
        One for each round so far.
    carried : mapping of str to Tensor
        Vectors of shape (d,) kept between rounds, such as momentum: the `Outcome.state` of the last successful round.
    trim : int or float
        The number or fraction of Byzantine nodes to tolerate; 0 if the strategy trims nothing.
    seed : int or None
        The strategy's random seed, saved in checkpoints; None if it uses no randomness.

    Raises
    ------
    ConfigurationError
        For an unknown option, or a value out of range.

    Examples
    --------
    >>> from flwr_robustcomp import strategies
    >>> class Mean(strategies.CompressedStrategy):
    ...     def aggregate(self, round_, state):
    ...         weights = [1 / len(round_)] * len(round_)
    ...         return strategies.Outcome(round_.sum(weights), weights)
    """

    state_record: ClassVar[str] = "robustcomp.state"
    """Name of the checkpoint record that stores the vectors kept between rounds, such as momentum (`carried`)."""

    seed_record: ClassVar[str] = "robustcomp.draws"
    """Name of the checkpoint record that stores the strategy's random seed."""

    carried: Mapping[str, Tensor] = {}
    seed: int | None = None
    trim: int | float = 0
    policy: Policy = _of_transport("policy")
    packing: Packing = _of_transport("packing")
    arrivals: Arrivals = _of_transport("arrivals")
    receiver: UpdateReceiver = _of_transport("receiver")
    downlink_encoder: DownlinkEncoder = _of_transport("downlink_encoder")
    _train_config: Mapping[str, float] = {}  # joins the config of every training round
    _is_uncompressed: bool | None = None  # whether the whole first model travels exactly; unknown under a wrapper's start
    _compares_updates: ClassVar[bool] = True  # which then need one shape, and enough nodes from the first round on
    _sampled = False  # whether a subclass's configure_train has called this class's

    def __init_subclass__(cls, **options: Any) -> None:
        """Wrap an overridden ``start`` or ``configure_*``, so that a subclass can loop and edit messages as with `FedAvg`."""
        super().__init_subclass__(**options)
        supervise_start(cls, lambda strategy: strategy)
        for name in ("configure_train", "configure_evaluate"):
            method = getattr(cls, name)
            if not str(method.__module__).startswith("flwr_robustcomp."):
                setattr(cls, name, _tracking(method, training=name == "configure_train"))

    def __init__(
        self,
        *,
        compressor: Compressor | Choice | Packing,
        granularity: Granularity | None = None,
        uncompressed: Sequence[str] | None = None,
        radius: float | None = None,
        on_round: Callable[[RoundReport], None] | None = None,
        policy: Policy | None = None,
        norm_order: float | None = None,
        weight_required: bool = False,
        downlink: Downlink | None = None,
        arrivals: Arrivals | None = None,
        **fedavg_options: Unpack[FedAvgOptions],
    ) -> None:
        _check_options(type(self), fedavg_options)
        fedavg_options["train_metrics_aggr_fn"] = fedavg_options.get("train_metrics_aggr_fn") or median_metrics
        fedavg_options["evaluate_metrics_aggr_fn"] = fedavg_options.get("evaluate_metrics_aggr_fn") or median_metrics
        super().__init__(**fedavg_options)
        receiver = UpdateReceiver(
            Packing.of(compressor, granularity, uncompressed),
            norm_order=norm_order,
            weight_key=self.weighted_by_key,
            weight_required=weight_required,
            arrays_key=self.arrayrecord_key,
        )
        require(arrivals is None or isinstance(arrivals, Arrivals), "arrivals", arrivals, "an Arrivals")
        arrivals = arrivals or Arrivals()
        history = RunHistory(on_round, policy, arrivals)
        transport = Transport(receiver, history.nodes, history.policy, downlink, arrivals)
        self._serve(Server(transport, history))
        transport.evaluation.weight_required = self.evaluate_metrics_aggr_fn is not median_metrics  # medians use no weights
        require(radius is None or radius > 0, "radius", radius, "positive or None")
        self._projection_radius = radius

    @functools.cached_property
    def radius(self) -> float | None:
        """The option ``radius``. No round reads this attribute, so a subclass may use the name for a value of its own."""
        return self._projection_radius

    def _serve(self, server: Server) -> None:
        """Take a server. A checkpoint leaves what a method other than the constructor assigns to `state`."""
        self._server = server
        self.ledger = server.history.ledger
        self.reports = server.history.reports

    @property
    def history(self) -> RunHistory:
        """The run's reports, and the parts that follow them."""
        return self._server.history

    @history.setter
    def history(self, value: RunHistory) -> None:
        if "_server" in vars(self):
            self._server.history = value

    def _host(self, adapter: StrategyAdapter) -> None:
        """Let the app's own strategy sample, combine the updates and aggregate the evaluations from now on."""
        self._server.take_adapter(adapter)
        vars(self).update(adapter.sampling())

    @abstractmethod
    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Aggregate a round's accepted updates into a step for the model, and return it with each update's weight.

        ``state`` is the previous round's `Outcome.state`, and is empty at first. Raise `SkippedRound` to leave the model
        unchanged. A `ConfigurationError` also skips the round, with its message as the reason.
        """

    def summary(self) -> None:
        """Log the plugin's version. Also log the sampling options and record keys, unless an app's own strategy has them."""
        LOG.info("\t├──> flwr_robustcomp %s", __version__)
        if self._server.adapter is None:
            super().summary()

    @property
    def _compression(self) -> str:
        """The compressor, as `summary` names it."""
        if self._is_uncompressed:
            return "none, because the updates of so small a model travel exactly (docs/guide/bits.md#what-saves-nothing)"
        if self._is_uncompressed is None and isinstance(self.packing.compressor, Arraywise):
            return f"{self.packing}, unless the model is so small that its updates travel exactly"
        return str(self.packing)

    # -- a whole run -------------------------------------------------------------------------------------------------------

    def start(  # type: ignore[override]  # an app's override need not know the options of later Flowers
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
        **later_options: Any,
    ) -> Result:
        """Run like Flower's `start`, and forward extra options. An exception that ends the run has its ``result`` so far."""
        args = (grid, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate_fn)
        return self._run_loop(super().start, args, later_options, whole=False, is_flowers=True)

    def _run_loop(
        self,
        start: Callable[..., Result],
        args: Sequence[Any],
        options: Mapping[str, Any],
        *,
        whole: bool | None,
        is_flowers: bool,
    ) -> Result:
        """Call a ``start`` of any signature, so that the deadlines, download limits and observers apply to it.

        ``whole`` is as for `begin`. ``is_flowers`` says that the loop is Flower's, which can be left early.
        """
        named = start_arguments(start, args, options)
        if is_flowers and "evaluate_fn" not in named:  # `observed` must also learn that this run has none
            named["evaluate_fn"] = None
            options = {**options, "evaluate_fn": None}
        for name, value in named.items():
            if name == "evaluate_fn" and (value is None or callable(value)):
                named[name] = self.observed(value)
            elif name == "initial_arrays" and isinstance(value, ArrayRecord):
                self.note_first_model(value)
            elif name == "grid" or isinstance(value, Grid):
                timeout = named.get("timeout", 3600)
                named[name] = self.begin(value, timeout if isinstance(timeout, int | float) else None, whole=whole)

        first = len(self.reports)
        with self.history.running(named.get("num_rounds"), in_flowers_loop=is_flowers) as run:
            run.result = start(*tuple(named.values())[: len(args)], **{name: named[name] for name in options})
        if isinstance(run.result, Result) and all(report.skipped for report in self.reports[first:]):
            _fill_in_first_model(run.result, named.get("initial_arrays"))
        return self.history.conclude(cast("Result", run.result))

    def begin(self, grid: Grid, timeout: float | None = 3600, *, whole: bool | None = None) -> Grid:
        """Prepare a run, as `start` does, and return a Grid that enforces reply deadlines and download limits.

        Call this if a wrapper or your own loop runs the rounds: ``wrapper.start(strategy.begin(grid), ...)``. To wrap the Grid,
        wrap the result: ``strategy.start(MyGrid(strategy.begin(grid)), ...)``. ``timeout`` is in seconds per round.

        With ``whole``, replies come as a list, as in Flower; otherwise as a stream that only the strategy may read. The default
        is a list, unless ``arrivals.memory_limit`` is set. A subclass that overrides ``aggregate_train`` always gets a list.
        """

        def reader(kind: str) -> str | None:
            return type(self).__name__ if is_overridden(self, f"aggregate_{kind}") else None

        whole = True if is_overridden(self, "start", "aggregate_train") else whole
        return self._server.transport.begin(grid, timeout, whole=whole, reader=reader)

    def observed(self, evaluate_fn: EvaluateFn | None) -> EvaluateFn | None:
        """Wrap the server-side ``evaluate_fn`` so that its metrics also reach the alarm, the policy and the `Observer`."""
        self.history.progress.has_evaluate_fn = evaluate_fn is not None
        if evaluate_fn is None or getattr(evaluate_fn, "observed_by", None) is self:
            return evaluate_fn

        def evaluate(server_round: int, *args: Any, **options: Any) -> MetricRecord | None:  # a user's start may pass more
            metrics = evaluate_fn(server_round, *args, **options)
            model = next((value for value in (*args, *options.values()) if isinstance(value, ArrayRecord)), None)
            if isinstance(metrics, Mapping):
                self.history.evaluated(server_round, metrics, model=model)
            self.history.progress.end_round(server_round, model)
            return metrics

        vars(evaluate)["observed_by"] = self
        return evaluate

    def note_first_model(self, arrays: ArrayRecord) -> None:
        """Let `summary` know the model that a run starts from."""
        self._is_uncompressed = None
        with contextlib.suppress(ConfigurationError):  # the first round refuses such a model
            self._is_uncompressed = self.packing.sends_all_exactly(wire.shared_tensors(arrays))

    # -- a round -----------------------------------------------------------------------------------------------------------

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Validate the replies, check the quorum, call `aggregate`, apply its step to the model, and publish the report.

        Returns the new model, projected if ``radius`` is set (None if the round is skipped), and client and report metrics.
        """
        result = self._server.aggregate_train(self._round_plan(server_round), replies, self._round_defence())
        report = result.report
        validated = result.validated
        if result.arrays is None:
            metrics = self.history.publish(replace(report, skipped=report.skipped or ""), validated)
            return None, MetricRecord({**result.metrics, **metrics}) if result.metrics else metrics
        if result.outcome is not None:  # any other round keeps the previous state
            self.carried = result.outcome.state
        if result.metrics is not None:
            return result.arrays, MetricRecord({**result.metrics, **self.history.publish(report, validated)})
        return result.arrays, self._publish(report, validated)

    def _round_defence(self) -> StagedDefence | Aggregate | None:
        return lambda round_: self.aggregate(round_, self._copy_carried())

    def _publish(self, report: RoundReport, validated: ValidatedReplies) -> MetricRecord:
        """Log and store a successful round's report, and call ``on_round``; return the client and report metrics."""
        round_metrics = self.history.publish(report, validated)
        if self.train_metrics_aggr_fn is median_metrics:
            metrics = medians([update.metrics for update in validated.accepted], self.weighted_by_key)
        else:
            contents = contents_as_sent([*validated.accepted, *validated.abstentions], self.receiver.expected)
            guard = self._server.guard
            metrics = guard.metrics("train_metrics_aggr_fn", self.train_metrics_aggr_fn, contents, self.weighted_by_key)
            guard.bound.log("aggregate_train")
        metrics.update(round_metrics)
        return metrics

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample from the nodes that are not in quarantine, as `FedAvg` does; record the model and the sampled nodes.

        Raises
        ------
        ConfigurationError
            In the first round, if the nodes that are sampled are too few for any round to succeed.
        QuorumError
            After ``policy.patience`` consecutive rounds without a quorum.
        """
        config.update(self._train_config)
        adapter = self._server.adapter
        need = self._need()
        self._sampled = True
        if adapter is not None:
            vars(self).update(adapter.sampling())
            if server_round == 1 and self._compares_updates:
                gather_nodes(need, grid, self)
                need = replace(need, wanted=0)
        configure = super().configure_train if adapter is None else adapter.train_messages
        return self._ask_to_train(server_round, arrays, grid, functools.partial(configure, server_round, arrays, config), need)

    def _round_plan(self, server_round: int) -> RoundPlan:
        return RoundPlan(server_round, type(self).__name__, reads_padding=True, trim=self.trim, radius=self._projection_radius)

    def _ask_to_train(
        self,
        server_round: int,
        arrays: ArrayRecord,
        grid: Grid,
        sample: Callable[[Grid], Iterable[Message]],
        need: MinimumNodes,
    ) -> list[Message]:
        check_wrapped(self)
        plan = self._round_plan(server_round)
        sampler = Sampler(plan.strategy, self, lambda view: self.told(sample(view)), need)
        messages = self._server.configure_train(
            plan, arrays, grid, sampler, lambda ids: self.restore(renumbered(self.state(), ids))
        )
        self._check_shapes()
        return messages

    def _check_shapes(self) -> None:
        expected = self.receiver.expected
        adapter = self._server.adapter
        if self._compares_updates and any(request.layout != expected.layout for request in expected.personal.values()):
            sender = type(self if adapter is None else adapter.strategy).__name__
            raise ConfigurationError(
                f"{sender} sends models of different shapes, whose updates cannot be compared: "
                f"derive it from FedAvg and use Decompressed({sender}(), compressor=...)"
            )

    def told(self, messages: Iterable[Message]) -> Iterable[Message]:
        """Return the training messages unchanged. This is the server's one hook for a research algorithm.

        An override may add a `wire.offer.RESEARCH_RECORD`. An update whose reply has that record is no step (`Update.is_step`).
        """
        return messages

    def _need(self) -> MinimumNodes:
        """Return a check that a node count suffices for the expected attackers, even if the slowest are not waited for."""

        def check(strategy: CompressedStrategy, nodes: int) -> None:
            strategy.check_nodes(nodes)
            first = self.arrivals.enough(nodes)
            if first < nodes:
                # All Byzantine clients can be among the first to reply: the trim is for all nodes, and the replies are fewer.
                trims = strategy._round_plan(0).trims
                strategy.with_trim(max(trim_of(trim, nodes) for trim in trims)).check_nodes(first)

        def largest_trim(nodes: int) -> int | None:
            for trim in range((nodes - 1) // 2, -1, -1) if self.trim else ():
                with contextlib.suppress(ConfigurationError):
                    check(self.with_trim(trim), nodes)
                    return trim
            return None

        def check_remaining(nodes: int, left_out: int) -> None:
            adapter = self._server.adapter
            if adapter is not None and not adapter.replaced:
                check_nodes(adapter.core, nodes)
            counts = [trim for trim in self._round_plan(0).trims if isinstance(trim, int)]
            try:
                check(self, nodes)
            except ConfigurationError:
                if not any(counts):
                    raise
                check(self.with_trim(max(0, max(counts) - left_out)), nodes)  # as `Budget` lowers it

        subject = f"trim = {self.trim}" if self.trim else type(self).__name__
        waited = f" with arrivals.surplus = {self.arrivals.surplus}" if self.arrivals.surplus else ""
        return MinimumNodes(subject + waited, lambda nodes: check(self, nodes), largest_trim, check_remaining=check_remaining)

    def with_trim(self, trim: int) -> Self:
        """Return a shallow copy that expects ``trim`` Byzantine nodes: for checking node counts, not for running rounds."""
        other = copied(self)
        other.trim = trim
        return other

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample nodes for evaluation as `FedAvg` does, and record which were sampled.

        Raises
        ------
        ConfigurationError
            If all training nodes failed for the same reason, and no reply was ever accepted.
        """
        configure = super().configure_evaluate if self._server.adapter is None else self._server.adapter.evaluate_messages
        return self._server.configure_evaluate(arrays, grid, lambda: configure(server_round, arrays, config, grid))

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Aggregate the metrics of the valid evaluation replies, and add the numbers of accepted and rejected replies."""
        metrics = self._server.aggregate_evaluate(server_round, replies, self._summed_up)
        if not self.history.progress.has_evaluate_fn:
            self.history.progress.end_round(server_round)
        return metrics

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        if self.evaluate_metrics_aggr_fn is median_metrics:
            return medians([reply.metrics for reply in accepted], self.weighted_by_key)
        contents = [reply.message.content for reply in accepted]
        return self._server.guard.metrics(
            "evaluate_metrics_aggr_fn", self.evaluate_metrics_aggr_fn, contents, self.weighted_by_key
        )

    # -- optional hooks, with their defaults ---------------------------------------------------------------------------------

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if ``nodes`` nodes are too few for a round to succeed, even if all reply.

        Called before the first round. Override it in a strategy that needs more than one reply.
        """
        check_nodes(self, nodes)

    def draw_from(self, seed: int) -> None:
        """Set the random seed. Does nothing if the strategy uses no randomness."""
        self.seed = None if self.seed is None else seed

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float] | None:
        """Return how many of ``nodes`` replies the strategy drops by norm, and the norm's order; None if it never does.

        Simulated attackers use these values to craft updates that are just short enough not to be dropped.
        """
        return None

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a log level and a message that explains why no theorem covers the run; None if there is nothing to report.

        ``layout`` describes the model, and ``nodes`` is the number sampled in the first round. A "restricted" ``adversary``
        compresses honestly, which a deployed server cannot assume.
        """
        return None

    # -- checkpoints -------------------------------------------------------------------------------------------------------

    def _copy_carried(self) -> dict[str, Tensor]:
        """Copy the state vectors (such as momentum) for `aggregate`, so that a skipped round cannot alter the originals."""
        return {name: vector.clone() for name, vector in self.carried.items()}

    def state(self) -> RecordDict:
        """Return the checkpoint state: each node's rejection counts, the vectors kept between rounds, and the seed."""
        state = self._server.save()
        Tensors(self.state_record).write(state, dict(self.carried))
        if self.seed is not None:
            Entry(self.seed_record, "seed").write(state, self.seed)
        return state

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint made by `state`. An invalid state raises `ConfigurationError` and changes nothing."""
        carried = Tensors(self.state_record).read(state)
        seed = self._seed_in(state)
        self.check_carried(carried)
        self._server.resume_from(state)
        self.carried = carried
        self.seed = seed

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless the checkpoint state is valid for this strategy and model."""
        layout = self.packing.layout(wire.shared_tensors(model))
        self.check_carried(Tensors(self.state_record).read(state), layout.dim, layout.working_dtype)
        self._seed_in(state)

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Validate a checkpoint's state vectors, such as momentum; by default they must be finite and equally long.

        ``d`` and ``dtype`` are the model's dimension and working dtype, if known. Raises `ConfigurationError`.
        """
        check_vectors("the strategy's", state, d)

    def _seed_in(self, state: RecordDict) -> int | None:
        """Return the checkpoint's random seed, or the current seed if it has none; None if the strategy has no seed."""
        if self.seed is None or self.seed_record not in state:
            return self.seed
        seed: int | None = Entry(self.seed_record, "seed").read(state, Count)
        require(seed is not None, f"seed of {self.seed_record!r}", seed, "an integer")
        return seed
