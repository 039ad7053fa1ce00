"""Observers of a deployed run: its record, and exporters for monitoring systems.

Each is given to a strategy as ``on_round``, several of them as `Every`. `Recorder` writes what `robustcomp watch` shows and
`robustcomp report` reads. A sink of one's own derives from `Board` or `Observer`. Builds on `records` and
`strategies`; a package that a sink needs is imported when the sink is made.
"""

from __future__ import annotations

from flwr_robustcomp.observers.board import Board
from flwr_robustcomp.observers.every import Every
from flwr_robustcomp.observers.json_log import JsonLog
from flwr_robustcomp.observers.mlflow import MLflow
from flwr_robustcomp.observers.opentelemetry import OpenTelemetry
from flwr_robustcomp.observers.prometheus import Prometheus
from flwr_robustcomp.observers.recorder import Recorder
from flwr_robustcomp.observers.tensorboard import TensorBoard
from flwr_robustcomp.observers.wandb import WandB
from flwr_robustcomp.strategies.observer import Observer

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
