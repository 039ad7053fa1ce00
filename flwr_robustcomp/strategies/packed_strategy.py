"""`PackedStrategy`: sending a round's messages and collecting the replies."""

from __future__ import annotations

import functools
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.downlink import Downlink
from flwr_robustcomp.downlink.records import array_bytes
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.flower import LOG, check_internals
from flwr_robustcomp.flower.callers import callers
from flwr_robustcomp.flower.grids import grids_in, is_simulated
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.downlink.outgoing import Outgoing
from flwr_robustcomp.strategies.flower.builtin import check_nodes, core_of, start_arguments
from flwr_robustcomp.strategies.flower.dense_replies import mark_packed
from flwr_robustcomp.strategies.nodes.history import RunHistory
from flwr_robustcomp.strategies.nodes.sampling import Need, mark_rare_sampling
from flwr_robustcomp.strategies.nodes.trainings import training_on
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.common import Timing
from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationReceiver
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.strategies.streaming.grid import GridStream, Overdue, StreamingGrid
from flwr_robustcomp.strategies.streaming.stream import bursts_of

__all__ = ["EvaluateFn", "PackedStrategy", "begun_arguments", "is_user_code"]

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
"""Flower's ``evaluate_fn``: (round, model) to metrics."""

Configure = Callable[[int, ArrayRecord, ConfigRecord, Grid], Iterable[Message]]
"""One of Flower's ``configure_train`` and ``configure_evaluate``."""

_OFFERS = "robustcomp.offers"
"""Name of the record in the checkpoint of a run that offers `Arraywise`."""


def is_user_code(method: object) -> bool:
    """Whether a method is defined outside Flower and this package."""
    return str(getattr(method, "__module__", "")).partition(".")[0] not in ("flwr", "flwr_robustcomp")


