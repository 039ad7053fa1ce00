"""The private parts of Flower's strategies: FedAvg's check and mean, the old API's classes, and the log of a round."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

from flwr.app import ArrayRecord, MetricRecord, RecordDict
from flwr.server import strategy as _strategies
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg, Result

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.wire.flower import LOG, warn_once
from flwr_robustcomp.wire.flower.callers import local_of_start

__all__ = ["CHECK", "OLD_PRIVATE", "OldFedAvg", "has_check", "only_apps_metrics", "shortcut"]

CHECK = "_check_and_log_replies"
"""The name of the method by which Flower's strategies split and validate their replies."""

Shortcut = Callable[[Sequence[RecordDict], str], ArrayRecord | None]
"""Gets the replies' contents and the name of their weight. Returns their mean, or None to let Flower compute it."""

_MEAN = "aggregate_arrayrecords"

_SHORTCUT: ContextVar[Shortcut | None] = ContextVar("shortcut", default=None)


def has_check() -> bool:
    """Whether this Flower has the private method `CHECK` in the form that the server hooks; warns once if not."""
    method = getattr(FedAvg, CHECK, None)
    if callable(method) and list(signature_of(method).parameters) == ["self", "replies", "is_train", "validate"]:
        return True
    warn_once(f"FedAvg.{CHECK}", "replies whose records differ from the others' may be rejected, or cost a round")
    return False


@dataclass(frozen=True)
class _Mean:
    """Stands for Flower's function, and differs from it only within `shortcut`."""

    flowers: Callable[..., ArrayRecord]

    def __call__(self, *args: Any, **options: Any) -> ArrayRecord:
        function = _SHORTCUT.get()
        mean = None
        if function is not None and len(args) == 2 and not options:  # a further argument could change the mean
            mean = function(*args)
        return self.flowers(*args, **options) if mean is None else mean


@contextlib.contextmanager
def shortcut(function: Shortcut) -> Iterator[None]:
    """Return a context in which FedAvg asks ``function`` first for the mean of its replies, in this thread only.

    FedAvg has no method for that mean, so the name in its module is rebound. That is never undone, because another thread may
    be in such a context.
    """
    module = sys.modules[FedAvg.__module__]
    mean = getattr(module, _MEAN, None)
    if mean is None:
        warn_once(_MEAN, "an override of aggregate_train is slower, because each reply is decoded")
    elif not isinstance(mean, _Mean):
        setattr(module, _MEAN, _Mean(mean))
    token = _SHORTCUT.set(function)
    try:
        yield
    finally:
        _SHORTCUT.reset(token)


OLD_PRIVATE: tuple[type, ...] = tuple(
    value for name, value in vars(_strategies).items() if name.startswith(("DifferentialPrivacy", "DPFedAvg"))
)
"""The old API's strategy wrappers for differential privacy."""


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
