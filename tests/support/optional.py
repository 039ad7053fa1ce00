"""What is not installed everywhere."""

from __future__ import annotations

import importlib.util

import pytest

HAS_BYZFL = importlib.util.find_spec("byzfl") is not None

needs_byzfl = pytest.mark.skipif(not HAS_BYZFL, reason="ByzFL is not installed")

PACKAGE_OF = {
    "ByzFL": "byzfl",
    "MLflow": "mlflow",
    "OpenTelemetry": "opentelemetry",
    "Prometheus": "prometheus_client",
    "TensorBoard": "tensorboard",
    "WandB": "wandb",
}
"""What a public class needs beside this package's own dependencies."""


def has_package_of(cls: type) -> bool:
    return importlib.util.find_spec(PACKAGE_OF.get(cls.__name__, "flwr")) is not None
