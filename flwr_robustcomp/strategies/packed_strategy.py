"""What all strategies over packed replies share: how they ask nodes, and how they receive what comes back."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy
from torch import Tensor

from flwr_robustcomp.downlink import Downlink
from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.layout import Layout
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.strategies.downlink.outgoing import Outgoing
from flwr_robustcomp.strategies.flower.builtin import check_nodes
from flwr_robustcomp.strategies.flower.inner import core_of
from flwr_robustcomp.strategies.nodes.enough_nodes import Need
from flwr_robustcomp.strategies.nodes.history import RunHistory
from flwr_robustcomp.strategies.nodes.sampling import mark_rare_sampling
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationReceiver
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.replies.timing import Timing
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.strategies.streaming.overdue import Overdue
from flwr_robustcomp.strategies.streaming.streaming_grid import StreamingGrid
from flwr_robustcomp.theory import Adversary

__all__ = ["EvaluateFn", "PackedStrategy"]

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
"""Flower's ``evaluate_fn``: (round, model) to metrics."""

Configure = Callable[[int, ArrayRecord, ConfigRecord, Grid], Iterable[Message]]
"""One of Flower's ``configure_train`` and ``configure_evaluate``."""


class PackedStrategy(Strategy):
    """Base of `CompressedStrategy`, which describes the attributes, and of `Decompressed`.

    Whoever runs one need not know which of them it is.
    """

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

    # -- a run ------------------------------------------------------------------------------------------------------------

    def begin(self, grid: Grid, timeout: float | None, *, whole: bool = False) -> Grid:
        """Begin a run, as `start` does; return the Grid to run it on.

        It is for whoever runs the rounds in the place of `start`. On any other Grid rounds work too, and wait for all replies.

        Parameters
        ----------
        grid : Grid
            The run's.
        timeout : float or None
            Seconds that a round may take.
        whole : bool
            Whether the rounds need their replies as lists.
        """
        self.outgoing.begin(self.arrivals.limit(timeout))
        streaming = StreamingGrid(grid, self.arrivals, whole=whole, largest=self.receiver.largest_reply)
        self._overdue = streaming.overdue
        return streaming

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
        streaming, evaluate_fn = self.begin(grid, timeout), self.observed(evaluate_fn)
        LOG.info("How long rounds wait: %s", self.arrivals)
        result = super().start(
            streaming, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate_fn, **later_options
        )
        return self._with_final_model(result, initial_arrays)

    def observed(self, evaluate_fn: EvaluateFn | None) -> EvaluateFn | None:
        """Return the function with which a run evaluates the model at the server, so that an `Observer` hears of it."""
        if evaluate_fn is None:
            return None

        def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
            metrics = evaluate_fn(server_round, arrays)
            self.history.evaluated(server_round, metrics)
            return metrics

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
        asked = self.history.ask(server_round, grid, sampling, sample, need)
        if self.packing.unbiased is not None:
            mark_rare_sampling(asked, len(list(grid.get_node_ids())), sampling.configrecord_key)
        return self.outgoing.pack(arrays, self.receiver.ask(server_round, arrays, asked), grid)

    def _received(self, replies: Iterable[Message]) -> Screened:
        """Screen the replies of a training round as they come; name the late ones."""
        screened = self.receiver.screen(self.outgoing.collect(replies), self.arrivals)
        screened.timing = timing = Timing(self.receiver.asked_at, time.monotonic(), screened.came)
        screened.waited = timing.read_at - timing.asked_at if self.arrivals.cuts else None
        late = [] if self._overdue is None else self._overdue.came()
        screened.overdue = {one.node_id: one.seconds for one in late}
        if messages := [one.message for one in late if one.message is not None]:
            self.receiver.stand_in(screened, self.outgoing.learn(messages))
        return screened

    def _ask_to_evaluate(
        self, configure: Configure, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Sample by ``configure``, unless no reply to training can ever be accepted (`RunHistory.check`)."""
        self.history.check()
        return self.outgoing.pack(arrays, self._evaluation.ask(configure(server_round, arrays, config, grid)), grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Sum up the metrics of the replies that pass screening; count accepted and rejected ones."""
        accepted = self._evaluation.screen(self.outgoing.collect(replies), self.arrivals)
        if not accepted and not self._evaluation.rejected:
            return None
        result = self._summed_up(server_round, accepted)
        self.history.evaluated(server_round, result)
        result.update(self._evaluation.counts(len(accepted)))
        result.update(self.outgoing.traffic.evaluation_metrics())
        return result

    @abstractmethod
    def _summed_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Return the metrics of a round of evaluation, from the accepted replies alone."""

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
