"""An observer that serves round metrics for Prometheus to scrape at ``/metrics``."""

from __future__ import annotations

from typing import Any

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.instruments import Instrument, Meters

__all__ = ["Prometheus", "family"]


def family(instrument: Instrument) -> str:
    """Return the name of a metric by Prometheus' conventions, without the ``_total`` that its client adds to counters.

    Examples
    --------
    >>> from flwr_robustcomp.observers.instruments import ROUND_DURATION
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
