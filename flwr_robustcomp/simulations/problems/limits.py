"""Size limits of the built-in problems, checked before anything is allocated."""

from __future__ import annotations

from flwr_robustcomp.errors import ConfigurationError

__all__ = ["MAX_FEATURES", "MAX_PARAMETERS", "MAX_VALUES", "check_matrix", "check_size"]

MAX_PARAMETERS = 10**9
"""Of a model, and entries of a Hessian."""

MAX_FEATURES = 10**8

MAX_VALUES = 10**10
"""Examples times features of a data set, which is held dense."""


def check_size(cause: str, count: int, limit: int, unit: str) -> None:
    """Raise `ConfigurationError` if the setting or file ``cause`` gives more than the limit."""
    if count > limit:
        raise ConfigurationError(f"{cause} must give at most {limit:,} {unit}, got {count:,}")


def check_matrix(samples: int, dimension: int) -> None:
    """Raise `ConfigurationError` if a synthetic data set is too large."""
    check_size(f"problem.dimension = {dimension}", dimension, MAX_FEATURES, "features")
    check_size(f"{samples} samples of dimension {dimension}", samples * dimension, MAX_VALUES, "values")
