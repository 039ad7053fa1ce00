"""`RunHistory`, which keeps a run's reports and passes them on, and `Patience`, which ends a run that keeps failing."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any, TypeVar

from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp.strategy import Result

from flwr_robustcomp.errors import ConfigurationError, QuorumError, require
from flwr_robustcomp.randomness import isolated_globals
from flwr_robustcomp.strategies.bits.savings import EARLY, ByteCount, Savings
from flwr_robustcomp.strategies.failure import HandOver, Run
from flwr_robustcomp.strategies.monitoring.changes import growing
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.nodes.directory import NodeDirectory
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.nodes.releases import Releases
from flwr_robustcomp.strategies.nodes.sampling import Sampling
from flwr_robustcomp.strategies.observer import MetricNames, Observer, Source, harmless
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.progress.tracker import Progress
from flwr_robustcomp.strategies.replies.evaluation import EvaluationSample
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RolledBack, RoundReport, RunId
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.strategies import only_apps_metrics


class Patience:
    """Counts the rounds without a quorum, and looks for a fault that all nodes share.

    It raises only when it is asked, before the next messages leave. So a failed round still gets its evaluation, its record and
    its checkpoint.
    """

    def __init__(self, policy: Policy, nodes: NodeDirectory) -> None:
        self._rounds = policy.patience  # None never gives up
        self._nodes = nodes
        self.proven = False  # whether a reply was ever accepted: the configuration then works for somebody
        self.forget_failures()

    def forget_failures(self) -> None:
        """Begin anew, as after a resume."""
        self._without_quorum = 0
        self._last: RoundReport | None = None
        self._fault: str | None = None

    def count(self, report: RoundReport) -> None:
        """Count a round in which nodes were asked to train."""
        self._without_quorum = 0 if report.quorum else self._without_quorum + 1
        self._last = report

    def look_for_common_fault(self, report: RoundReport, validated: ValidatedReplies, connected: int) -> None:
        """Until a first reply is accepted, note if all of the ``connected`` nodes have failed in the same way."""
        if validated.accepted or validated.abstained:
            self.proven = True
        if self.proven:
            return
        from flwr_robustcomp.strategies.monitoring.diagnostics import common_fault  # noqa: PLC0415 - not for a quiet run

        fault = common_fault(report.rejected, validated.asked, connected)
        if fault is not None:
            LOG.error("\t> round %d: %s", report.round_, fault)
            if self._rounds is not None:
                self._fault = fault

    def check_common_fault(self) -> None:
        """Raise `ConfigurationError` if all nodes of a round failed in the same way before any reply was accepted."""
        if self._fault is not None:
            raise ConfigurationError(self._fault)

    def check(self) -> None:
        """Raise for a common fault, or `QuorumError` after ``policy.patience`` consecutive rounds without a quorum."""
        self.check_common_fault()
        if self._last is not None and self._rounds is not None and self._without_quorum >= self._rounds:
            raise self._no_quorum(f"{self._without_quorum} rounds in a row had no quorum (policy.patience)", self._last)

    def check_any_quorum(self, reports: Sequence[RoundReport]) -> None:
        """Raise `QuorumError` if all these rounds have failed, so that a short run does not return its initial model."""
        if self._rounds is not None and not any(report.quorum for report in reports):
            raise self._no_quorum(f"None of the {len(reports)} rounds had a quorum", reports[-1])

    def _no_quorum(self, summary: str, last: RoundReport) -> QuorumError:
        rejected = self._nodes.ledger.total() or "nobody"
        text = f"{summary}, the last was round {last.round_}: {last.skipped}; rejected so far: {rejected}"
        if last.rejected:
            text += f"; the last fault of node {self._nodes.label(last.rejected[0].node_id)}: {last.rejected[0].detail}"
        return QuorumError(text)


T = TypeVar("T")


class RunHistory:
    """Completes, logs and stores the round reports, and shows them to the parts that follow a run over its rounds.

    ``on_round`` gets each report; an `Observer` also gets evaluations.

    Attributes
    ----------
    nodes : NodeDirectory
        The nodes' names and standings.
    sampling : Sampling
        Hides the nodes that rest or stay out.
    patience : Patience
        Ends a run whose rounds keep failing.
    monitor : Monitor
        Makes the findings and alarms.
    progress : Progress
        The course of the evaluation, and the best model.
    hand_over : HandOver
        The model that the app gets if the run fails.
    """

    run: RunId | None = None  # `Checkpointed` sets this and the next
    rolled_back: RolledBack | None = None  # until the next report has it
    run_config: Mapping[str, Any] | None = None  # the app's, which a checkpoint compares

    def __init__(
        self, on_round: Callable[[RoundReport], None] | None, policy: Policy | None, arrivals: Arrivals | None = None
    ) -> None:
        require(policy is None or isinstance(policy, Policy), "policy", policy, "a Policy")
        self.on_round = on_round
        self.policy = Policy() if policy is None else policy
        self.ledger = Ledger(self.policy)
        self.reports: list[RoundReport] = []
        self.nodes = NodeDirectory(self.ledger)
        self.sampling = Sampling(self.nodes, self.policy, Arrivals() if arrivals is None else arrivals)
        self.patience = Patience(self.policy, self.nodes)
        self.monitor = Monitor(self.nodes)
        self.progress = Progress(self.policy)
        self.hand_over = HandOver()
        self.releases = Releases()
        self.metric_names = MetricNames()
        self.byte_count = ByteCount()
        self.savings: Savings | None = None  # of the latest step, in a run below one bit
        self._summarised = 0  # the number of reports at the last table of findings
        self._ended_at: float | None = None  # when the last aggregation or evaluation ended

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the run config, which may be secret."""
        return {name: value for name, value in vars(self).items() if name != "run_config"}

    @property
    def is_new(self) -> bool:
        """Whether the run has had no round, also before a resume."""
        return not (self.patience.proven or self.reports)

    # -- a run ---------------------------------------------------------------------------------------------------------------

    @contextmanager
    def running(
        self, planned_rounds: object, so_far: Result | None = None, *, after_round: int = 0, in_flowers_loop: bool = True
    ) -> Iterator[Run]:
        """Return the context of a ``start``, which puts its result into the `Run`.

        An exception gets the result so far. If no round has had a quorum, the context raises `QuorumError`. Flower's own loop
        is left early when the training stops. An overridden ``start`` may have anything for its ``planned_rounds``.
        """
        first = len(self.reports)
        planned = planned_rounds if type(planned_rounds) is int and planned_rounds >= 0 else None
        announced = nullcontext() if self.hand_over.is_running else self._announced(after_round, planned)
        with announced, self.hand_over.running(self.progress.conclude, so_far) as run:
            with only_apps_metrics(), self.progress.stoppable(run, in_flowers_loop=in_flowers_loop):
                yield run
            self.check_trained(self.reports[first:])

    @property
    def observer(self) -> Observer:
        """The `Observer` in ``on_round``, or else one that does nothing."""
        return self.on_round if isinstance(self.on_round, Observer) else Observer()

    @contextmanager
    def _announced(self, after_round: int, planned_rounds: int | None) -> Iterator[None]:
        with harmless(self.observer), isolated_globals("start"):
            self.observer.run_started(after_round, planned_rounds, self.run)
        finished = False
        try:
            yield
            finished = True
        finally:
            with harmless(self.observer), isolated_globals("end"):
                self.observer.run_ended(finished=finished)

    def guarding(self, model: ArrayRecord | None = None) -> AbstractContextManager[None]:
        """Return a context for one call of the strategy, in which an exception gets the latest ``model``."""
        return self.hand_over.step(self.progress.conclude, model)

    def begin_round(self, server_round: int) -> bool:
        """Return whether a round trains, or raise if the run must end."""
        self.progress.begin_round(server_round)
        if server_round == 1:
            self.hand_over.begin()
        if self.progress.stopped:
            return False
        self.patience.check()
        if self.hand_over.model is not None:
            ended = server_round - 1
            self.progress.offer_good(ended, self.hand_over.model, ended - growing(self.monitor.steps.norms))
        return True

    def check_trained(self, reports: Sequence[RoundReport]) -> None:
        """Raise or warn if the last of a run's rounds has failed. A run that only measures has its records to show that."""
        if not reports or reports[-1].quorum:
            return
        self.patience.check_common_fault()
        if not self.hand_over.only_measures:
            self.patience.check_any_quorum(reports)
        LOG.warning("The last rounds had no quorum, so training ended with the model of round %d", self.hand_over.trained_round)

    def conclude(self, result: T) -> T:
        """End a run: log its summaries, and return its result, with the best model if the policy keeps one."""
        if self.savings is not None and len(self.reports) != EARLY:
            self.savings.log(self.reports, self.byte_count)
        self.byte_count.log_if_small()
        self.savings = None
        self.byte_count = ByteCount()
        self.log_findings()
        return self.progress.conclude(result)

    def log_findings(self) -> None:
        """Log the closing line and the table of findings, as ``start`` does when it ends. No round is summed up twice."""
        reports = self.reports[self._summarised :]
        self._summarised = len(self.reports)
        if reports:
            self.monitor.log_findings(reports)

    def good_rounds(self, for_findings: int) -> list[int]:
        """Return the rounds that an alarm would name, and then up to ``for_findings`` that findings do."""
        by_curves = [curve.good_round for curve in self.progress.watched_curves]
        return self.monitor.good_rounds(by_curves, self.reports[-1].round_ if self.reports else None, for_findings)

    # -- a training round ----------------------------------------------------------------------------------------------------

    def publish(self, report: RoundReport, validated: ValidatedReplies) -> MetricRecord:
        """Complete a report; log it, store it, pass it to ``on_round``, and return it as metrics."""
        report = replace(_with_replies(report, validated, self.nodes), rolled_back=self.rolled_back, run=self.run)
        self.rolled_back = None
        report = self.monitor.judge(report, validated)
        if report.quorum or validated.asked or validated.late or not self.sampling.connected:
            report.log(self.reports[-1] if self.reports else None)
            self.patience.count(report)
        else:  # the strategy only evaluates in this round, which says nothing about the nodes' training
            report = replace(report, skipped="no node was asked to train", quorum=True)
        self.releases.judge(report.round_, validated, self.ledger.names)
        accepted = [update.node_id for update in validated.accepted] + list(validated.abstained)
        self.ledger.enter(report.round_, validated.asked, accepted, validated.rejected)
        if report.rejected:
            LOG.warning("\t> rejected so far: %s", self.ledger.total())
        self.patience.look_for_common_fault(report, validated, self.sampling.connected)

        self.reports.append(report)
        if report.alarm and report.step != 0:  # a step of zero leaves the model as good as it was
            self.progress.good.note_alarm(report.round_)
        if not report.skipped:
            self.hand_over.note_round(report.round_)
        if self.savings is not None and len(self.reports) == EARLY:
            self.savings.log(self.reports, self.byte_count)
        self._pass_on(report)
        metrics = report.metrics()
        metrics.update(self.ledger.metrics())
        return metrics

    def _pass_on(self, report: RoundReport) -> None:
        occasion = f"report {report.round_} {len(self.reports)}"
        if isinstance(self.on_round, Observer):
            with harmless(self.on_round), isolated_globals(occasion):
                self.on_round(report)
        elif self.on_round is not None:
            with isolated_globals(occasion):
                self.on_round(report)
        self._ended_at = time.monotonic()

    # -- an evaluation -------------------------------------------------------------------------------------------------------

    def evaluated(
        self, server_round: int, metrics: Mapping[str, Any] | None, source: Source = "server", model: ArrayRecord | None = None
    ) -> None:
        """Judge a ``model`` by the server's evaluation, and pass the app's metrics of either source to the `Observer`."""
        if source == "server" and metrics:  # the nodes' accuracy varies with the sample
            self.check_accuracy(server_round, metrics)
            self.progress.hear_server(server_round, metrics, model)
        if metrics is None or not isinstance(self.on_round, Observer):
            return
        app_metrics = {name: value for name, value in metrics.items() if not name.startswith("robustcomp.")}
        if self._ended_at is None or server_round == 0:
            seconds = None
        else:
            seconds = time.monotonic() - self._ended_at
        labelled = self.metric_names.label(app_metrics, source)
        labelled.run = self.run
        labelled.alarm = next((report.alarm for report in self.reports[-1:] if report.round_ == server_round), None)
        best = self.progress.best
        if best is not None and best.round_ == server_round:
            labelled.best = {"metric": best.metric, "value": best.value}
        with harmless(self.on_round), isolated_globals(f"evaluation {source} {server_round} {len(self.reports)}"):
            self.on_round.evaluated(server_round, labelled, seconds)
        self._ended_at = time.monotonic()

    def check_accuracy(self, server_round: int, metrics: Mapping[str, Any]) -> None:
        """Add an alarm to the round's report if the server's main score or loss has collapsed (`Curve`)."""
        self._check(server_round, lambda: self.progress.watch(server_round, metrics))

    def check_evaluations(self, server_round: int, sample: EvaluationSample) -> None:
        """Add an alarm to the round's report if the metrics of most nodes have collapsed (`NodeCurves`)."""
        self._check(server_round, lambda: self.progress.watch_nodes(server_round, sample, self.sampling.admitted))

    def _check(self, server_round: int, watch: Callable[[], tuple[str, int] | None]) -> None:
        if any(curve.collapsed for curve in self.progress.watched_curves):
            self.monitor.node_watch.prolong_collapse(server_round)
        collapse = watch()
        if collapse is not None and self.reports and self.reports[-1].round_ == server_round and not self.reports[-1].alarm:
            self.reports[-1] = self.monitor.with_alarm(self.reports[-1], *collapse)
            self.progress.good.note_alarm(server_round)

    # -- checkpoints ---------------------------------------------------------------------------------------------------------

    def rewind(self, server_round: int) -> None:
        """Forget what a resume leaves of an earlier start of this object: later reports, and what would end the run."""
        self.reports[:] = [report for report in self.reports if report.round_ <= server_round]
        self.patience.forget_failures()
        self.sampling.last_sample = None
        self._summarised = len(self.reports)
        self._ended_at = None


