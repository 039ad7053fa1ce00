"""Validation of evaluation replies."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from logging import INFO, WARNING

from flwr.app import Message, MetricRecord

from flwr_robustcomp.defence.measurements import node_label
from flwr_robustcomp.defence.update import Metrics
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.checks import (
    Inbox,
    Limits,
    Rejected,
    check_asked,
    check_size,
    counted_drops,
    echo_limits,
    read_metrics,
    size_of,
)
from flwr_robustcomp.strategies.report import UNAVAILABLE, drops_in_words, late_in_words
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.flower import LOG, Metadata

_UNASKED = Limits.of((), Policy.models_per_reply)


@dataclass(frozen=True, slots=True)
class Evaluation:
    """An accepted evaluation reply, with its finite metrics and the names of those dropped."""

    node_id: int
    message: Message
    metrics: Metrics
    dropped: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class EvaluationSample:
    """The nodes that a round ``asked`` to evaluate: the ``replies`` that vote, and who ``abstained`` or ``failed``.

    A node that is late or unavailable has not failed, because that says nothing about the model.
    """

    asked: frozenset[int]
    replies: Sequence[Evaluation]
    abstained: frozenset[int] = frozenset()
    failed: frozenset[int] = frozenset()


class EvaluationReceiver:
    """Records a round's evaluation requests, and validates the replies against them.

    ``weight_required`` makes the example count mandatory, as a weighted mean needs and a median does not.

    The t Byzantine nodes may answer first, so a median is safe only over 2t + 1 replies. An evaluation that goes on with fewer
    has no metrics. The exception is that at most t are missing, or else the attackers could suppress the metrics by silence.
    """

    attackers = 0  # how many of the nodes that were asked may be Byzantine
    nodes: frozenset[int] = frozenset()  # that were asked
    names: Mapping[int, str] = {}  # for the log

    def __init__(self, weight_key: str, *, weight_required: bool = True) -> None:
        self.weight_key = weight_key
        self.weight_required = weight_required
        self.dropped: dict[str, int] = {}  # how many of the last round's accepted replies lost each metric
        self.rejected: list[Rejection] = []  # in the last round
        self._requests: Mapping[int, Metadata] | None = None
        self._limits: dict[int, Limits] = {}

    def ask(self, messages: Iterable[Message], attackers: int = 0, models: float = Policy.models_per_reply) -> list[Message]:
        """Remember the nodes that the messages go to, of which ``attackers`` may be Byzantine; return the messages.

        ``models`` is the size limit of a reply (`Policy`).
        """
        sent = list(messages)
        self._requests = {message.metadata.dst_node_id: message.metadata for message in sent}
        self.nodes = frozenset(self._requests)
        self.attackers = max(0, min(attackers, (len(self.nodes) - 1) // 2))
        contents = {id(message.content): message.content for message in sent}
        limits = {identity: echo_limits(content, models) for identity, content in contents.items()}
        self._limits = {message.metadata.dst_node_id: limits[id(message.content)] for message in sent}
        return sent

    @property
    def fewest(self) -> int:
        """The smallest number of replies among which the honest ones are a majority."""
        return 2 * self.attackers + 1

    @property
    def needed(self) -> int:
        """The fewest replies that give metrics if others are late."""
        return min(self.fewest, len(self.nodes) - self.attackers)

    def enough(self, arrivals: Arrivals) -> int | None:
        """Return the number of valid replies to wait for, or None for all."""
        first = arrivals.fewer(len(self.nodes))
        if first is None:
            return None
        return max(first, self.fewest)

    def is_answer(self, reply: Message) -> bool:
        """Whether a reply's content is valid, and does not abstain."""
        try:
            return self.votes(self._parse(reply.metadata.src_node_id, reply))
        except Exception:  # noqa: BLE001 - untrusted: screening reports the fault
            return False

    def votes(self, reply: Evaluation) -> bool:
        """Whether a reply does not abstain."""
        return reply.metrics.get(self.weight_key) != 0

    def screen(self, replies: Iterable[Message], arrivals: Arrivals | None = None) -> list[Evaluation]:
        """Return the accepted replies by ascending node id, and log rejections and late nodes.

        Senders are checked only if `ask` was called. ``arrivals`` sets the number of replies to wait for.
        """
        requests = self._requests or {}
        inbox = Inbox(requests, self._read, self.votes)
        inbox.take_all(replies, None if arrivals is None else self.enough(arrivals))
        accepted, self.rejected = inbox.close()
        late = sorted(requests.keys() - inbox.came.keys())
        if late:
            level = INFO if arrivals and arrivals.asynchronous else WARNING
            LOG.log(level, "aggregate_evaluate: %s", late_in_words(late, self.names))
        for rejection in self.rejected:
            label = node_label(rejection.node_id, self.names)
            LOG.warning("aggregate_evaluate: rejected node %s (%s): %s", label, rejection.reason, rejection.detail)
        self.dropped = counted_drops(name for reply in accepted for name in reply.dropped)
        if self.dropped:
            LOG.warning("aggregate_evaluate: %s", drops_in_words(self.dropped))
        if self.weight_required and accepted and not any(reply.metrics[self.weight_key] for reply in accepted):
            LOG.warning("aggregate_evaluate: no metrics, because every reply has %r = 0", self.weight_key)
            return []
        votes = sum(map(self.votes, accepted))
        if late and 0 < votes < self.needed:
            why = f"{votes} replies came in time, and it takes {self.fewest} to outvote the attackers that trim expects"
            LOG.warning("aggregate_evaluate: no metrics, because %s", why)
            return []
        return accepted

    def sample(self, accepted: Sequence[Evaluation]) -> EvaluationSample:
        """Return how each node answered in the last round, given the replies that `screen` has accepted."""
        return EvaluationSample(
            asked=self.nodes,
            replies=[reply for reply in accepted if self.votes(reply)],
            abstained=frozenset(reply.node_id for reply in accepted if not self.votes(reply)),
            failed=self.nodes & {rejection.node_id for rejection in self.rejected if rejection.code not in UNAVAILABLE},
        )

    def counts(self, accepted: int) -> MetricRecord:
        """Return how many replies were accepted and rejected, and how many metrics were dropped, as metrics of the round."""
        record = MetricRecord({"robustcomp.evaluated": accepted, "robustcomp.evaluations-rejected": len(self.rejected)})
        if self.dropped:
            record["robustcomp.evaluation-metrics-dropped"] = sum(self.dropped.values())
        return record

    def _read(self, node_id: int, message: Message) -> Evaluation:
        if self._requests is not None:
            check_asked(message, node_id, self._requests)
        return self._parse(node_id, message)

    def _parse(self, node_id: int, message: Message) -> Evaluation:
        limits = self._limits.get(node_id, _UNASKED)
        size = size_of(message, limits)
        check_size(size, limits)
        records = size.metric_records
        if len(records) != 1:
            raise Rejected(Reason.RECORDS, f"an evaluation reply holds one MetricRecord, got {len(records)}")
        metrics, dropped = read_metrics(records[0], self.weight_key, self.weight_required)
        return Evaluation(node_id, message, metrics, tuple(dropped))
