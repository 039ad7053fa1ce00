"""Observers that record a deployed run or export its metrics to monitoring systems.

Pass one to a strategy as ``on_round``, or combine several with `Every`. `Recorder` writes the files for `robustcomp watch` and
`robustcomp report`. Custom observers derive from `Board` or `Observer`. Optional dependencies are imported on construction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.observers.exporters import OpenTelemetry, Prometheus
    from flwr_robustcomp.observers.json_log import JsonLog
    from flwr_robustcomp.observers.recorder import Every, Recorder
    from flwr_robustcomp.observers.trackers import Board, MLflow, TensorBoard, WandB
    from flwr_robustcomp.strategies.observer import Observer
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "Board",
    "Every",
    "JsonLog",
    "MLflow",
    "Observer",
    "OpenTelemetry",
    "Prometheus",
    "Recorder",
    "TensorBoard",
    "WandB",
]
