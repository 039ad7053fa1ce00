"""The base class of observers that log named scalars to experiment trackers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from functools import cached_property

from flwr_robustcomp.observers.records.round_record import deployed_record
from flwr_robustcomp.observers.records.tensorboard import scalars
from flwr_robustcomp.strategies.observer import MetricNames, Metrics, Observer
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["Board"]


class Board(Observer):
    """Base class for observers that log each round as named scalars; a subclass only needs to implement `write`.

    Examples
    --------
    >>> from flwr_robustcomp import RoundReport
    >>> from flwr_robustcomp.observers import Board
    >>> class Printer(Board):
    ...     def write(self, server_round, numbers):
    ...         print(server_round, {name: numbers[name] for name in ("trimmed", "bytes")})
    >>> Printer()(RoundReport(4, kept=(7, 8), trimmed={9: 12.5}, bytes_received=4820))
    4 {'trimmed': 1, 'bytes': 4820}
    """

    @abstractmethod
    def write(self, server_round: int, numbers: Mapping[str, float]) -> None:
        """Log named scalars for a round; round 0 is the initial model.

        Called first with the training round's numbers, and then once for each evaluation.
        """

    def __call__(self, report: RoundReport) -> None:
        """Log a training round's statistics as named scalars."""
        self.write(report.round_, dict(scalars(deployed_record(report))))

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Log an evaluation's numeric metrics, and its duration if known."""
        numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
        if seconds is not None:
            numbers |= self._duration_names.label({"seconds/evaluation": seconds}, getattr(metrics, "source", "server"))
        self.write(server_round, numbers)

    @cached_property
    def _duration_names(self) -> MetricNames:
        return MetricNames()
