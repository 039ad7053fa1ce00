"""An observer that forwards events to several observers."""

from __future__ import annotations

from pathlib import Path

from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.observer import Metrics, Observer, harmless
from flwr_robustcomp.strategies.report import RoundReport, RunId

__all__ = ["Every"]


class Every(Observer):
    """Forward each event to several observers, in order; a failure in one does not affect the others.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import Every, JsonLog, Recorder
    >>> observers = Every(Recorder("records"), JsonLog())
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=observers)
    """

    def __init__(self, *observers: Observer) -> None:
        for observer in observers:
            require(isinstance(observer, Observer), "observers", observer, "observers")
        self.observers = observers

    def __call__(self, report: RoundReport) -> None:
        """Forward a training round's report to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer(report)

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Forward an evaluation to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.evaluated(server_round, metrics, seconds)

    def run_started(self, after_round: int, planned_rounds: int | None, run: RunId | None) -> None:
        """Forward a run's start to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.run_started(after_round, planned_rounds, run)

    def run_ended(self, *, finished: bool) -> None:
        """Forward a run's end to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.run_ended(finished=finished)

    def record_folders(self) -> list[Path]:
        """Return the folders of all observers."""
        return [folder for observer in self.observers for folder in observer.record_folders()]

    def close(self) -> None:
        """Close each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.close()
