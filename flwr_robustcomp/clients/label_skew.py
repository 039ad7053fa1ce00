"""A training loss for nodes whose classes differ, under which their updates pull less against each other."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn import functional

from flwr_robustcomp.errors import ConfigurationError, require

Loss = Callable[[Tensor, Tensor], Tensor]
"""Gives the mean loss of a batch from its logits and labels, as `torch.nn.CrossEntropyLoss` does."""

_SMOOTHING = 0.1
"""What an absent class still counts. At zero, a node would not teach the model to tell its own classes from any other."""

_IGNORED = -100
"""The label that PyTorch's cross-entropy leaves out, such as that of padding."""


def logit_adjusted_loss(labels: Any, num_classes: int, prior: Any = None) -> nn.Module:
    """Return a cross-entropy that allows for a node's own mix of classes. Train with it in place of the plain one.

    Under label skew, most of an update only says which classes its node has. The updates then nearly cancel, and a few
    attackers outweigh all of them. This loss adds the mix to the logits instead (Menon et al. 2021), so the model need not
    learn it. With p the shares of the classes at the node, and q those of the ``prior``, it is

        cross_entropy(logits + log(0.9 p / q + 0.1), labels).

    The module takes a batch's logits and labels, and gives their mean loss. Its attribute ``offsets`` is the added vector,
    shape (num_classes,). The class counts are not sent. Evaluate and predict with the plain logits.

    In another framework, or beside label smoothing or class weights, add ``offsets`` to the logits yourself. A site that tests
    on its own mix of classes also gains by adding them when it predicts.

    The loss can cost accuracy without any attack, above all in short runs, on small nodes, and where the inputs reveal the
    site. Where each node has only two classes, simple attacks cost more than with the plain loss. It does not address a feature
    shift, and does not apply to regression, or to several labels for an example.

    Parameters
    ----------
    labels : array_like of int
        The labels of all of the node's training examples, not of a batch. The label -100 is left out.
    num_classes : int
        The number of the model's classes, which lie along the second axis of its logits.
    prior : array_like of shape (num_classes,), or mapping from class to number, optional
        How frequent the classes are where the model will be used, as counts or shares. It must be the same on all nodes. By
        default they are equally frequent, so give it if they are not.

    Raises
    ------
    ConfigurationError
        If a label is none of the classes, or the prior or the logits do not fit them.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import logit_adjusted_loss
    >>> criterion = logit_adjusted_loss([0, 0, 0, 1], num_classes=4)
    >>> round(criterion(torch.zeros(1, 4), torch.tensor([0])).item(), 2)  # the plain loss is log(4) = 1.39
    0.36
    """
    return _AdjustedCrossEntropy(logit_offsets(labels, num_classes, prior))


class _AdjustedCrossEntropy(nn.Module):
    def __init__(self, offsets: npt.NDArray[np.float64]) -> None:
        super().__init__()
        self.offsets = torch.from_numpy(offsets).float()  # no buffer, so that it never travels with a model that holds the loss

    def forward(self, logits: Tensor, targets: Tensor) -> Tensor:
        shape = tuple(logits.shape)
        require(shape[1:2] == self.offsets.shape, "the shape of the logits", shape, f"(examples, {len(self.offsets)}, ...)")
        by_class = self.offsets.to(logits).view(-1, *[1] * (logits.ndim - 2))
        return functional.cross_entropy(logits + by_class, targets)


def logit_offsets(labels: Any, num_classes: int, prior: Any) -> npt.NDArray[np.float64]:
    """Return what `logit_adjusted_loss` adds to the logits, shape (num_classes,)."""
    is_count = isinstance(num_classes, int | np.integer) and num_classes >= 2
    require(is_count, "num_classes", num_classes, "an integer from 2")
    counts = _class_counts(labels, num_classes)
    prior_shares = _prior_shares(prior, num_classes)
    if not counts.any():
        return np.zeros(num_classes)
    ratios = counts / counts.sum() / prior_shares
    return np.asarray(np.log((1 - _SMOOTHING) * ratios + _SMOOTHING))


def _class_counts(labels: Any, num_classes: int) -> npt.NDArray[np.int64]:
    values = _as_array(labels)
    allowed = f"the classes' numbers, as integers from 0 to {num_classes - 1}"
    if _is_one_hot(values, num_classes):
        raise ConfigurationError(f"labels must be {allowed}, got one-hot rows: take their argmax")
    if values.size and values.dtype.kind not in "iu":
        raise ConfigurationError(f"labels must be {allowed}, got a {type(labels).__name__} of {values.dtype.name}")
    values = values.astype(np.int64)
    values = values[values != _IGNORED]
    outside = values[(values < 0) | (values >= num_classes)]
    require(not outside.size, "labels", outside[:3].tolist(), allowed)
    return np.bincount(values, minlength=num_classes)


def _is_one_hot(values: npt.NDArray[Any], num_classes: int) -> bool:
    if values.shape[1:] != (num_classes,) or not values.size or values.dtype.kind not in "biuf":
        return False
    return bool(values.min() >= 0 and np.all(values.sum(axis=1) == 1))


def _prior_shares(prior: Any, num_classes: int) -> npt.NDArray[np.float64]:
    if prior is None:
        return np.full(num_classes, 1 / num_classes)
    if hasattr(prior, "items"):  # a mapping, or the result of pandas' value_counts, which is sorted by count
        by_class = dict(prior.items())
        require(by_class.keys() == set(range(num_classes)), "prior", list(by_class), f"keyed by 0 to {num_classes - 1}")
        prior = [by_class[label] for label in range(num_classes)]
    values = _as_array(prior)
    is_valid = values.shape == (num_classes,) and values.dtype.kind in "iuf" and np.all((values > 0) & np.isfinite(values))
    require(bool(is_valid), "prior", prior, f"{num_classes} positive numbers")
    return np.asarray(values / values.sum(dtype=np.float64))


def _as_array(values: Any) -> npt.NDArray[Any]:
    """Convert a tensor on any device, a list of such or of batches, or anything else; what fits no array gives objects."""
    if isinstance(values, Tensor):
        return values.numpy(force=True)
    try:
        if isinstance(values, list | tuple) and values and isinstance(values[0], Tensor):
            parts = [_as_array(part) for part in values]
            is_regular = len({part.shape for part in parts}) == 1
            return np.stack(parts) if is_regular else np.concatenate(parts)
        return np.asarray(values)
    except (ValueError, TypeError):
        return np.array([None])
