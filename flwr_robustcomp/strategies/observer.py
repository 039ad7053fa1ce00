"""`Observer`: the events from which records, metrics and logs are made."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal

from flwr_robustcomp.errors import printable
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["EvaluationMetrics", "MetricNames", "Metrics", "Observer", "Source", "harmless"]

Metrics = Mapping[str, int | float | list[int] | list[float]]
"""The metrics of an evaluation, as Flower takes them."""

Source = Literal["server", "nodes"]
"""Where a model was evaluated."""


class EvaluationMetrics(dict[str, Any]):
    """The metrics that an `Observer` receives, with their ``source``."""

    def __init__(self, metrics: Metrics, source: Source) -> None:
        super().__init__(metrics)
        self.source = source


class MetricNames:
    """Keeps the server's and the nodes' metrics in separate series.

    A name belongs to the source that reports it first, usually the server in round 0. The other source's gets a prefix.

    Examples
    --------
    >>> names = MetricNames()
    >>> names.label({"accuracy": 0.9}, "server"), names.label({"accuracy": 0.2, "loss": 1.5}, "nodes")
    ({'accuracy': 0.9}, {'nodes/accuracy': 0.2, 'loss': 1.5})
    """

    def __init__(self) -> None:
        self._owners: dict[str, Source] = {}

    def label(self, metrics: Metrics, source: Source) -> EvaluationMetrics:
        """Return the metrics under names that the other source does not use."""
        labelled = {
            name if self._owners.setdefault(name, source) == source else f"{source}/{name}": value
            for name, value in metrics.items()
        }
        return EvaluationMetrics(labelled, source)


class Observer:
    """Base of what can be given to a strategy as ``on_round`` and wants to hear of evaluations, too.

    A training round is one call with its `RoundReport`. Each evaluation of the model is one call of `evaluated`. An observer
    that raises costs the run nothing: the error is logged, and the round goes on.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import Observer
    >>> class Printer(Observer):
    ...     def evaluated(self, server_round, metrics, seconds):
    ...         print(server_round, dict(metrics))
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=Printer())
    >>> strategy.history.evaluated(3, {"accuracy": 0.5})
    3 {'accuracy': 0.5}
    """

    def __call__(self, report: RoundReport) -> None:
        """Take the account of a training round."""

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Take the metrics of the model after a round.

        Parameters
        ----------
        server_round : int
            The round; 0 for the initial model.
        metrics : mapping of str to number or list of numbers
            From the evaluation at the server or from the sum of the nodes' evaluations. A round can have both, one call each.
            ``metrics.source`` is ``"server"`` or ``"nodes"``. If both report a name, the one that began later has a prefix, as
            in ``nodes/accuracy``.
        seconds : float or None
            Since the aggregation of the round ended, or the evaluation before this one; None for the initial model.
        """

    def close(self) -> None:
        """Let go of files and ports, where the process goes on after the run."""


@contextmanager
def harmless(observer: Observer) -> Iterator[None]:
    """Log what an observer raises instead of passing it on: a full disk of metrics must not end a run."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 (whatever a sink does, it costs that sink only)
        LOG.warning("%s failed, and the run goes on: %s", type(observer).__name__, printable(repr(error)))