def begun_arguments(
    server: PackedStrategy,
    start: Callable[..., Any],
    args: Sequence[Any],
    options: Mapping[str, Any],
    *,
    whole: bool | None = None,
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a user's ``start`` with the Grid from `PackedStrategy.begin`, and ``evaluate_fn`` observed."""
    named = start_arguments(start, args, options)
    for name, value in named.items():
        if name == "evaluate_fn" and callable(value):
            named[name] = server.observed(value)
        elif name == "grid" or isinstance(value, Grid):
            timeout = named.get("timeout", 3600)
            named[name] = server.begin(value, timeout if isinstance(timeout, int | float) else None, whole=whole)
    return tuple(named.values())[: len(args)], {name: named[name] for name in options}


def _begun(start: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap a user's ``start``, whatever its signature, so that it keeps deadlines, download limits and observers."""

    @functools.wraps(start)
    def begin_and_start(self: PackedStrategy, /, *args: Any, **options: Any) -> Result:
        args, options = begun_arguments(self, functools.partial(start, self), args, options)
        return start(self, *args, **options)

    return begin_and_start


class PackedStrategy(Strategy):
    """Base of `CompressedStrategy`, which describes the attributes, and of `Decompressed`.

    Whoever runs one need not know which of them it is.
    """

    _configured: tuple[Packing, Outgoing] | None = None  # while the forms of a checkpoint stand in their place
    _train_config: Mapping[str, float] = {}  # joins the config of every training round

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a user's own ``start`` run on the Grid from `begin`, whether or not it calls ours."""
        super().__init_subclass__(**options)
        if is_user_code(cls.start):
            cls.start = _begun(cls.start)  # type: ignore[method-assign]

    def _set_up(
        self,
        packing: Packing,
        sampling: FedAvg,
        *,
        on_round: Callable[[RoundReport], None] | None,
        policy: Policy | None,
        downlink: Downlink | None,
        arrivals: Arrivals | None,
        norm_order: float | None = None,
        weight_required: bool,
        evaluation_weight_required: bool,
    ) -> None:
        """Take the options that all have; ``sampling`` is the strategy with the keys of Flower's messages."""
        require(arrivals is None or isinstance(arrivals, Arrivals), "arrivals", arrivals, "an Arrivals")
        self.arrivals = Arrivals() if arrivals is None else arrivals
        changing = ", ".join(compressor.name for compressor in packing.changing)
        allowed = f"'drop' with the compressor {changing}, which changes in every round"
        require(self.arrivals.late == "drop" or not changing, "arrivals.late", self.arrivals.late, allowed)
        self.packing = packing
        self.receiver = UpdateReceiver(
            packing,
            norm_order=norm_order,
            weight_key=sampling.weighted_by_key,
            weight_required=weight_required,
            arrays_key=sampling.arrayrecord_key,
        )
        self._evaluation = EvaluationReceiver(sampling.weighted_by_key, weight_required=evaluation_weight_required)
        self.history = RunHistory(on_round, policy, self.arrivals)
        self.outgoing = Outgoing(downlink, sampling.arrayrecord_key, self.history)
        self.ledger, self.reports = self.history.ledger, self.history.reports
        self._overdue: Overdue | None = None
        self._asking: str | None = None  # the kind of the messages that are about to be sent
        self._stream: GridStream | None = None  # of their replies, until they are aggregated
        self._listed = False  # whether those were handed out as a list

    # -- a run ------------------------------------------------------------------------------------------------------------

    def begin(self, grid: Grid, timeout: float | None = 3600, *, whole: bool | None = None) -> Grid:
        """Begin a run, as `start` does; return a Grid that applies `Arrivals` and the download limits.

        Call it where a wrapper or your own loop runs the rounds: ``wrapper.start(strategy.begin(grid), ...)``. To wrap the
        Grid, wrap the result: ``strategy.start(MyGrid(strategy.begin(grid)), ...)``.

        Parameters
        ----------
        grid : Grid
            The run's.
        timeout : float or None
            Seconds that a round may take.
        whole : bool, optional
            Whether replies come as a list, as in Flower, or as a stream that only the strategy may read. By default a list,
            unless ``arrivals.memory_limit`` is set. A subclass that overrides ``aggregate_train`` always gets a list.
        """
        if any(isinstance(layer, StreamingGrid) and layer.overdue is self._overdue for layer in grids_in(grid)):
            self.outgoing.timeout = self.arrivals.limit(timeout)
            return grid
        check_internals()
        LOG.info("How long rounds wait: %s", self.arrivals)
        limited = self.arrivals.memory_limit is not None
        whole = (not limited if whole is None else whole) or self._is_overridden("start", "aggregate_train")
        if whole and limited:
            LOG.warning("arrivals.memory_limit is off: your own start or aggregate_train gets all replies as a list")
        self.outgoing.begin(self.arrivals.limit(timeout))
        deliver = functools.partial(self._deliver, whole=whole)
        streaming = StreamingGrid(grid, self.arrivals, largest=self.receiver.largest_reply, deliver=deliver)
        self._overdue = streaming.overdue
        return streaming

    def _is_overridden(self, *methods: str) -> bool:
        """Whether a user's subclass, or the object itself, defines one of these methods."""
        definitions = (vars(owner).get(name) for owner in (self, *type(self).__mro__) for name in methods)
        return any(method is not None and is_user_code(method) for method in definitions)

    def _deliver(self, stream: GridStream, *, whole: bool) -> Iterable[Message]:
        """Return a stream where only this class reads the replies, and otherwise a list, as Flower does."""
        if (kind := self._asking) not in stream.kinds:  # the user's own messages
            return list(stream)
        self._asking, self._stream = None, stream
        self._listed = whole or self._is_overridden(f"aggregate_{kind}")
        if not self._listed:
            return stream
        replies: list[Message] = []
        missing = self.arrivals.fewer(stream.asked)
        for burst in bursts_of(self.outgoing.collect(stream)):
            replies += burst
            if missing is not None:  # quick garbage must not end a round
                missing -= (
                    len(self.receiver.screen(burst).accepted) if kind == "train" else sum(map(Message.has_content, burst))
                )
                if missing <= 0:
                    stream.stop()
        if kind == "train" and self._is_overridden("aggregate_train"):
            mark_packed(replies, type(self).__name__)
        return replies

    def _collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        """Serve the nodes that ask for the model again, unless `_deliver` has."""
        return replies if self._listed else self.outgoing.collect(replies)

    def _close_stream(self) -> dict[int, float]:
        """Take unsent messages out of the traffic; return when each node replied."""
        stream, self._stream, self._listed = self._stream, None, False
        if stream is None:
            return {}
        if stream.held:
            traffic = self.outgoing.traffic
            traffic.sent -= sum(array_bytes(message.content) for message in stream.held)
            traffic.dense -= traffic.dense * len(stream.held) // stream.asked
        return stream.arrived

    def _check_begun(self, grid: Grid) -> None:
        """Say, in the first round, what is off because `begin` was not called."""
        if self._overdue is not None or self.reports or not isinstance(grid, Grid):
            return
        wrapper = next((type(owner).__name__ for _, owner in callers("flwr", {"start"}) if isinstance(owner, Strategy)), None)
        if wrapper is None and is_simulated(grid) and not self.arrivals.cuts:
            return
        remedy = f"{wrapper or 'your loop'} runs the rounds. Give it strategy.begin(grid) in place of grid"
        remedy += f", where strategy is the {type(self).__name__}"
        if wrapper is not None and self.arrivals.cuts:
            raise ConfigurationError(f"arrivals.deadline and arrivals.surplus cannot apply, because {remedy}")
        LOG.warning("Deadlines, the straggler cut-off and download limits are off, because %s", remedy)

    def start(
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
        """Run as Flower's `start` does, with later versions' options; the initial model stays where no round moves it."""
        streaming, evaluate_fn = self.begin(grid, timeout, whole=False), self.observed(evaluate_fn)
        result = super().start(
            streaming, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate_fn, **later_options
        )
        return self._with_final_model(result, initial_arrays)

    def observed(self, evaluate_fn: EvaluateFn | None) -> EvaluateFn | None:
        """Return the function with which a run evaluates the model at the server, so that an `Observer` hears of it."""
        if evaluate_fn is None or getattr(evaluate_fn, "observed_by", None) is self:
            return evaluate_fn

        def evaluate(server_round: int, *args: Any, **options: Any) -> MetricRecord | None:  # a user's start may pass more
            metrics = evaluate_fn(server_round, *args, **options)
            if isinstance(metrics, Mapping):
                self.history.evaluated(server_round, metrics)
            return metrics

        vars(evaluate)["observed_by"] = self
        return evaluate

    @staticmethod
    def _with_final_model(result: Result, initial: ArrayRecord) -> Result:
        """Put the initial model into a result without one, in place: Flower leaves it out until a round gives a model."""
        if not result.arrays and initial:
            LOG.warning("No round moved the model: the run returns the initial one")
            result.arrays = initial
        return result

    def _ask_to_train(
        self,
        server_round: int,
        arrays: ArrayRecord,
        grid: Grid,
        sampling: FedAvg,
        sample: Callable[[Grid], Iterable[Message]],
        need: Need,
    ) -> list[Message]:
        """Sample (`RunHistory.ask`); remember w_t and who was asked; pack the model."""
        self._check_begun(grid)
        asked = self.history.ask(server_round, grid, sampling, sample, need)
        if self.packing.may_be_unbiased:
            mark_rare_sampling(asked, len(list(grid.get_node_ids())), sampling.configrecord_key)
        self.receiver.training = training_on(grid).enter_round(server_round, arrays)
        self.receiver.resumed = isinstance(grid, Grid) and training_on(grid).resumed  # the old API counts from 1
        self.outgoing.private = any(wire.offer.offered(message.content, "clipping_norm") for message in asked[:1])
        self._asking = "train" if asked else None
        asked = self.receiver.ask(server_round, arrays, asked)
        if isinstance(grid, Grid) and not any(map(is_simulated, grids_in(grid))):  # the old API has no Grid
            self.history.releases.ask(asked, sampling.configrecord_key, first=not self.reports)
        return self.outgoing.pack(arrays, asked, grid)

    def _received(self, replies: Iterable[Message]) -> Screened:
        """Screen the replies of a training round as they come; name the late ones."""
        screened = self.receiver.screen(self._collect(replies), self.arrivals)
        arrived = self._close_stream()
        screened.came = {node: arrived.get(node, read_at) for node, read_at in screened.came.items()}
        screened.timing = timing = Timing(self.receiver.asked_at, time.monotonic(), screened.came)
        screened.waited = timing.read_at - timing.asked_at if self.arrivals.cuts else None
        late = [] if self._overdue is None else self._overdue.came()
        screened.overdue = {reply.node_id: reply.seconds for reply in late}
        if messages := [reply.message for reply in late if reply.message is not None]:
            self.receiver.stand_in(screened, self.outgoing.learn(messages))
        return screened

    def _ask_to_evaluate(
        self, configure: Configure, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Sample by ``configure``, unless no reply to training can ever be accepted (`RunHistory.check`)."""
        self.history.check()
        training_on(grid).model = arrays
        asked = self._evaluation.ask(configure(server_round, arrays, config, grid))
        self._asking = "evaluate" if asked else None
        return self.outgoing.pack(arrays, asked, grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Sum up the metrics of the replies that pass screening; count accepted and rejected ones."""
        accepted = self._evaluation.screen(self._collect(replies), self.arrivals)
        self._close_stream()
        if not accepted and not self._evaluation.rejected:
            return None
        result = self._summed_up(server_round, accepted)
        self.history.evaluated(server_round, result, "nodes")
        result.update(self._evaluation.counts(len(accepted)))
        result.update(self.outgoing.traffic.evaluation_metrics())
        return result

    @abstractmethod
    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Return the metrics of a round of evaluation, from the accepted replies alone."""

    # -- checkpoints ------------------------------------------------------------------------------------------------------

    def _forms_state(self) -> RecordDict:
        """Return what a checkpoint keeps of how arrays travel."""
        state = self.outgoing.state()
        if reads := self.receiver.offer.get(wire.offer.READS):
            state[_OFFERS] = ConfigRecord({"reads": reads})
        return state

    def _restore_forms(self, state: RecordDict) -> None:
        """Resume that. A run that began without `Arraywise` goes on with `Drive`, and does not begin a negotiated downlink."""
        packing, outgoing = configured = self._configured or (self.packing, self.outgoing)
        if packing.fallback is not packing and _OFFERS not in state:
            LOG.warning("The checkpoint's run began without the compressor arraywise, so it goes on with drive")
            packing = packing.fallback
            if outgoing.negotiates:
                outgoing = Outgoing(None, outgoing.key, self.history)
        outgoing.restore(state)
        self.packing = self.receiver.packing = packing
        self.outgoing, self._configured = outgoing, None if packing is configured[0] else configured

    # -- what it can be asked beside its rounds, and the answers of one that has nothing to say -----------------------------

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if a round of so many nodes cannot move the model, even if every one of them replies.

        It is asked before the first round. A strategy that needs more than one reply overrides it.
        """
        check_nodes(core_of(self), nodes)

    def draw_from(self, seed: int) -> None:
        """Draw from this seed whatever the strategy draws, if it draws anything: for runs that are to be repeated."""

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float] | None:
        """Return how many of so many replies are set aside for their norm, and the order q of that norm.

        An adversary who stays under the threshold has to know both. None where no reply is set aside for its norm.
        """
        return None

    def estimate_of(self, node_id: int) -> Tensor | None:
        """Return what the next reply of a node is added to, shape (d,); None where replies count by themselves."""
        return None

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a logging level and the line that says why no theorem covers a run; None where one does, or none applies.

        Parameters
        ----------
        layout : Layout
            Of the model.
        nodes : int
            m, the nodes asked in the first round.
        adversary : {"restricted", "arbitrary"}
            What Byzantine nodes may do; a deployed server cannot know that they compress honestly.
        """
        return None
