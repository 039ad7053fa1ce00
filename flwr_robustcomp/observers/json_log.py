"""Structured JSON output of Flower's log, with each round's numbers as fields, for log collectors."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Any

from flwr_robustcomp.observers.records.round_record import deployed_record
from flwr_robustcomp.strategies.observer import Metrics, Observer
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.wire.flower import LOG

_FIELDS = "robustcomp"
"""The attribute of a `logging.LogRecord` under which extra fields are passed to the JSON formatter."""


class _Lines(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        entry: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "message": record.getMessage().strip(),
            **getattr(record, _FIELDS, {}),
        }
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return json.dumps(entry, default=str)


class JsonLog(Observer):
    r"""Switch Flower's whole log to JSON, one object per line, from construction until `close`.

    Each line has ``time``, ``level`` and ``message``. The messages ``round`` and ``evaluation`` add the round's record or the
    metrics as further fields.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import JsonLog
    >>> log = JsonLog()
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=log)
    >>> log.close()
    """

    def __init__(self) -> None:
        self._before = list(LOG.handlers)
        for handler in self._before:
            if isinstance(handler, logging.StreamHandler):
                LOG.removeHandler(handler)
                LOG.addHandler(_like(handler))

    def __call__(self, report: RoundReport) -> None:
        """Log a training round's statistics as one JSON line."""
        self._write("round", {"round": report.round_, **deployed_record(report)})

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Log an evaluation's metrics."""
        source = getattr(metrics, "source", "server")
        self._write("evaluation", {"round": server_round, "source": source, "metrics": dict(metrics), "seconds": seconds})

    def _write(self, message: str, fields: dict[str, Any]) -> None:
        LOG.info(message, extra={_FIELDS: fields})

    def close(self) -> None:
        """Restore Flower's original log handlers."""
        LOG.handlers = list(self._before)


def _like(handler: logging.StreamHandler[Any]) -> logging.Handler:
    """Return a JSON handler with the same stream and level as ``handler``."""
    json_handler = logging.StreamHandler(handler.stream)
    json_handler.setLevel(handler.level)
    json_handler.setFormatter(_Lines())
    return json_handler
