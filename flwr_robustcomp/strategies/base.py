"""`CompressedStrategy`, the base of the strategies that aggregate packed updates."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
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
from flwr_robustcomp._compat.strategies import adapt_aggregate_train, own_ending, strategy_aliases
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.downlink import Downlink
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.packing import Granularity, Packing
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent
from flwr_robustcomp.strategies.flower.handing_over import aggregate_metrics
from flwr_robustcomp.strategies.flower.private import check_wrapped
from flwr_robustcomp.strategies.flower.stateful import tensors_in
from flwr_robustcomp.strategies.nodes.sampling import Need, gather_nodes
from flwr_robustcomp.strategies.packed_strategy import PackedStrategy, of_transport
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.common import shown
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import median_metrics, medians
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.server import Defence
from flwr_robustcomp.strategies.server_step import check_vectors
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.strategies.transport import Transport

__all__ = ["CompressedStrategy", "FedAvgOptions", "RoundOptions", "SharedOptions"]

MetricsFunction = Callable[[list[RecordDict], str], MetricRecord]
"""Sums up the metrics of replies; the name is that of the metric which counts examples."""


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
    """The options of `CompressedStrategy` but the compressor."""

    granularity: Granularity | None
    uncompressed: Sequence[str] | None
    radius: float | None
    on_round: Callable[[RoundReport], None] | None
    policy: Policy | None
    downlink: Downlink | None
    arrivals: Arrivals | None


class SharedOptions(RoundOptions, total=False):
    """The options of `CompressedStrategy`, which its descendants pass on."""

    compressor: Required[Compressor | Choice | Packing]


def _check_options(strategy: type, options: Iterable[str]) -> None:
    """Refuse the options that no constructor of ours has taken, unless `FedAvg` has them; name the nearest one."""
    for name in options:
        if name not in inspect.signature(FedAvg).parameters:
            specs = (inspect.getfullargspec(vars(cls)["__init__"]) for cls in strategy.__mro__ if "__init__" in vars(cls))
            known = sorted({known for spec in specs for known in (*spec.args[1:], *spec.kwonlyargs)} - {name})
            hint = did_you_mean(name, known) or f": it has {', '.join(known)}"
            raise ConfigurationError(f"{strategy.__name__} has no option {name!r}{hint}")


def _tracking(configure: Callable[..., Iterable[Message]], *, training: bool) -> Callable[..., Iterable[Message]]:
    """Wrap a subclass's ``configure_*``, so that replies are held against the messages that it returns.

    It may change those of ``super()``, or build its own. So the model is packed for the downlink only afterwards.
    """

    @functools.wraps(configure)
    def configure_and_track(self: CompressedStrategy, /, *args: Any, **options: Any) -> Iterable[Message]:
        if self.outgoing.paused:  # called through super()
            return configure(self, *args, **options)
        given = (*args, *options.values())
        server_round = next(value for value in given if isinstance(value, int))
        arrays = next((value for value in given if isinstance(value, ArrayRecord)), ArrayRecord())
        grid: Any = next((value for value in given if hasattr(value, "get_node_ids")), None)
        self._sampled, self.outgoing.paused = False, True
        try:
            messages = list(configure(self, *args, **options))
        finally:
            self.outgoing.paused = False
        if not training:
            return self._server.transport.ask_to_evaluate(arrays, grid, lambda: messages)
        if self._sampled:
            messages = self.receiver.ask(server_round, arrays, messages)
            self.history.releases.sent(messages)
            messages = self.outgoing.pack(arrays, messages, grid)
        else:
            return self._ask_to_train(server_round, arrays, grid, lambda _: messages, self._need())
        self._check_shapes()
        return messages

    return configure_and_track


@strategy_aliases
class CompressedStrategy(PackedStrategy, FedAvg):
    """Base of the strategies that aggregate packed updates; sampling, evaluation and callbacks are `FedAvg`'s.

    A strategy of one's own is one method, `aggregate`: from a `Round` to an `Outcome`. Screening, the quorum, the check that
    the new model is finite, the report, the metrics and what a checkpoint keeps are the same for all of them.

    Parameters
    ----------
    compressor, granularity, uncompressed
        Those of `Packing`, equal to the clients'; or a `Packing` as ``compressor``.
    radius : float, optional
        Project new models onto the l2 ball of this radius about the origin, the paper's W.
    on_round : callable, optional
        Called with the `RoundReport` of every training round as it ends. One of `flwr_robustcomp.observers` also gets the
        metrics of evaluations.
    policy : Policy, optional
        What follows from rejected replies.
    norm_order, weight_required : float, bool
        Of the norm that clients must report, and whether a reply must count its examples; a strategy's to set.
    downlink : Downlink, optional
        How the model travels to the nodes; by default dense, as Flower sends it.
    arrivals : Arrivals, optional
        How long a round waits; by default for all replies, as Flower does.
    **fedavg_options
        Passed to `FedAvg`. Where no function of your own is given, the clients' metrics are summed up by `median_metrics`.

    Attributes
    ----------
    packing : Packing
        How updates travel.
    arrivals : Arrivals
        How long a round waits for them.
    ledger : Ledger
        The rejections so far, by node and reason.
    reports : list of RoundReport
        One for each round so far.
    policy : Policy
        What follows from rejected replies.
    carried : mapping of str to Tensor
        What the last `Outcome` left for the next round: vectors of shape (d,).
    trim : int or float
        How many Byzantine nodes the strategy is for; 0 where it trims nobody.
    seed : int or None
        Of what the strategy draws; None where it draws nothing. Checkpoints keep it.

    Raises
    ------
    ConfigurationError
        For an option that there is not, with the nearest one that there is, or a value out of range.

    Examples
    --------
    >>> from flwr_robustcomp import strategies
    >>> class Mean(strategies.CompressedStrategy):
    ...     def aggregate(self, round_, state):
    ...         weights = [1 / len(round_)] * len(round_)
    ...         return strategies.Outcome(round_.sum(weights), weights)
    """

    state_record: ClassVar[str] = "robustcomp.state"
    """Name of the record in a checkpoint that has `carried`."""

    seed_record: ClassVar[str] = "robustcomp.draws"
    """Name of the record in a checkpoint that has `seed`."""

    carried: Mapping[str, Tensor] = {}
    seed: int | None = None
    trim: int | float = 0
    policy: Policy = of_transport("policy")
    _sampled = False  # whether a subclass's configure_train has called this class's

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a subclass build or change its messages, as one of `FedAvg` may."""
        super().__init_subclass__(**options)
        adapt_aggregate_train(cls)
        for name in ("configure_train", "configure_evaluate"):
            if not str((method := getattr(cls, name)).__module__).startswith("flwr_robustcomp."):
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
        self._serve(transport := Transport(receiver, on_round=on_round, policy=policy, downlink=downlink, arrivals=arrivals))
        transport.evaluation.weight_required = self.evaluate_metrics_aggr_fn is not median_metrics  # medians use no weights
        require(radius is None or radius > 0, "radius", radius, "positive or None")
        self.radius = radius

    @abstractmethod
    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Decide what a round makes of the model.

        Parameters
        ----------
        round_ : Round
            What was accepted.
        state : mapping of str to Tensor
            The last round's `Outcome.state`; empty at the start.

        Returns
        -------
        Outcome
            The step, and what each update counted.

        Raises
        ------
        SkippedRound
            If nothing can be decided; so does a `ConfigurationError`, with its own words as the reason.
        """

    def summary(self) -> None:
        """Log the sampling and the keys, unless they are those of the app's strategy, which logs them."""
        if self._server.host is None:
            super().summary()

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Screen, ask for the quorum, `aggregate`, step, project; give account of it.

        Return the new model, or None where the round leaves it as it is, and the metrics of the replies and of the report.
        """
        result = self._server.aggregate_train(server_round, replies, self._defence())
        report, screened = result.report, result.screened
        if result.arrays is None or result.outcome is None:
            return self._skip(report, screened, report.skipped or "", quorum=report.quorum)
        self.carried = result.outcome.state  # a step that was not made leaves nothing behind
        if result.metrics is not None:
            return result.arrays, MetricRecord({**result.metrics, **self.history.publish(report, screened)})
        if (conclude := own_ending(self, "conclude")) is not None:
            kept = [(update, w) for update, w in zip(screened.accepted, result.outcome.weights, strict=True) if w > 0]
            return conclude(report, screened, wire.from_arrays(result.arrays), [u for u, _ in kept], [w for _, w in kept])
        return result.arrays, self._publish(report, screened)

    def _defence(self) -> Defence:
        return Defence(type(self).__name__, lambda round_: self.aggregate(round_, self.handed()), self.trim, radius=self.radius)

    def _publish(self, report: RoundReport, screened: Screened) -> MetricRecord:
        """Publish the report of a round that moved the model; return the metrics of its clients and its own."""
        round_metrics = self.history.publish(report, screened)
        if self.train_metrics_aggr_fn is median_metrics:
            metrics = medians([update.metrics for update in screened.accepted], self.weighted_by_key)
        else:
            contents = contents_as_sent([*screened.accepted, *screened.abstentions], self.receiver.expected)
            metrics = aggregate_metrics(self.train_metrics_aggr_fn, contents, self.weighted_by_key, "train_metrics_aggr_fn")
        metrics.update(round_metrics)
        return metrics

    def _skip(self, report: RoundReport, screened: Screened, why: str, *, quorum: bool = True) -> tuple[None, MetricRecord]:
        """Publish the report of a round that leaves the model as it is; return what `aggregate_train` returns."""
        if (skip := own_ending(self, "skip")) is not None:
            return skip(report, screened, why, quorum=quorum)
        return None, self.history.publish(replace(report, kept=(), skipped=why, quorum=quorum), screened)

    def draw_from(self, seed: int) -> None:
        """Set the seed, unless nothing is drawn."""
        self.seed = None if self.seed is None else seed

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample as `FedAvg` does, from the nodes that are not left out; remember w_t and who was asked.

        Raises
        ------
        ConfigurationError
            In the first round, if the nodes that are sampled are too few for any round to succeed.
        QuorumError
            If the policy's patience is at its end.
        """
        config.update(self._train_config)
        host, need, self._sampled = self._server.host, self._need(), True
        if host is not None:
            vars(self).update(host.sampling())
            if server_round == 1:
                gather_nodes(need, grid, self)
                need = replace(need, wanted=0)
        configure = super().configure_train if host is None else host.train_messages
        return self._ask_to_train(server_round, arrays, grid, functools.partial(configure, server_round, arrays, config), need)

    def _ask_to_train(
        self, server_round: int, arrays: ArrayRecord, grid: Grid, sample: Callable[[Grid], Iterable[Message]], need: Need
    ) -> list[Message]:
        check_wrapped(self)
        transport = self._server.transport
        transport.check_begun(grid, type(self).__name__, private=self._server.private)
        messages = transport.ask_to_train(server_round, arrays, grid, self, lambda view: self.told(sample(view)), need)
        self._check_shapes()
        return messages

    def _check_shapes(self) -> None:
        expected, host = self.receiver.expected, self._server.host
        if any(request.layout != expected.layout for request in expected.personal.values()):
            sender = type(self if host is None else host.strategy).__name__
            raise ConfigurationError(
                f"{sender} sends models of different shapes, whose updates cannot be compared: "
                f"derive it from FedAvg and use Decompressed({sender}(), compressor=...)"
            )

    def told(self, messages: Iterable[Message]) -> Iterable[Message]:
        """Return the messages of a training round with what else the strategy has to tell its nodes; by default nothing."""
        return messages

    def _need(self) -> Need:
        """Return what the strategy needs of a round's nodes, also of those replies alone that a round waits for."""

        def check(strategy: CompressedStrategy, nodes: int) -> None:
            strategy.check_nodes(nodes)
            if (first := self.arrivals.enough(nodes)) < nodes:
                # All Byzantine clients can be among the first to reply: the trim is for all nodes, and the replies are fewer.
                trims = [strategy.trim, *strategy._defence().trims]
                strategy.with_trim(max(trim_of(trim, nodes) for trim in trims)).check_nodes(first)

        def largest_trim(nodes: int) -> int | None:
            for trim in range((nodes - 1) // 2, -1, -1) if self.trim else ():
                with contextlib.suppress(ConfigurationError):
                    check(self.with_trim(trim), nodes)
                    return trim
            return None

        subject = f"trim = {self.trim}" if self.trim else type(self).__name__
        waited = f" with arrivals.surplus = {self.arrivals.surplus}" if self.arrivals.surplus else ""
        return Need(subject + waited, lambda nodes: check(self, nodes), largest_trim)

    def with_trim(self, trim: int) -> Self:
        """Return this strategy for another number of Byzantine nodes; to be asked what it needs, and not to be run."""
        (other := copy.copy(self)).trim = trim
        return other

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample as `FedAvg` does; remember who was asked.

        Raises
        ------
        ConfigurationError
            If all nodes that were to train failed for one and the same reason, and no reply was ever accepted.
        """
        configure = super().configure_evaluate if self._server.host is None else self._server.host.evaluate_messages
        return self._server.transport.ask_to_evaluate(arrays, grid, lambda: configure(server_round, arrays, config, grid))

    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        if self.evaluate_metrics_aggr_fn is median_metrics:
            return medians([reply.metrics for reply in accepted], self.weighted_by_key)
        contents = [reply.message.content for reply in accepted]
        return aggregate_metrics(self.evaluate_metrics_aggr_fn, contents, self.weighted_by_key, "evaluate_metrics_aggr_fn")

    # -- checkpoints -------------------------------------------------------------------------------------------------------

    def handed(self) -> dict[str, Tensor]:
        """Return `carried` for a round: copies, as a rule that writes to them must not change what a skipped round leaves."""
        return {name: vector.clone() for name, vector in self.carried.items()}

    def state(self) -> RecordDict:
        """Return what a checkpoint keeps: the ledger, what is carried from round to round, and the seed of what is drawn."""
        state = RecordDict({**self._server.transport.state(), self.state_record: wire.to_arrays(dict(self.carried))})
        if self.seed is not None:
            state[self.seed_record] = ConfigRecord({"seed": self.seed})
        return state

    def restore(self, state: RecordDict) -> None:
        """Go on from what `state` returned; `ConfigurationError`, and nothing is changed, for what it cannot have."""
        carried, seed = tensors_in(state, self.state_record), self._seed_in(state)
        self.check_carried(carried)
        self._server.transport.restore(state)
        self.carried, self.seed = carried, seed

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless this is the state of a run of this model."""
        layout = self.packing.layout(wire.from_arrays(model))
        self.check_carried(tensors_in(state, self.state_record), layout.dim, layout.working_dtype)
        self._seed_in(state)

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Refuse what no `Outcome` of this strategy leaves for the next round; by default anything but finite vectors.

        Parameters
        ----------
        state : mapping of str to Tensor
            From a checkpoint.
        d : int, optional
            Length of its vectors, where the model is known.
        dtype : torch.dtype, optional
            In which the model is computed, where it is known.
        """
        check_vectors("the strategy's", state, d)

    def _seed_in(self, state: RecordDict) -> int | None:
        """Return a checkpoint's seed; the strategy's own if it draws nothing, or the checkpoint is of 0.1.0 and has none."""
        if self.seed is None or not isinstance(record := state.get(self.seed_record), ConfigRecord):
            return self.seed
        if type(seed := record.get("seed")) is not int or not 0 <= seed < 2**64:
            raise ConfigurationError(f"seed of {self.seed_record!r} must be an integer in [0, 2**64), got {shown(seed)}")
        return seed
