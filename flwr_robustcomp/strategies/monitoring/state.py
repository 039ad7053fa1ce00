"""`HistoryState`, the part of a checkpoint that holds what a `RunHistory` has followed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Self

from pydantic import NonNegativeFloat

from flwr_robustcomp.strategies.monitoring.changes import ChangeWatch, StepWatch
from flwr_robustcomp.strategies.monitoring.diagnostics import NodeWatch
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.monitoring.symptoms import Evidence
from flwr_robustcomp.strategies.nodes.ledger import LEDGER_RECORD, Count, Standing
from flwr_robustcomp.strategies.progress.tracker import ProgressState
from flwr_robustcomp.strategies.state import Entry, Json


@dataclass(frozen=True)
class MonitorState:
    """The recent steps and changes, and the findings unless the run is quiet."""

    step_norms: Annotated[list[NonNegativeFloat], Entry(LEDGER_RECORD, "steps")]
    step_gain: Annotated[NonNegativeFloat, Entry(LEDGER_RECORD, "stretch")]
    peak: Annotated[NonNegativeFloat, Entry(LEDGER_RECORD, "peak")]
    changes: Annotated[ChangeWatch, Json(LEDGER_RECORD, "changes")]
    node_watch: Annotated[NodeWatch | None, Json(LEDGER_RECORD, "held-back")] = None

    @classmethod
    def of(cls, monitor: Monitor) -> Self:
        """Return a monitor's state."""
        node_watch = None if monitor.is_quiet else monitor.node_watch
        return cls(list(monitor.steps.norms), monitor.steps.gain, monitor.evidence.peak, monitor.changes, node_watch)

    def apply_to(self, monitor: Monitor) -> None:
        """Let a blank monitor go on from this state."""
        monitor.steps = StepWatch(self.step_norms, self.step_gain)
        monitor.evidence = Evidence(self.peak)
        monitor.changes = self.changes
        if self.node_watch is not None:
            monitor.node_watch = self.node_watch


@dataclass(frozen=True)
class HistoryState:
    """The nodes' rejections, the monitor and the progress. The count of failed rounds begins anew after a resume."""

    standings: Annotated[dict[Count, Standing], Json(LEDGER_RECORD, "standings")]
    had_rounds: Annotated[bool, Entry(LEDGER_RECORD, "judged")]
    monitor: MonitorState
    progress: ProgressState

    @classmethod
    def of(cls, history: RunHistory) -> Self:
        """Return a history's state."""
        return cls(history.ledger.standings, not history.is_new, MonitorState.of(history.monitor), history.progress.state)

    def apply_to(self, history: RunHistory) -> None:
        """Let a history go on from this state."""
        history.monitor = history.monitor.blank()
        self.monitor.apply_to(history.monitor)
        history.progress.resume(self.progress)
        history.ledger.standings = self.standings
        history.patience.proven = self.had_rounds  # a run that has had rounds was judged in its first one
