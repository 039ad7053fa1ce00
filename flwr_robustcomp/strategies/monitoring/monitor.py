"""`Monitor`, which turns what the rounds show into findings and alarms. It changes no weight."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp.defence.measurements import Measurements
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.monitoring.changes import ChangeWatch, Incident, StepWatch, good_by_steps, growing
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence, measure_moves
from flwr_robustcomp.strategies.nodes.directory import NodeDirectory
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport, busiest_stage
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.wire.flower import LOG

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.monitoring.diagnostics import NodeWatch, WayBack


_CLOSING_LINE = "In rounds %d to %d, the defence took the most weight by %s (docs/reference/findings.md#the-closing-line)"


class Monitor:
    """Follows the nodes and the model's steps over a run.

    Attributes
    ----------
    evidence : Evidence
        What the current round has shown so far.
    steps : StepWatch
        The norms of the model's last steps.
    changes : ChangeWatch
        The recent changes in the nodes' updates.
    way_back : callable or None
        Returns the command that goes back to a good round. `Checkpointed` sets it for the time of a run.
    """

    way_back: WayBack | None = None

    def __init__(self, nodes: NodeDirectory) -> None:
        self._nodes = nodes
        self._plan = RoundPlan()  # of the round whose report comes next
        self.evidence = Evidence()
        self.steps = StepWatch()
        self.changes = ChangeWatch()

    def __getstate__(self) -> dict[str, object]:
        """Return the state for pickling, without what is tied to the run's Grid."""
        return {name: value for name, value in vars(self).items() if name != "way_back"}

    @functools.cached_property
    def node_watch(self) -> NodeWatch:
        """The findings and warnings so far. It is made when a round first gives it something to follow."""
        from flwr_robustcomp.strategies.monitoring.diagnostics import NodeWatch  # noqa: PLC0415 - not for a quiet run

        return NodeWatch()

    @property
    def is_quiet(self) -> bool:
        """Whether no round has given the `node_watch` anything to follow."""
        return "node_watch" not in vars(self)

    def enter_round(self, plan: RoundPlan) -> None:
        """Note the settings on which the advice in the round's report depends."""
        self._plan = plan

    def hear(self, measurements: Measurements) -> None:
        """Take the defence's measurements of the current round."""
        self.evidence.defence = measurements

    def note_moves(self, round_: Round, norms: Mapping[int, float], weights: Sequence[float]) -> None:
        """Measure how far each of a round's updates pulls the step, in which they have these ``weights``."""
        self.evidence.moves = measure_moves(round_, norms, weights, followed=self.changes.directions)

    def note_gain(self, step_norm: float, aggregate_norm: float | None) -> None:
        """Keep how far an optimiser has lengthened the aggregate, whose norm is None if none has acted on it."""
        self.steps.note_gain(step_norm, aggregate_norm)

    def compare_variances(self, updates: Sequence[Update], model: Mapping[str, Tensor], new: ArrayRecord | None) -> None:
        """Compare the nodes' running variances with each other, and with those of the last and the ``new`` model."""
        self.evidence.compare_variances(updates, model, new)

    def judge(self, report: RoundReport, validated: ValidatedReplies) -> RoundReport:
        """Return the report with its findings, warnings and alarm, and begin the next round's evidence."""
        if report.step is not None:
            report = replace(report, alarm=self.steps.judge(report.step))
        evidence = self.evidence
        evidence.examine(report, validated, uses_root=self._plan.root_sets_weights)
        self.evidence = Evidence(evidence.peak)
        self.changes.update(report.round_, evidence)
        sizes = report.examples.values()
        sizes_differ = max(sizes, default=0) > 1.1 * min(sizes, default=0)
        notable = evidence.symptoms or evidence.collapse or report.alarm or report.trimmed or sizes_differ
        if not notable and self.is_quiet:
            return report
        return self.node_watch.judge(
            report,
            self._nodes.roster,
            evidence,
            steps=self.steps.norms,
            way_back=self.way_back,
            changes=self.changes,
            plan=self._plan,
        )

    def with_alarm(self, report: RoundReport, seen: str, good_round: int) -> RoundReport:
        """Trace a collapse of the evaluation to the nodes that changed first; log the alarm, and add it to the report."""
        incident = Incident.traced(report.round_, min(good_round, good_by_steps(report, self.steps.norms)), self.changes)
        alarm = self.node_watch.alarm(seen, incident, self._nodes.known, self.way_back)
        LOG.warning("\t> ALARM in round %d: %s", report.round_, alarm)
        return replace(report, alarm=alarm)

    def good_rounds(self, by_curves: Sequence[int], last_round: int | None, for_findings: int) -> list[int]:
        """Return the rounds that an alarm would name, and then up to ``for_findings`` that findings do."""
        rounds = [change.round_ - 1 for change in self.changes.changes[:1]]
        rounds += by_curves
        if last_round is not None:
            rounds.append(last_round - growing(self.steps.norms))
        if self.is_quiet:
            return rounds
        return rounds + self.node_watch.rounds_before_findings()[:for_findings]

    def log_findings(self, reports: Sequence[RoundReport]) -> None:
        """Log which stage has taken the most weight in the rounds of these ``reports``, and the table of findings."""
        stage = busiest_stage(reports)
        if stage is not None:
            LOG.info(_CLOSING_LINE, reports[0].round_, reports[-1].round_, printable(stage, 64))
        if not self.is_quiet:
            for line in self.node_watch.summary(self._nodes.known):
                LOG.info("%s", line)

    def blank(self) -> Monitor:
        """Return a monitor for the same run that has seen no round."""
        other = Monitor(self._nodes)
        other.way_back = self.way_back
        return other
