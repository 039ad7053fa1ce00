"""`Transport`: sends a round's messages, and collects and validates the replies."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from flwr.app import ArrayRecord, Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.defence.budget import Budget
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.bits.savings import ByteCount, Bytes, of_records, of_replies
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder, Traffic
from flwr_robustcomp.strategies.nodes.directory import NodeDirectory
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.checks import Timing
from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationReceiver
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.collector import Collected, Collector, Reader
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.strategies.streaming.downloads import LimitedPulls, limited_pulls
from flwr_robustcomp.strategies.streaming.grid import Link
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.flower import LOG, check_internals
from flwr_robustcomp.wire.flower.callers import callers
from flwr_robustcomp.wire.flower.grids import is_simulated

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.replies.stale_updates import StaleUpdates


Offer = Callable[[Layout], Subspace]
"""`BitController.offer`, for one round."""

_PRIVATE = "under a wrapper for differential privacy, whose noise is meant for an update that counts once"


class Transport:
    """The server's communication: it records what the nodes are asked, waits for their replies, and validates them."""

    _collector: Collector | None = None  # of the current run
    _limited: LimitedPulls | None = None  # likewise

    def __init__(
        self,
        receiver: UpdateReceiver,
        nodes: NodeDirectory,
        policy: Policy,
        downlink: Downlink | None,
        arrivals: Arrivals,
    ) -> None:
        self.receiver = receiver
        self.nodes = nodes
        self.policy = policy
        self.arrivals = arrivals
        self.packing = receiver.packing
        self._check_late_updates()
        self.evaluation = EvaluationReceiver(receiver.weight_key, weight_required=False)
        receiver.models_per_reply = policy.models_per_reply
        if isinstance(downlink, Downlink):
            downlink = downlink.sparing(self.packing.uncompressed)
        self.downlink_encoder = DownlinkEncoder(downlink, receiver.arrays_key, nodes.label)
        self._ahead = Traffic()  # of the evaluation since the last training

    @property
    def request(self) -> RoundRequest:
        """What the latest training round has asked of the nodes."""
        return self.receiver.expected

    def _check_late_updates(self) -> None:
        """Refuse late updates with a compressor that changes in every round. `Arraywise` does, but can be repacked."""
        changing = [compressor.name for compressor in self.packing.changing if not isinstance(compressor, Arraywise)]
        if self.arrivals.staleness_limit:
            if self.arrivals.asynchronous:
                setting = "asynchronous"
            else:
                setting = "late"
            allowed = f"{getattr(Arrivals, setting)!r} with the compressor {', '.join(changing)}, which changes in every round"
            require(not changing, f"arrivals.{setting}", getattr(self.arrivals, setting), allowed)

    def weigh_by(self, key: str | None, *, evaluations: bool) -> None:
        """Read the example counts from the metric ``key``, if there is one, and say whether ``evaluations`` need them."""
        self.receiver.weight_key = self.evaluation.weight_key = key or self.receiver.weight_key
        self.evaluation.weight_required = evaluations

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the attributes that are tied to the current run's Grid from pickling."""
        return {name: value for name, value in vars(self).items() if name not in ("_collector", "_limited")}

    def begin(self, grid: Grid, timeout: float | None, *, whole: bool | None, reader: Reader) -> Grid:
        """Return a Grid that enforces reply deadlines and download limits; see `CompressedStrategy.begin` for the options."""
        if self._collector is not None and self._collector.serves(grid):
            self.downlink_encoder.timeout = self.arrivals.limit(timeout)
            return grid
        check_internals()
        LOG.info("How long rounds wait: %s", self.arrivals)
        if whole is None:
            whole = self.arrivals.memory_limit is None
        self.close_stream()
        self.downlink_encoder.begin(self.arrivals.limit(timeout))
        link = Link(grid, self.arrivals, self.receiver.largest_reply, lambda messages: self.downlink_encoder.bundle(messages))
        link.overdue.label = self.nodes.label
        self._collector = Collector(self, link, whole=whole, reader=reader)
        return self._collector.open(link, timeout)

    def check_begun(self, grid: Grid, strategy: str, *, is_first_round: bool) -> None:
        """Warn or raise if reply deadlines cannot apply, because the run does not use the Grid from `begin`.

        ``strategy`` is a name for the message.
        """
        bypassed = self._collector is None or self._collector.bypassed
        allowed = "false unless the rounds run on strategy.begin(grid)"
        require(not (bypassed and self.arrivals.asynchronous), "arrivals.asynchronous", True, allowed)
        if self._collector is not None or not is_first_round or not isinstance(grid, Grid):
            return
        starters = [type(owner).__name__ for _, owner in callers("flwr", {"start"}) if isinstance(owner, Strategy)]
        wrapper = starters[0] if starters else None
        if wrapper is None and is_simulated(grid) and not self.arrivals.cuts:
            return
        remedy = f"{wrapper or 'your loop'} runs the rounds. Give it strategy.begin(grid) in place of grid"
        remedy += f", where strategy is the {strategy}"
        if wrapper is not None and self.arrivals.cuts:
            raise ConfigurationError(f"arrivals.deadline and arrivals.surplus cannot apply, because {remedy}")
        LOG.warning("Deadlines and the straggler cut-off are off, because %s", remedy)

    def ask_to_train(
        self,
        plan: RoundPlan,
        offer: Offer,
        arrays: ArrayRecord,
        messages: list[Message],
        grid: Grid,
        fewest: Callable[[int], int],
    ) -> list[Message]:
        """Record the model and the sampled nodes, and return their messages with the server's ``offer``.

        ``fewest`` returns the fewest replies with which a round of so many nodes counts.
        """
        self.nodes.look_up(grid)
        if plan.private:  # the noise counts on all sampled nodes, so those that are left out abstain instead
            require(not self.arrivals.asynchronous, "arrivals.asynchronous", True, f"false {_PRIVATE}")
        else:
            messages = self.nodes.admitted(messages)
        asked = self.receiver.ask(plan.number, arrays, messages, plan, offer)
        self._expect("train", grid, lambda: max(plan.quorum, fewest(len(asked))))
        return asked

    def ask_again(
        self, plan: RoundPlan, offer: Offer, arrays: ArrayRecord, messages: list[Message], grid: Grid
    ) -> list[Message]:
        """Like `ask_to_train`, for messages that replace those of the same round."""
        asked = self.receiver.ask(plan.number, arrays, messages, plan, offer)
        self._limit_downloads("train", grid)
        return asked

    def ask_to_evaluate(self, messages: list[Message], grid: Grid, trims: Sequence[int | float]) -> list[Message]:
        """Record the nodes of an evaluation, and return their messages. ``trims`` are the Byzantine nodes to expect."""
        self.nodes.look_up(grid)
        sampled = self.nodes.admitted(messages)
        left_out = self.nodes.left_out
        budget = Budget(len(sampled), missing=0, absent=0, rejected=(), policy=self.policy, rounds_down=True, left_out=left_out)
        self.evaluation.names = self.nodes.labels
        attackers = max(map(budget.expected, trims), default=0)
        asked = self.evaluation.ask(sampled, attackers, self.receiver.models_per_reply)
        self._expect("evaluate", grid, lambda: max((len(asked) + 1) // 2, self.evaluation.needed))
        return asked

    def _limit_downloads(self, kind: str, grid: Grid) -> None:
        self._limited = limited_pulls(grid, is_waived=not self.arrivals.require_download_limits)
        if self._limited is not None:
            self._limited.kind = kind
            self._limited.limit = self.receiver.largest_reply()

    def _expect(self, kind: str, grid: Grid, needed: Callable[[], int]) -> None:
        self._limit_downloads(kind, grid)
        if self._collector is not None:
            self._collector.expect(kind, needed)

    def receive(self, replies: Iterable[Message]) -> ValidatedReplies:
        """Validate the training replies as they come, and add any stand-ins. Nodes listed with zero examples are set aside."""
        self.receiver.names = self.nodes.labels
        validated = self.receiver.screen(self._collect(replies), self.arrivals)
        collected = self.close_stream()
        validated.came = {node: collected.arrived.get(node, read_at) for node, read_at in validated.came.items()}
        validated.timing = Timing(self.receiver.asked_at, time.monotonic(), validated.came)
        if self.arrivals.cuts:
            validated.waited = validated.timing.read_at - validated.timing.asked_at
        if self._collector is not None:
            validated.overdue = self._collector.overdue.came()
        if self._stale_updates is not None:
            self._stale_updates.fill(validated, collected.busy)
        self._leave_out(validated)
        validated.abstentions += [update for update in validated.accepted if self.nodes.abstains(update.node_id)]
        validated.accepted = [update for update in validated.accepted if not self.nodes.abstains(update.node_id)]
        return validated

    def _leave_out(self, validated: ValidatedReplies) -> None:
        """Let the left-out nodes that had to be asked abstain, in place, whether their replies are valid, faulty or missing."""
        if not self.nodes.exclusion:
            return
        left_out = validated.left_out = {node for node in validated.asked if node in self.nodes.exclusion}
        validated.accepted = [update for update in validated.accepted if update.node_id not in left_out]
        validated.abstentions = [update for update in validated.abstentions if update.node_id not in left_out]
        validated.without_model = [update for update in validated.without_model if update.node_id not in left_out]
        validated.rejected = [rejection for rejection in validated.rejected if rejection.node_id not in left_out]

    @property
    def _stale_updates(self) -> StaleUpdates | None:
        if self._collector is None:
            return None
        return self._collector.stale_updates

    def settle(self, validated: ValidatedReplies, arrays: ArrayRecord | None) -> None:
        """End a training round with its new model, if any. An update that was rejected does not stand in later."""
        if arrays is not None:
            self.downlink_encoder.note_step(self.receiver.model, arrays)
        if self._stale_updates is not None:
            self._stale_updates.forget(rejection.node_id for rejection in validated.rejected)

    def suspend_stale_updates(self, why: str) -> None:
        """Let no update so far stand in for a late node."""
        if self._stale_updates is not None:
            self._stale_updates.suspend(why)

    def report_traffic(self, server_round: int, validated: ValidatedReplies, byte_count: ByteCount) -> RoundReport:
        """Count a training round's bytes. Return its first report, with the bytes that were sent since the last one."""
        byte_count.add_training(self._bytes_sent() + of_replies(validated, self.receiver.expected))
        ahead, self._ahead = self._ahead, Traffic()
        return self.downlink_encoder.traffic.account(RoundReport(server_round, bytes_dense_ahead=ahead.dense), ahead.sent_to)

    def receive_evaluations(self, replies: Iterable[Message], byte_count: ByteCount) -> list[Evaluation]:
        """Return the evaluation replies that pass validation, and count their bytes."""
        accepted = self.evaluation.screen(self._collect(replies), self.arrivals)
        self.close_stream()
        byte_count.add_evaluation(self._bytes_sent() + of_records(reply.message.content for reply in accepted))
        self._ahead = self.downlink_encoder.traffic
        return accepted

    def evaluation_traffic(self) -> Mapping[str, Any]:
        """Return the bytes of the latest evaluation's messages, as metrics."""
        return self._ahead.evaluation_metrics()

    def _bytes_sent(self) -> Bytes:
        """Count the last messages, with their resends."""
        traffic = self.downlink_encoder.traffic
        outside_arrays = traffic.unpacked.took - traffic.unpacked_arrays
        return Bytes(traffic.sent + outside_arrays, traffic.dense + outside_arrays, traffic.unpacked.uncompressed)

    def _collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        return (self._collector or self.downlink_encoder).collect(replies)

    def close_stream(self) -> Collected:
        """Go on without the replies that have not come."""
        if self._limited is not None:
            self._limited.kind = ""
        if self._collector is None:
            return Collected()
        return self._collector.close()
