"""`CompressedStrategy`, the base of the strategies that aggregate updates in compressed form."""

from __future__ import annotations

import contextlib
import functools
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Required, Self, TypedDict, Unpack

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.flower.builtin import check_nodes
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent
from flwr_robustcomp.strategies.flower.private import check_wrapped
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.nodes.ledger import Count
from flwr_robustcomp.strategies.nodes.renumbering import renumbered
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes, Sampler, gather_nodes
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import median_metrics, medians
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.packed_strategy import PackedStrategy, of_transport
from flwr_robustcomp.strategies.server.server import Aggregate, Server, StagedDefence
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.strategies.server_step import check_vectors
from flwr_robustcomp.strategies.state import Entry, Tensors
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.downlink import Downlink

__all__ = ["CompressedStrategy", "FedAvgOptions", "RoundOptions", "SharedOptions"]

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


class CompressedStrategy(PackedStrategy, FedAvg):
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
    policy: Policy = of_transport("policy")
    _compares_updates: ClassVar[bool] = True  # which then need one shape, and enough nodes from the first round on
    _sampled = False  # whether a subclass's configure_train has called this class's

    def __init_subclass__(cls, **options: Any) -> None:
        """Wrap overridden ``configure_*`` methods, so that a subclass can build or edit messages as with `FedAvg`."""
        super().__init_subclass__(**options)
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

    @abstractmethod
    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Aggregate a round's accepted updates into a step for the model, and return it with each update's weight.

        ``state`` is the previous round's `Outcome.state`, and is empty at first. Raise `SkippedRound` to leave the model
        unchanged. A `ConfigurationError` also skips the round, with its message as the reason.
        """

    def summary(self) -> None:
        """Log the plugin's version. Also log the sampling options and record keys, unless an app's own strategy has them."""
        self._log_version()
        if self._server.adapter is None:
            super().summary()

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

    def draw_from(self, seed: int) -> None:
        """Set the random seed. Does nothing if the strategy uses no randomness."""
        self.seed = None if self.seed is None else seed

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
        """Return the training messages unchanged. Subclasses override this hook to add data for the nodes."""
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

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        if self.evaluate_metrics_aggr_fn is median_metrics:
            return medians([reply.metrics for reply in accepted], self.weighted_by_key)
        contents = [reply.message.content for reply in accepted]
        return self._server.guard.metrics(
            "evaluate_metrics_aggr_fn", self.evaluate_metrics_aggr_fn, contents, self.weighted_by_key
        )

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
