"""Tabular data for binary classification: scikit-learn's bundled sets, and LIBSVM files."""

from __future__ import annotations

import functools
import io
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp._internal.user_files import COMPRESSED, decode_text, read_bytes, user_path
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.simulations.problems.limits import MAX_FEATURES, MAX_VALUES, check_size

__all__ = ["PACKAGED", "libsvm_file", "load_table"]

PACKAGED = ("breast-cancer", "digits")
"""The data sets bundled with scikit-learn: benign against malignant, 569 x 30; digits 0 to 4 against 5 to 9, 1797 x 64."""


@functools.lru_cache(maxsize=2)
def load_table(data: str, data_dir: str | None) -> tuple[Tensor, Tensor]:
    """Load a binary classification data set, and return its standardised features and its labels.

    Parameters
    ----------
    data : str
        One of `PACKAGED`, or the name of a LIBSVM file, plain or compressed, in ``data_dir``.
    data_dir : str, optional
        The folder of that file.

    Returns
    -------
    features : Tensor, shape (N, d + 1), float64
        Columns have mean 0 and variance 1, or are zero if constant. The last column is 1, for the intercept.
    labels : Tensor, shape (N,), int64
        0 or 1; the file's larger label is 1.

    Raises
    ------
    ConfigurationError
        If there is no such table, it cannot be read, or it has other than two classes.
    """
    values, targets = _packaged(data) if data_dir is None else _libsvm(user_path(data_dir) / user_path(data))
    classes, labels = np.unique(targets, return_inverse=True)
    require(len(classes) == 2, f"classes of problem.data {data!r}", len(classes), "2")
    spread = values.std(axis=0)
    scaled = (values - values.mean(axis=0)) / np.where(spread > 0, spread, 1.0)
    features = np.concatenate([scaled, np.ones((len(scaled), 1))], axis=1)
    return torch.from_numpy(features), torch.from_numpy(labels.astype(np.int64))


def _packaged(data: str) -> tuple[np.ndarray, np.ndarray]:
    allowed = f"one of {', '.join(PACKAGED)}, or a file's name together with problem.data_dir"
    require(data in PACKAGED, "problem.data", data, allowed)
    from sklearn import datasets  # noqa: PLC0415 (a slow import that only this problem needs)

    if data == "digits":
        features, labels = datasets.load_digits(return_X_y=True)
        return features, labels >= 5
    features, labels = datasets.load_breast_cancer(return_X_y=True)
    return features, labels


def libsvm_file(path: Path) -> Path:
    """Return the file of a LIBSVM data set, whose suffix may be left out."""
    candidates = (Path(f"{path}{suffix}") for suffix in ("", ".txt", *COMPRESSED))
    return next(filter(Path.is_file, candidates), path)


def _libsvm(path: Path) -> tuple[np.ndarray, np.ndarray]:
    from sklearn.datasets import load_svmlight_file  # noqa: PLC0415 (as above)

    path = libsvm_file(path)
    allowed = "a readable LIBSVM file"
    require(path.is_file(), "problem.data", str(path), allowed)
    content = read_bytes(path)
    try:
        content = decode_text(content).encode()
        values, targets = load_svmlight_file(io.BytesIO(content))
    except OverflowError as error:
        raise ConfigurationError(f"{path} must give at most {MAX_FEATURES:,} features, got an index past 2**31") from error
    except ValueError as error:
        why = " ".join(str(error).split())
        raise ConfigurationError(f"problem.data must be {allowed}, got {str(path)!r}: {why}") from error
    rows, features = values.shape
    require(rows > 0, "problem.data", str(path), "a file with at least one example")
    check_size(str(path), features, MAX_FEATURES, "features")
    check_size(str(path), rows * features, MAX_VALUES, "values as a dense matrix")
    dense = values.toarray()
    finite = np.isfinite(dense).all(axis=1) & np.isfinite(targets)
    if not finite.all():
        lines = [number for number, line in enumerate(content.splitlines(), 1) if line.partition(b"#")[0].strip()]
        raise ConfigurationError(f"{path}, line {lines[finite.argmin()]}: values must be finite, got NaN or infinity")
    return dense, targets
