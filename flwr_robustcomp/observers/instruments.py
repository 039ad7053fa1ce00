"""Metric definitions and the base class shared by the Prometheus and OpenTelemetry exporters."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.strategies.observer import Metrics, Observer
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["INSTRUMENTS", "MODEL_METRIC", "ROUND_DURATION", "Instrument", "Meters", "Sample"]

Sample = tuple[tuple[str, ...], float]
"""One measurement of an exported metric: (label values, value)."""

_SECONDS = (0.01, 0.1, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1800, 3600)
_RATIOS = (0.5, 1, 1.05, 1.1, 1.25, 1.5, 2, 3, 5, 10, 20, 100)


@dataclass(frozen=True)
class Instrument:
    """The definition of one exported metric.

    Attributes
    ----------
    name, help : str
        The dotted name, without a unit, and a one-line description.
    kind : {"counter", "gauge", "histogram"}
        The metric type.
    samples : callable
        Yields a round's measurements from its `RoundReport`.
    labels : tuple of str
        The label names.
    unit : {"", "bytes", "seconds"}
        The unit of the values.
    buckets : tuple of float
        The upper bounds of a histogram's buckets.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    samples: Callable[[RoundReport], Iterator[Sample]]
    labels: tuple[str, ...] = ()
    unit: Literal["", "bytes", "seconds"] = ""
    buckets: tuple[float, ...] = ()


def _rounds(report: RoundReport) -> Iterator[Sample]:
    # Emit zeros too: if a series only appears with its first count, queries for its increase miss that count.
    yield ("moved",), int(report.skipped is None)
    yield ("skipped",), int(report.skipped is not None)


def _updates(report: RoundReport) -> Iterator[Sample]:
    fates = {"kept": report.kept, "trimmed": report.trimmed, "rejected": report.rejected, "late": report.missed}
    yield from (((fate,), len(nodes)) for fate, nodes in fates.items())


def _drops(report: RoundReport) -> Iterator[Sample]:
    yield from (((str(node), "trimmed"), 1) for node in report.trimmed)
    yield from (((str(node), "rejected"), 1) for node in {rejection.node_id for rejection in report.rejected})
    yield from (((str(node), "late"), 1) for node in report.missed)


def _rejections(report: RoundReport) -> Iterator[Sample]:
    counts = Counter(rejection.reason for rejection in report.rejected)
    yield from (((str(reason),), counts[reason]) for reason in Reason)


def _traffic(report: RoundReport) -> Iterator[Sample]:
    yield ("up",), report.bytes_received
    yield ("down",), report.bytes_sent + report.bytes_sent_ahead


def _dense_traffic(report: RoundReport) -> Iterator[Sample]:
    yield (), 2 * report.bytes_dense + report.bytes_dense_ahead


def _durations(report: RoundReport) -> Iterator[Sample]:
    yield from (((station,), seconds) for station, seconds in report.seconds.items())


def _excess(report: RoundReport) -> Iterator[Sample]:
    if report.threshold:
        yield from (((), norm / report.threshold) for norm in report.trimmed.values())


def _warnings(report: RoundReport) -> Iterator[Sample]:
    warnings = {"step": report.alarm, "honest-trimmed": report.minority_warning, "too-few-replies": report.weakened}
    yield from (((kind,), int(text is not None)) for kind, text in warnings.items())


def _round(report: RoundReport) -> Iterator[Sample]:
    yield (), report.round_


def _threshold(report: RoundReport) -> Iterator[Sample]:
    if report.threshold is not None:
        yield (), report.threshold


def _step(report: RoundReport) -> Iterator[Sample]:
    if report.step is not None:
        yield (), report.step


def _by_evaluation(report: RoundReport) -> Iterator[Sample]:
    yield from ()


ROUND_DURATION = Instrument(
    "round.duration", "histogram", "How long each station of a round took.", _durations, ("station",), "seconds", _SECONDS
)
"""Histogram of the duration of a round's phases: the keys of `RoundReport.seconds`, and ``evaluation``."""

MODEL_METRIC = Instrument("model.metric", "gauge", "Metrics of the last evaluation.", _by_evaluation, ("metric",))
"""Gauge of the latest evaluation metrics, labelled by metric name; training rounds do not set it."""

INSTRUMENTS = (
    Instrument("round", "gauge", "The last training round.", _round),
    Instrument("rounds", "counter", "Training rounds, by whether they moved the model.", _rounds, ("result",)),
    Instrument("updates", "counter", "Updates by what became of them.", _updates, ("fate",)),
    Instrument("node.drops", "counter", "Rounds in which a node's update did not count.", _drops, ("node", "fate")),
    Instrument("rejections", "counter", "Replies that failed screening, by the test.", _rejections, ("reason",)),
    Instrument("traffic", "counter", "Array data of training rounds.", _traffic, ("direction",), "bytes"),
    Instrument("dense.traffic", "counter", "What the dense model would take both ways.", _dense_traffic, (), "bytes"),
    Instrument("warnings", "counter", "Rounds with an alarm or a warning.", _warnings, ("kind",)),
    Instrument("norm.threshold", "gauge", "The largest norm that was kept.", _threshold),
    Instrument("step.norm", "gauge", "How far the last round moved the model.", _step),
    Instrument("trimmed.norm.ratio", "histogram", "Norms of trimmed updates over the threshold.", _excess, buckets=_RATIOS),
    ROUND_DURATION,
    MODEL_METRIC,
)
"""All metrics that the monitoring exporters publish."""


class Meters(Observer):
    """Base class of the observers that export round metrics to monitoring systems (Prometheus, OpenTelemetry).

    Parameters
    ----------
    by_node : bool
        Whether to export per-node counts of dropped updates. With thousands of nodes, disable it to limit the time series.
    """

    def __init__(self, *, by_node: bool = True) -> None:
        self.instruments = [instrument for instrument in INSTRUMENTS if by_node or "node" not in instrument.labels]

    @abstractmethod
    def record(self, instrument: Instrument, labels: tuple[str, ...], value: float) -> None:
        """Add to a counter, set a gauge, or enter a value into a histogram."""

    def __call__(self, report: RoundReport) -> None:
        """Update the exported metrics from a training round's report."""
        for instrument in self.instruments:
            for labels, value in instrument.samples(report):
                self.record(instrument, labels, value)

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Export an evaluation's numeric metrics, and its duration if known."""
        for name, value in metrics.items():
            if isinstance(value, int | float):
                self.record(MODEL_METRIC, (name,), float(value))
        if seconds is not None:
            self.record(ROUND_DURATION, ("evaluation",), seconds)
