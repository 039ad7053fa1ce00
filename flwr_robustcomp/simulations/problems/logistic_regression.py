"""Binary logistic regression on scikit-learn's tables and LIBSVM files."""

from __future__ import annotations

import functools
import io
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp._internal.user_files import COMPRESSED, decode_text, read_bytes, user_path
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.base import Relabel, root_sample
from flwr_robustcomp.simulations.problems.limits import MAX_FEATURES, MAX_VALUES, check_size
from flwr_robustcomp.simulations.problems.second_order import Order, SecondOrder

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


class LogisticRegression(SecondOrder):
    """Binary logistic regression in float64: the mean of log(1 + exp(-y <a, w>)), y in {-1, 1}, plus (mu / 2) ||w||^2.

    Parameters
    ----------
    nodes : int
        The number of nodes.
    seed : int
        Seeds the partitions and minibatches.
    data, data_dir : str
        As for `load_table`.
    regularization : float
        The weight mu of the l2 penalty, at least 0.
    replicated : bool
        Whether every node holds all examples. Otherwise they are split at random, as equally as possible.
    training, damping, smoothness
        As for `SecondOrder`.
    batch_size : int, optional
        With ``training`` = "gradient": the size of a minibatch that is drawn in each round; by default the full batch.

    Notes
    -----
    The metric is ``gradient_norm``, for the mean loss on all examples with their true labels; w_0 = 0.

    Nodes with different data have different minima. The mean of all gradients vanishes at the optimum, but the mean of a
    filtered subset does not, nor does the mean of Newton directions. So the metric levels off above zero. Only with
    ``replicated`` can it reach zero while a filter drops nodes.
    """

    metric = "gradient_norm"
    better = "lower"
    labelled = True

    def __init__(
        self,
        nodes: int,
        seed: int,
        *,
        data: str = "breast-cancer",
        data_dir: str | None = None,
        regularization: float = 1e-3,
        replicated: bool = False,
        training: Order = "gradient",
        damping: float = 0.0,
        smoothness: float = 1.0,
        batch_size: int | None = None,
    ) -> None:
        super().__init__(training, damping, smoothness)
        fits = batch_size is None or (batch_size >= 1 and training == "gradient")
        require(fits, "problem.batch_size", batch_size, 'at least 1, and left out unless training is "gradient"')
        require(0 <= regularization < float("inf"), "problem.regularization", regularization, "at least 0 and finite")
        self._features, self._labels = load_table(data, data_dir)
        count = len(self._labels)
        require(nodes <= count, "nodes", nodes, f"at most {count}, the number of examples")
        everything = torch.arange(count, device="cpu")
        order = torch.from_numpy(generator(seed, "logistic shares").permutation(count))
        self._shares = [everything] * nodes if replicated else list(torch.tensor_split(order, nodes))
        self._regularization = regularization
        self._seed = seed
        self._batch_size = batch_size
        self.minibatches = batch_size is not None

    @property
    def dimension(self) -> int:
        """The number of features."""
        return self._features.shape[1]

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the full-batch gradient of the node's local loss."""
        share = self._shares[partition]
        return {"w": self._gradient(self._features[share], relabel(self._labels[share], 2), model["w"])}

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Return a node's reply as ``training`` says: its (minibatch) gradient, second-order step, or gradient and Hessian."""
        if not self.minibatches:
            return super().train(partition, model, relabel, round_)
        share, rng = self._shares[partition], generator(self._seed, "minibatches", round_=round_, partition=partition)
        drawn = torch.from_numpy(rng.permutation(len(share))[: self._batch_size])
        labels = relabel(self._labels[share], 2)  # relabel the whole share, since an attack may draw labels at random
        return {"w": self._gradient(self._features[share[drawn]], labels[drawn], model["w"])}

    def hessian(self, partition: int, model: dict[str, Tensor]) -> Tensor:
        """Return the node's Hessian, A^T diag(p (1 - p)) A / n + mu I, for its n rows A, predictions p and l2 weight mu."""
        return self._hessian(self._features[self._shares[partition]], model["w"])

    def at_root(self, samples: int, model: dict[str, Tensor]) -> tuple[float, Tensor, Tensor]:
        """Return the loss, gradient and Hessian on the server's clean data: ``samples`` of the examples, with true labels."""
        chosen, w = root_sample(self._seed, samples, len(self._labels)), model["w"]
        a, labels = self._features[chosen], self._labels[chosen]
        return self._loss(a, labels, w), self._gradient(a, labels, w), self._hessian(a, w)

    def num_examples(self, partition: int) -> int:
        """Return the number of a node's examples."""
        return len(self._shares[partition])

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return the norm of the gradient, the loss and the accuracy on all examples."""
        w, a, labels = model["w"], self._features, self._labels
        return {
            "gradient_norm": float(self._gradient(a, labels, w).norm()),
            "loss": self._loss(a, labels, w),
            "accuracy": float(((a @ w > 0) == labels).double().mean()),
        }

    def _loss(self, a: Tensor, labels: Tensor, w: Tensor) -> float:
        loss = functional.binary_cross_entropy_with_logits(a @ w, labels.double())
        return float(loss + self._regularization / 2 * w.square().sum())

    def _gradient(self, a: Tensor, labels: Tensor, w: Tensor) -> Tensor:
        return (torch.sigmoid(a @ w) - labels) @ a / len(a) + self._regularization * w

    def _hessian(self, a: Tensor, w: Tensor) -> Tensor:
        p = torch.sigmoid(a @ w)  # (n,)
        return (a.T * (p * (1 - p))) @ a / len(a) + self._regularization * torch.eye(a.shape[1], dtype=a.dtype, device="cpu")
