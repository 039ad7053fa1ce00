"""Base class of the metric exporters."""

from __future__ import annotations

from abc import abstractmethod

from flwr_robustcomp.observers.instruments import INSTRUMENTS, MODEL_METRIC, ROUND_DURATION, Instrument
from flwr_robustcomp.strategies.observer import Metrics, Observer
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["Meters"]


class Meters(Observer):
    """Base of the exporters for monitoring systems.

    Parameters
    ----------
    by_node : bool
        Whether to export, node by node, how often its updates did not count. A system that keeps a series for each node can
        want to do without that where there are many thousands.
    """

    def __init__(self, *, by_node: bool = True) -> None:
        self.instruments = [one for one in INSTRUMENTS if by_node or "node" not in one.labels]

    @abstractmethod
    def record(self, instrument: Instrument, labels: tuple[str, ...], value: float) -> None:
        """Add to a counter, set a gauge, or enter a value into a histogram."""

    def __call__(self, report: RoundReport) -> None:
        """Record a training round."""
        for instrument in self.instruments:
            for labels, value in instrument.samples(report):
                self.record(instrument, labels, value)

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Record an evaluation."""
        for name, value in metrics.items():
            if isinstance(value, int | float):
                self.record(MODEL_METRIC, (name,), float(value))
        if seconds is not None:
            self.record(ROUND_DURATION, ("evaluation",), seconds)
