"""`Patience`, which ends a run whose rounds keep failing."""

from __future__ import annotations

from collections.abc import Sequence

from flwr_robustcomp.errors import ConfigurationError, QuorumError
from flwr_robustcomp.strategies.nodes.directory import NodeDirectory
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.wire.flower import LOG

__all__ = ["Patience"]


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