def _with_replies(report: RoundReport, validated: ValidatedReplies, nodes: NodeDirectory) -> RoundReport:
    """Return a report with who has replied, when, and what was rejected."""
    listed = sorted({*validated.asked, *validated.late, *validated.overdue})
    report = replace(
        report,
        rejected=tuple(validated.rejected),
        bytes_received=validated.bytes_received,
        bytes_from=dict(validated.bytes_from),
        privacy={**report.privacy, **validated.privacy},
        former_ids=nodes.take_news(),
        dropped_metrics=validated.dropped_metrics,
        waited=validated.waited,
        late=validated.late,
        stand_ins=tuple(validated.staleness),
        staleness=validated.staleness,
        overdue=validated.overdue,
        abstained=tuple(sorted(validated.abstained)),
        examples={update.node_id: update.weight for update in validated.accepted if update.weight},
        names={node: nodes.names[node] for node in listed if node in nodes.names},
        partitions={node: nodes.partitions[node] for node in listed if node in nodes.partitions},
    )
    timing = validated.timing
    if timing is None:
        return report
    seconds = {"replies": timing.read_at - timing.asked_at, "aggregation": time.monotonic() - timing.read_at}
    return replace(report, seconds=seconds, arrived={node: at - timing.asked_at for node, at in timing.came.items()})
