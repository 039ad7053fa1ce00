"""The observers that export round metrics to Prometheus or OpenTelemetry."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.observer import Metrics, Observer
from flwr_robustcomp.strategies.report import RoundReport

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider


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


def family(instrument: Instrument) -> str:
    """Return the name of a metric by Prometheus' conventions, without the ``_total`` that its client adds to counters.

    Examples
    --------
    >>> from flwr_robustcomp.observers.exporters import ROUND_DURATION
    >>> family(ROUND_DURATION)
    'robustcomp_round_duration_seconds'
    """
    return "_".join(filter(None, ("robustcomp", *instrument.name.split("."), instrument.unit)))


class Prometheus(Meters):
    """Collect a run's metrics and serve them for Prometheus to scrape.

    Parameters
    ----------
    port : int or None
        The port for ``/metrics``; 0 picks a free one. With None no server starts, and your app can expose ``registry``.
    host : str
        The address to listen on. By default only this machine reaches it.
    by_node : bool
        Whether to export per-node counts of dropped updates.

    Attributes
    ----------
    port : int or None
        The port in use.
    registry : prometheus_client.CollectorRegistry
        The registry of all metrics.

    Raises
    ------
    ConfigurationError
        If prometheus-client is not installed, or the port is unavailable.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import Prometheus
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=Prometheus(port=None))
    """

    def __init__(self, port: int | None = 9464, *, host: str = "127.0.0.1", by_node: bool = True) -> None:
        super().__init__(by_node=by_node)
        require(port is None or 0 <= port < 2**16, "port", port, "a port from 0 to 65535, or None")
        try:
            import prometheus_client  # noqa: PLC0415 (an extra)
        except ImportError as error:
            raise ConfigurationError("prometheus-client is not installed: add the extra 'prometheus'") from error
        self.registry = prometheus_client.CollectorRegistry()
        kinds = {"counter": prometheus_client.Counter, "gauge": prometheus_client.Gauge}
        self._families: dict[Instrument, Any] = {}
        for instrument in self.instruments:
            described = (family(instrument), instrument.help, instrument.labels)
            if instrument.kind == "histogram":
                self._families[instrument] = prometheus_client.Histogram(
                    *described, buckets=instrument.buckets, registry=self.registry
                )
            else:
                self._families[instrument] = kinds[instrument.kind](*described, registry=self.registry)
        self.port, self._server = port, None
        if port is not None:
            try:
                self._server, _ = prometheus_client.start_http_server(port, host, self.registry)
            except OSError as error:
                raise ConfigurationError(f"port must be free on {host}, got {port}: {error.strerror}") from error
            self.port = self._server.server_port

    def record(self, instrument: Instrument, labels: tuple[str, ...], value: float) -> None:
        """Add the value to a counter, set a gauge to it, or enter it into a histogram, by the instrument's kind."""
        metric = self._families[instrument]
        if labels:
            metric = metric.labels(*labels)
        match instrument.kind:
            case "counter":
                metric.inc(value)
            case "gauge":
                metric.set(value)
            case "histogram":
                metric.observe(value)

    def close(self) -> None:
        """Stop serving."""
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None


_UNITS = {"": "", "bytes": "By", "seconds": "s"}
"""Each metric unit's code in UCUM. The code "1" would mean a fraction, and a collector would add ``_ratio`` to the name."""


class OpenTelemetry(Meters):
    """Export a run's metrics to OpenTelemetry.

    Parameters
    ----------
    provider : opentelemetry.metrics.MeterProvider, optional
        By default the global one, which ``opentelemetry.metrics.set_meter_provider`` or ``opentelemetry-instrument`` sets.
    by_node : bool
        Whether to export per-node counts of dropped updates.

    Raises
    ------
    ConfigurationError
        If the API of OpenTelemetry is not installed.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import OpenTelemetry
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=OpenTelemetry())
    """

    def __init__(self, provider: MeterProvider | None = None, *, by_node: bool = True) -> None:
        super().__init__(by_node=by_node)
        try:
            from opentelemetry import metrics  # noqa: PLC0415 (an extra)
        except ImportError as error:
            raise ConfigurationError("opentelemetry-sdk is not installed: add the extra 'opentelemetry'") from error
        meter = metrics.get_meter("flwr_robustcomp", meter_provider=provider)
        self._record: dict[Instrument, Any] = {}
        for instrument in self.instruments:
            described = f"robustcomp.{instrument.name}", _UNITS[instrument.unit], instrument.help
            match instrument.kind:
                case "counter":
                    self._record[instrument] = meter.create_counter(*described).add
                case "gauge":
                    self._record[instrument] = meter.create_gauge(*described).set
                case "histogram":
                    histogram = meter.create_histogram(*described, explicit_bucket_boundaries_advisory=instrument.buckets)
                    self._record[instrument] = histogram.record

    def record(self, instrument: Instrument, labels: tuple[str, ...], value: float) -> None:
        """Add the value to a counter, set a gauge to it, or enter it into a histogram, by the instrument's kind."""
        self._record[instrument](value, dict(zip(instrument.labels, labels, strict=True)))
