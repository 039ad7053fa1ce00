"""A strategy's history of round reports, and the enforcement of its `Policy`."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result

from flwr_robustcomp.errors import ConfigurationError, QuorumError, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.randomness import isolated_globals, seeded_python
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.bits.savings import EARLY, Savings
from flwr_robustcomp.strategies.failure import HandOver
from flwr_robustcomp.strategies.nodes.changes import ChangeWatch
from flwr_robustcomp.strategies.nodes.deviation import DeviationTally
from flwr_robustcomp.strategies.nodes.exclusion import Exclusion
from flwr_robustcomp.strategies.nodes.incident import Incident
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.nodes.own_suspects import OwnSuspects
from flwr_robustcomp.strategies.nodes.releases import Releases
from flwr_robustcomp.strategies.nodes.sampling import (
    Need,
    Sample,
    Sampler,
    SamplingView,
    ask_enough,
    ask_remaining,
    sample_size,
)
from flwr_robustcomp.strategies.nodes.steps import StepWatch, good_by_steps, growing
from flwr_robustcomp.strategies.nodes.symptoms import Evidence
from flwr_robustcomp.strategies.observer import MetricNames, Observer, Source, harmless
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.progress.tracker import Progress
from flwr_robustcomp.strategies.replies.evaluation import EvaluationSample
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RolledBack, RoundReport, RunId, labels_of, node_label
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.grids import partitions_on

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.nodes.diagnostics import NodeWatch, WayBack

__all__ = ["LEDGER_RECORD", "RunHistory"]

T = TypeVar("T")

LEDGER_RECORD = "robustcomp.ledger"
"""Name of the checkpoint's ConfigRecord with the nodes' rejection counts and quarantine state."""


class RunHistory:
    """Stores and publishes the round reports of a run, and enforces its `Policy`: quorum, failed rounds and quarantine.

    ``on_round`` gets each report; an `Observer` also gets evaluations. The quorum may not exceed the number of replies that
    ``arrivals`` waits for.
    """

    exclusion = Exclusion()  # `Checkpointed` sets this and the next three
    run: RunId | None = None
    rolled_back: RolledBack | None = None  # until the next report has it
    way_back: WayBack | None = None
    run_config: Mapping[str, Any] | None = None  # the app's, which a checkpoint compares
    last_sample: Sample | None = None  # of the latest round that trained, since the last start from a checkpoint
    savings: Savings | None = None  # of the latest step, in a run below one bit
    stretch = 1.0  # the factor by which an optimiser has lengthened the latest step
    _partitions: Mapping[int, int] = {}  # by node id, in a simulation
    _plan = RoundPlan()  # of the round whose report comes next
    _left_out = 0  # how many of the connected nodes the exclusion holds back
    _summarised = 0  # the number of reports at the last table of findings

    def __init__(
        self, on_round: Callable[[RoundReport], None] | None, policy: Policy | None, arrivals: Arrivals | None = None
    ) -> None:
        require(policy is None or isinstance(policy, Policy), "policy", policy, "a Policy")
        self.on_round = on_round
        self.policy = Policy() if policy is None else policy
        self._arrivals = Arrivals() if arrivals is None else arrivals
        self.ledger = Ledger(self.policy)
        self.reports: list[RoundReport] = []
        self.resting = 0  # nodes that quarantine keeps out of the round; a fractional trim counts them
        self.sampling_seed: int | None = None  # None leaves Flower's sampling to Python's global generator
        self.metric_names = MetricNames()
        self.roster: Roster | None = None  # by node id; None for a strategy that takes none
        self.releases = Releases()
        self.evidence = Evidence()
        self._without_quorum = 0
        self._watch = StepWatch()  # of the steps' norms
        self._proven = False  # whether a reply was ever accepted: the configuration then works for somebody
        self._connected = 0
        self._fault: str | None = None
        self._ended_at: float | None = None  # when the last aggregation or evaluation ended

    @functools.cached_property
    def node_watch(self) -> NodeWatch:
        """The findings and warnings so far. It is made when a round first gives it something to follow."""
        from flwr_robustcomp.strategies.nodes.diagnostics import NodeWatch  # noqa: PLC0415 - not for a quiet run

        return NodeWatch()

    @property
    def _has_node_watch(self) -> bool:
        return "node_watch" in vars(self)

    @functools.cached_property
    def changes(self) -> ChangeWatch:
        """The recent changes in the nodes' updates."""
        return ChangeWatch()

    @functools.cached_property
    def progress(self) -> Progress:
        """The course of the evaluation, and the best model."""
        return Progress(self.policy)

    @functools.cached_property
    def deviation(self) -> DeviationTally:
        """The distance of the steps from the plain weighted mean, since the run began or resumed."""
        return DeviationTally()

    @functools.cached_property
    def own_suspects(self) -> OwnSuspects:
        """The plugin's momentum and rounding, for an alarm that names no node."""
        return OwnSuspects()

    @functools.cached_property
    def hand_over(self) -> HandOver:
        """The model that the app gets if the run fails."""
        return HandOver()

    def guarding(self, model: ArrayRecord | None = None) -> AbstractContextManager[None]:
        """Return a context for one call of the strategy, in which an exception gets the latest ``model``."""
        return self.hand_over.step(self.progress.conclude, model)

    def guarded(self, start: Callable[[], T], so_far: Result | None = None) -> T:
        """Call a ``start`` whose exception gets the result so far; `QuorumError` if none of its rounds has had a quorum."""
        first = len(self.reports)
        return self.hand_over.run(start, lambda: self.check_trained(self.reports[first:]), self.progress.conclude, so_far)

    def check_trained(self, reports: Sequence[RoundReport]) -> None:
        """Raise `QuorumError` if all these rounds have failed, so that a short run does not return its initial model.

        The more exact error of `check` comes first. A run that only measures returns, since its records show what failed.
        """
        if not reports or reports[-1].quorum:
            return
        self.check()
        must_train = self.policy.patience is not None and not self.hand_over.only_measures
        if must_train and not any(report.quorum for report in reports):
            raise self._no_quorum(f"None of the {len(reports)} rounds had a quorum")
        LOG.warning("The last rounds had no quorum, so training ended with the model of round %d", self.hand_over.trained_round)

    def _no_quorum(self, summary: str) -> QuorumError:
        last = self.reports[-1]
        rejected = self.ledger.total() or "nobody"
        text = f"{summary}, the last was round {last.round_}: {last.skipped}; rejected so far: {rejected}"
        if last.rejected:
            text += f"; the last fault of node {self.label(last.rejected[0].node_id)}: {last.rejected[0].detail}"
        return QuorumError(text)

    def _forget_effects(self) -> None:
        """Forget what the plugin has done to an earlier run."""
        self.deviation = DeviationTally()
        self.own_suspects.momentum = None

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without what is tied to the run's Grid, and the run config, which may be secret."""
        return {name: value for name, value in vars(self).items() if name not in ("way_back", "last_sample", "run_config")}

    @property
    def longest_step(self) -> float | None:
        """The largest norm among the model's last ten steps; None before the first."""
        return max(self._watch.norms, default=None)

    def ask(self, server_round: int, grid: Grid, sampler: Sampler) -> list[Message]:
        """Sample the round's nodes, with quarantined nodes hidden; return their messages.

        Raises `QuorumError` after too many rounds without a quorum. Raises `ConfigurationError` if all nodes failed alike, or
        if, in round 1, the sampler's options give too few nodes for the quorum or for its need.
        """
        self.progress.begin_round(server_round)
        if server_round == 1:
            self._forget_effects()
            self.hand_over.begin()
        if self.progress.stopped:
            return []
        self._check_patience()
        nodes = list(grid.get_node_ids())
        self._connected = len(nodes)
        self._left_out = sum(node in self.exclusion for node in nodes)
        self.resting = 0
        view = SamplingView(grid, functools.partial(self._available, server_round, sampler.options, sampler.need))
        draw = functools.partial(self._draw, server_round, sampler.draw, view)
        needs = (sampler.need, Need(f"policy.quorum = {self.policy.quorum}", self._check_quorum))
        if self.exclusion and self.last_sample is None:
            messages = ask_remaining(draw, needs, grid, self.exclusion)
        elif self._proven or self.reports or server_round != 1:
            messages = draw()
        else:
            messages = ask_enough(draw, needs, view, sampler.options)
        if messages:
            self.last_sample = Sample(len(messages) + self.resting, needs)
        return messages

    def note_partitions(self, grid: Grid) -> None:
        """Look up a simulation's partitions, by which the log names its nodes."""
        self._partitions = dict(partitions_on(grid) or {})
        self.label_nodes()

    def label_nodes(self) -> None:
        """Let the log name the nodes by the roster and the partitions as they are now."""
        self.ledger.names = labels_of(self._names, self._partitions)

    @property
    def _names(self) -> Mapping[int, str]:
        return {} if self.roster is None else self.roster.names

    @property
    def _known_nodes(self) -> Roster:
        """The roster, or for a strategy that takes none, one that only knows the partitions."""
        return self.roster or Roster().resolved(self._partitions)

    def label(self, node: int) -> str:
        """Return a node's name in the log."""
        return node_label(node, self.ledger.names)

    def _available(self, server_round: int, sampling: FedAvg, need: Need, nodes: Iterable[int]) -> list[int]:
        """Return the nodes that may be sampled: normally those outside quarantine.

        All ``nodes`` are returned if too few would remain, or if the smaller sample would let the defence trim fewer updates.
        """
        connected = list(nodes)
        self._connected = len(connected)  # nodes register while sampling waits
        self.resting = 0
        admitted = self.ledger.available(server_round, connected, max(sampling.min_available_nodes, sampling.min_train_nodes))
        if not 0 < len(admitted) < len(connected):
            return connected
        asked = sample_size(sampling, len(admitted))
        # The attackers may all be among the admitted nodes, so the trim is that of a sample with its share of the others.
        whole = max(sample_size(sampling, len(connected)), asked * len(connected) // len(admitted))
        if (need.trim(asked) or 0) < trim_of(getattr(sampling, "trim", 0), whole):
            return connected
        self.resting = whole - asked
        return admitted

    def _draw(self, server_round: int, sample: Callable[[Grid], Iterable[Message]], view: Grid) -> list[Message]:
        if self.sampling_seed is None:
            return list(sample(view))
        with seeded_python(self.sampling_seed, "sample", round_=server_round):
            return list(sample(view))

    def leaves_out_nodes(self, asked: int) -> bool:
        """Whether the latest sample, of ``asked`` nodes, lacks some that are neither offline nor in quarantine."""
        return asked + self.resting < self._connected

    def enter_round(self, plan: RoundPlan, *, lossy: bool) -> None:
        """Note the settings on which the advice in the round's report depends, and whether anything is rounded on its way."""
        self._plan = plan
        self.own_suspects.removable = plan.removable_stages
        self.own_suspects.lossy = lossy

    def note_step(self, norm: float, aggregate_norm: float | None) -> None:
        """Keep the `stretch` of the latest step. The norm of the aggregate is None if no optimiser has acted on it."""
        self.stretch = 1.0
        if aggregate_norm and math.isfinite(norm / aggregate_norm):
            self.stretch = norm / aggregate_norm

    def note_savings(self, savings: Savings) -> None:
        """Keep the latest account of an update's bytes, for the log."""
        self.savings = savings

    def _check_quorum(self, nodes: int) -> None:
        quorum = self.policy.quorum
        first = self._arrivals.enough(nodes)
        if first == nodes:
            waited = f"the {nodes} nodes of a round"
        else:
            waited = f"the {first} of {nodes} nodes that a round waits for"
        require(self.policy.needed(nodes) <= first, "policy.quorum", quorum, f"at most {waited}")

    def _check_patience(self) -> None:
        """Raise `QuorumError` after ``policy.patience`` consecutive rounds without a quorum.

        Before that, `check` raises if all nodes failed in the same way. Raising here, not in `aggregate_train`, lets the last
        round finish its evaluation, record and checkpoint.
        """
        self.check()
        if self.policy.patience is not None and self._without_quorum >= self.policy.patience:
            raise self._no_quorum(f"{self._without_quorum} rounds in a row had no quorum (policy.patience)")

    def check(self) -> None:
        """Raise `ConfigurationError` if all nodes of a round failed in the same way before any reply was accepted.

        `configure_evaluate` calls this in every round, because `aggregate_train` must never raise.
        """
        if self._fault is not None:
            raise ConfigurationError(self._fault)

    def publish(self, report: RoundReport, screened: ValidatedReplies) -> MetricRecord:
        """Add the screening results to a report; log it, store it, pass it to ``on_round``, and return it as metrics."""
        report = self._add_screening(report, screened)
        report = self._add_findings(report, screened)
        if report.quorum or screened.asked or screened.late or not self._connected:
            report.log(self.reports[-1] if self.reports else None)
            self._without_quorum += 1
            if report.quorum:
                self._without_quorum = 0
        else:  # the strategy only evaluates in this round, which says nothing about the nodes' training
            report = replace(report, skipped="no node was asked to train", quorum=True)
        self.releases.judge(report.round_, screened, self.ledger.names)
        self._count_rejections(report, screened)

        self.reports.append(report)
        if not report.skipped:
            self.hand_over.note_round(report.round_)
        self.deviation.enter(report)
        if self.savings is not None and len(self.reports) == EARLY:
            self.savings.log(self.reports)
        occasion = f"report {report.round_} {len(self.reports)}"
        if isinstance(self.on_round, Observer):
            with harmless(self.on_round), isolated_globals(occasion):
                self.on_round(report)
        elif self.on_round is not None:
            with isolated_globals(occasion):
                self.on_round(report)
        self._ended_at = time.monotonic()
        metrics = report.metrics()
        metrics.update(self.ledger.metrics())
        return metrics

    def _add_screening(self, report: RoundReport, screened: ValidatedReplies) -> RoundReport:
        report = replace(
            report,
            rejected=tuple(screened.rejected),
            bytes_received=screened.bytes_received,
            rolled_back=self.rolled_back,
            run=self.run,
            dropped_metrics=screened.dropped_metrics,
            waited=screened.waited,
            late=screened.late,
            stand_ins=tuple(screened.staleness),
            staleness=screened.staleness,
            overdue=screened.overdue,
            alarm=None if report.step is None else self._watch.judge(report.step),
            abstained=tuple(sorted(screened.abstained)),
            examples={update.node_id: update.weight for update in screened.accepted if update.weight},
        )
        self.rolled_back = None
        timing = screened.timing
        if timing is not None:
            seconds = {"replies": timing.read_at - timing.asked_at, "aggregation": time.monotonic() - timing.read_at}
            report = replace(report, seconds=seconds, arrived={node: at - timing.asked_at for node, at in timing.came.items()})
        nodes = sorted({*screened.asked, *report.late, *report.overdue})
        names = {node: self._names[node] for node in nodes if node in self._names}
        partitions = {node: self._partitions[node] for node in nodes if node in self._partitions}
        return replace(report, names=names, partitions=partitions)

    def _count_rejections(self, report: RoundReport, screened: ValidatedReplies) -> None:
        """Enter the round in the ledger. Until a first reply is accepted, also look for a fault that all nodes share."""
        accepted = [update.node_id for update in screened.accepted] + list(screened.abstained)
        self.ledger.enter(report.round_, screened.asked, accepted, screened.rejected)
        if report.rejected:
            LOG.warning("\t> rejected so far: %s", self.ledger.total())
        if accepted:
            self._proven = True
        if self._proven:
            return
        from flwr_robustcomp.strategies.nodes.diagnostics import common_fault  # noqa: PLC0415 - not for a quiet run

        fault = common_fault(report.rejected, screened.asked, self._connected)
        if fault is not None:
            LOG.error("\t> round %d: %s", report.round_, fault)
            if self.policy.patience is not None:  # otherwise a run never gives up
                self._fault = fault

    def _add_findings(self, report: RoundReport, screened: ValidatedReplies) -> RoundReport:
        """Return the report with its findings, warnings and alarm, and begin the next round's evidence."""
        evidence = self.evidence
        evidence.examine(report, screened, uses_root=self._plan.root_sets_weights)
        self.evidence = Evidence(evidence.peak)
        self.changes.update(report.round_, evidence)
        sizes = report.examples.values()
        sizes_differ = max(sizes, default=0) > 1.1 * min(sizes, default=0)
        notable = evidence.symptoms or evidence.collapse or report.alarm or report.trimmed or sizes_differ
        if not notable and not self._has_node_watch:
            return report
        return self.node_watch.judge(
            report,
            self.roster,
            evidence,
            steps=self._watch.norms,
            way_back=self.way_back,
            changes=self.changes,
            own_suspects=self.own_suspects,
            plan=self._plan,
        )

    def log_findings(self) -> None:
        """Log the table of findings, as ``start`` does when it ends. Nothing is logged twice for one round."""
        if self._has_node_watch and self._summarised != len(self.reports):
            self._summarised = len(self.reports)
            for line in self.node_watch.summary(self._known_nodes):
                LOG.info("%s", line)

    def log_deviation(self) -> None:
        """Log how far the defence has moved the steps, as ``start`` does when it ends. No line is logged twice."""
        tally = self.deviation
        if tally.logged == tally.rounds:
            return
        tally.logged = tally.rounds
        has_broken_node = any(finding.level == "broken" for report in self.reports for finding in report.findings)
        LOG.info("%s", tally.line(self.own_suspects, has_broken_node=has_broken_node))

    def conclude(self, result: T) -> T:
        """End a run: log its summaries, and return its result, with the best model if the policy keeps one."""
        if self.savings is not None and len(self.reports) != EARLY:
            self.savings.log(self.reports)
        self.savings = None
        self.log_deviation()
        self.log_findings()
        return self.progress.conclude(result)

    def good_rounds(self, for_findings: int) -> list[int]:
        """Return the rounds that an alarm would name, and then up to ``for_findings`` that findings do."""
        rounds = [change.round_ - 1 for change in self.changes.changes[:1]]
        rounds += [curve.good_round for curve in self.progress.watched_curves]
        if self.reports:
            rounds.append(self.reports[-1].round_ - growing(self._watch.norms))
        if not self._has_node_watch:
            return rounds
        return rounds + self.node_watch.rounds_before_findings()[:for_findings]

    def check_accuracy(self, server_round: int, metrics: Mapping[str, Any]) -> None:
        """Add an alarm to the round's report if the server's main score or loss has collapsed (`Curve`)."""
        self._check(server_round, lambda: self.progress.watch(server_round, metrics))

    def check_evaluations(self, server_round: int, sample: EvaluationSample) -> None:
        """Add an alarm to the round's report if the metrics of most nodes have collapsed (`NodeCurves`)."""
        self._check(server_round, lambda: self.progress.watch_nodes(server_round, sample, self._connected - self._left_out))

    def _check(self, server_round: int, watch: Callable[[], tuple[str, int] | None]) -> None:
        if any(curve.collapsed for curve in self.progress.watched_curves):
            self.node_watch.prolong_collapse(server_round)
        collapse = watch()
        if collapse is None or not self.reports or self.reports[-1].round_ != server_round:
            return
        seen, good_round = collapse
        report = self.reports[-1]
        if not report.alarm:
            incident = Incident.traced(server_round, min(good_round, good_by_steps(report, self._watch.norms)), self.changes)
            alarm = self.node_watch.alarm(seen, incident, self._known_nodes, self.way_back, self.own_suspects)
            self.reports[-1] = replace(report, alarm=alarm)
            LOG.warning("\t> ALARM in round %d: %s", server_round, alarm)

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

    def state(self) -> ConfigRecord:
        """Return the nodes' rejection counts, the findings, and the recent step norms and drops, for a checkpoint.

        The count of consecutive rounds without a quorum is not saved.
        """
        state = self.ledger.state()
        state["steps"] = list(self._watch.norms)
        state["stretch"] = self.stretch
        state["peak"] = self.evidence.peak
        state["changes"] = self.changes.model_dump_json()
        if self._has_node_watch:
            state["held-back"] = self.node_watch.model_dump_json()
        state["judged"] = self._proven or bool(self.reports)
        return state

    def rewind(self, server_round: int) -> None:
        """Forget what `restore` leaves of an earlier start of this object: later reports, and what would end the run."""
        self.reports[:] = [report for report in self.reports if report.round_ <= server_round]
        self._forget_effects()
        self.last_sample = None
        self._summarised = len(self.reports)
        self._without_quorum = 0
        self._fault = None
        self._ended_at = None

    def restore(self, state: object, progress: Progress | None = None) -> None:
        """Restore the result of `state`, and the ``progress``; `ConfigurationError` for any other value, including None."""
        if not isinstance(state, ConfigRecord):
            raise ConfigurationError(f"{LEDGER_RECORD} must be a ConfigRecord, got {type(state).__name__}")
        steps = state.get("steps")
        if not isinstance(steps, list) or not all(isinstance(norm, float) and norm >= 0 for norm in steps):
            raise ConfigurationError(f"{LEDGER_RECORD}.steps must be a list of lengths, got {type(steps).__name__}")
        from flwr_robustcomp.strategies.nodes.diagnostics import NodeWatch  # noqa: PLC0415 - not for a quiet run

        node_watch = NodeWatch.restored(state.get("held-back"))
        changes = ChangeWatch.restored(state.get("changes"))
        peak = _level(state, "peak")
        stretch = _level(state, "stretch")
        self.ledger.restore(state)
        self.node_watch = node_watch
        self.changes = changes
        self._forget_effects()
        self.evidence = Evidence(peak)
        self.progress = progress or Progress(self.policy)
        if "held-back" not in state:
            del self.node_watch
        self._watch = StepWatch(float(str(norm)) for norm in steps)
        self.stretch = stretch
        self._proven = bool(state.get("judged"))  # a run that has had rounds was judged in its first one


def _level(state: ConfigRecord, name: str) -> float:
    value = state.get(name)
    require(isinstance(value, float) and value >= 0, f"{LEDGER_RECORD}.{name}", value, "a number from 0")
    return cast("float", value)
