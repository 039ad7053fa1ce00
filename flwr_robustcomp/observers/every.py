"""An observer that forwards events to several observers."""

from __future__ import annotations

from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.observer import Metrics, Observer, harmless
from flwr_robustcomp.strategies.report import RoundReport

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

    def close(self) -> None:
        """Close each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.close()
