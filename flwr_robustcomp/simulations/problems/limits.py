"""Size limits of the built-in problems, checked before anything is allocated."""

from __future__ import annotations

from flwr_robustcomp.errors import ConfigurationError, require

__all__ = ["MAX_FEATURES", "MAX_PARAMETERS", "MAX_VALUES", "check_matrix", "check_size", "rows_per_node"]

MAX_PARAMETERS = 10**9
"""The limit on a model's parameters, and on a Hessian's entries."""

MAX_FEATURES = 10**8

MAX_VALUES = 10**10
"""The limit on examples times features of a data set, which is stored as a dense matrix."""


def check_size(cause: str, count: int, limit: int, unit: str) -> None:
    """Raise `ConfigurationError` if ``count`` exceeds ``limit``: "<cause> must give at most <limit> <unit>"."""
    if count > limit:
        raise ConfigurationError(f"{cause} must give at most {limit:,} {unit}, got {count:,}")


def check_matrix(samples: int, dimension: int) -> None:
    """Raise `ConfigurationError` if a synthetic data set is too large."""
    check_size(f"problem.dimension = {dimension}", dimension, MAX_FEATURES, "features")
    check_size(f"{samples} samples of dimension {dimension}", samples * dimension, MAX_VALUES, "values")


def rows_per_node(samples: int, dimension: int, nodes: int) -> int:
    """Return samples / nodes; raise `ConfigurationError` if that is no positive integer or the data set is too large."""
    require(dimension >= 1, "problem.dimension", dimension, "at least 1")
    check_matrix(samples, dimension)
    require(samples >= nodes and samples % nodes == 0, "problem.samples", samples, f"a positive multiple of nodes ({nodes})")
    return samples // nodes
