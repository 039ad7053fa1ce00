"""An observer that exports round metrics through the process's OpenTelemetry set-up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.instruments import Instrument, Meters

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider

__all__ = ["OpenTelemetry"]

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
