"""Keeps this package's metrics out of Flower's log, where they would bury the app's own. The run's `Result` still has them."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from flwr.app import MetricRecord
from flwr.serverapp.strategy import Result

from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.callers import local_of_start

__all__ = ["only_apps_metrics"]

_OURS = "robustcomp."
_BEFORE_RESULT = "Final results:"
_LINE_OF_RESULT = "\t%s"


@contextmanager
def only_apps_metrics() -> Iterator[None]:
    """Return a context in which Flower's ``start`` logs the metrics of each round, and its result, without ours.

    A log at the level DEBUG keeps them.
    """
    hiding = _Hiding()
    if os.environ.get("FLWR_LOG_LEVEL", "").upper() != "DEBUG":
        LOG.addFilter(hiding)
    try:
        yield
    finally:
        LOG.removeFilter(hiding)


class _Hiding(logging.Filter):
    _result_lines: Iterator[str] | None = None  # they replace Flower's, which are more

    def filter(self, record: logging.LogRecord) -> bool:
        if record.msg == _BEFORE_RESULT:
            result = local_of_start(Result)
            self._result_lines = None if result is None else iter(str(_apps_result(result)).splitlines())
        elif record.msg == _LINE_OF_RESULT and self._result_lines is not None:
            line = next(self._result_lines, None)
            record.args = (line,)
            return line is not None
        elif isinstance(record.args, MetricRecord) and any(name.startswith(_OURS) for name in record.args):
            metrics = _apps(record.args)  # logging keeps a lone mapping in the place of the tuple
            record.args = (metrics,)
            return bool(metrics)
        return True


def _apps(metrics: MetricRecord) -> MetricRecord:
    return MetricRecord({name: value for name, value in metrics.items() if not name.startswith(_OURS)})


def _apps_result(result: Result) -> Result:
    def by_round(history: Mapping[int, MetricRecord]) -> dict[int, MetricRecord]:
        return {round_: apps for round_, metrics in history.items() if (apps := _apps(metrics))}

    return replace(
        result,
        train_metrics_clientapp=by_round(result.train_metrics_clientapp),
        evaluate_metrics_clientapp=by_round(result.evaluate_metrics_clientapp),
    )
