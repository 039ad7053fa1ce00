"""`Observer`, the callback interface for round reports and evaluation metrics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.report import RoundReport, RunId
from flwr_robustcomp.wire.flower import LOG

EVENTS_FILE = "events.jsonl"
"""The file in a folder of records that lists its deployments' starts, ends and rollbacks."""

Metrics = Mapping[str, int | float | list[int] | list[float]]
"""The metrics of an evaluation, as Flower takes them."""

Source = Literal["server", "nodes"]
"""Where a model was evaluated."""


class EvaluationMetrics(dict[str, Any]):
    """Evaluation metrics as an `Observer` receives them: a dict whose ``source`` attribute is "server" or "nodes"."""

    alarm: str | None = None
    """The round's alarm. A metric's fall raises one only now, after the observer got the round's report."""

    best: Mapping[str, Any] | None = None
    """The ``metric`` of ``policy.keep_best`` and its ``value``, if the round's model is the best so far."""

    run: RunId | None = None
    """The run's identity, as in its reports."""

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
        """Return the metrics, prefixing a name with ``source`` ("server" or "nodes") if the other one used it first."""
        labelled = {
            name if self._owners.setdefault(name, source) == source else f"{source}/{name}": value
            for name, value in metrics.items()
        }
        return EvaluationMetrics(labelled, source)


class Observer:
    """Base class for ``on_round`` callbacks that also receive evaluation metrics.

    The observer is called with the `RoundReport` of each training round, and `evaluated` is called after each evaluation. An
    exception in an observer is logged, and the run continues.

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
        """Receive the report of a training round."""

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Receive the evaluation metrics of the model after a round; round 0 is the initial model.

        ``metrics.source`` is ``"server"``, or ``"nodes"`` for the nodes' aggregated metrics. A round can have one call for
        each. If both use a metric name, the later source gets a prefix, as in ``nodes/accuracy``. ``seconds`` is the time since
        the round's aggregation or the previous evaluation ended; None for the initial model.
        """

    def run_started(self, after_round: int, planned_rounds: int | None, run: RunId | None) -> None:
        """Learn that ``start`` goes on after a round, 0 in a new run, and in which round it will end, if that is known.

        This and `run_ended` are not called under the old API, or if a wrapper or your own code runs the rounds. An overridden
        ``start`` that calls its parent's causes a pair of calls for each.
        """

    def run_ended(self, *, finished: bool) -> None:
        """Learn that ``start`` returns (``finished``) or raises."""

    def record_folders(self) -> list[Path]:
        """Return the folders of this observer's `Recorder`, in which `roll_back` notes the rounds that it abandons."""
        return []

    def close(self) -> None:
        """Release files and ports. Call this if the process continues after the run."""


@contextmanager
def harmless(observer: Observer) -> Iterator[None]:
    """Log and suppress an observer's exceptions, so that a failure such as a full disk does not end the run."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 (a failing observer must affect nothing else)
        LOG.warning("%s failed, and the run goes on: %s", type(observer).__name__, printable(repr(error)))
