"""Recognise the arrays that lossy compression would break: normalisation statistics, masks and infinite constants.

PyTorch's statistics are excluded by name (`layout.DEFAULT_UNCOMPRESSED`). This module covers other frameworks and lists of
arrays without names. A false positive costs the bytes of a vector; a miss can make a variance negative.

In a list without names, a few bias or scale vectors may be mistaken for statistics, and then skip the Byzantine filters too. An
empty ``uncompressed`` setting turns the detection off. Constant arrays other than masks are not detected: the lossy downlinks
(``replica``, ``quantised``) round them, unless ``uncompressed`` names them.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.values import Values
from flwr_robustcomp.compressors.packing.layout import is_floating

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["is_mask", "keeps_non_finite", "possible_statistics", "same_values", "statistics_of"]

_PYTORCH = ("running_mean", "running_var")
_BLOCK = 1 << 15
_MASK_SAMPLE = 512
_LARGE_PRIME = 2_147_483_647  # as a stride it does not line up with the rows of a matrix


def statistics_of(model: Mapping[str, Tensor | Values]) -> set[str]:
    """Return the names of a model's running means and variances, other than PyTorch's, which name patterns already cover.

    Examples
    --------
    >>> import torch
    >>> kernel, zeros, ones = torch.zeros(8, 4), torch.zeros(4), torch.ones(4)
    >>> sorted(statistics_of({"0": kernel, "1": zeros, "2": ones, "3": zeros, "4": zeros, "5": ones}))
    ['4', '5']
    >>> sorted(statistics_of({"params/scale": ones, "batch_stats/mean": zeros, "batch_stats/var": ones}))
    ['batch_stats/mean', 'batch_stats/var']
    """
    statistics = _named_statistics(model)
    for run, follows_weights in _vector_runs(model):
        positive = [bool(model[name].min() >= 0) and bool(model[name].any()) for name in run]
        for index in _variances(positive, follows_weights):
            statistics.update(run[index - 1 : index + 1])
    return statistics


def possible_statistics(model: Mapping[str, Tensor | Values]) -> set[str]:
    """Return the names of all arrays that could be taken for running means or variances, judging by names and shapes alone."""
    return _named_statistics(model).union(*(run for run, _ in _vector_runs(model)))


def _named_statistics(model: Mapping[str, Tensor | Values]) -> set[str]:
    """Find pairs of vectors whose names differ only in "mean" and "var" or "variance", as in Keras and Flax."""
    statistics = set()
    for name in model:
        head, separator, tail = name.rpartition("mean")
        if separator and not name.endswith(_PYTORCH) and math.prod(shape := model[name].shape) == max(shape, default=1):
            for sibling in (f"{head}var{tail}", f"{head}variance{tail}"):
                if sibling in model and model[sibling].shape == shape:
                    statistics |= {name, sibling}
    return statistics


def _vector_runs(model: Mapping[str, Tensor | Values]) -> Iterator[tuple[list[str], bool]]:
    """Yield (names, whether a matrix precedes them) for each run of consecutive, equally long vectors in a model.

    These may be BatchNorm layers. Nothing is yielded unless the arrays' names differ only by numbers, as in a plain list.
    """
    if len({re.sub(r"\d+(\.running_(mean|var))?", "", name) for name in model}) != 1:
        return
    names, tensors = list(model), list(model.values())
    largest = max(math.prod(tensor.shape) for tensor in tensors)
    lengths = [len(tensor) if tensor.ndim == 1 and is_floating(tensor) else 0 for tensor in tensors]
    stop = 0
    for length, group in itertools.groupby(lengths):
        start, stop = stop, stop + len(list(group))
        if stop - start < 2 or not 0 < length < largest or names[stop - 1].endswith(_PYTORCH):
            continue
        if stop < len(tensors) and tensors[stop].ndim == 0 and not is_floating(tensors[stop]):
            start = stop - 2  # mean, variance, batch counter
        yield names[start:stop], start > 0 and tensors[start - 1].ndim > 1


def _variances(positive: Sequence[bool], follows_weights: bool) -> list[int]:
    """Return which of a model's consecutive vectors look like BatchNorm variances, by index. The mean precedes each one.

    ``positive`` marks the vectors that are non-negative and not all zero. ``follows_weights`` is whether a matrix comes first.
    """
    match positive:
        case [_, True, False] if follows_weights:  # a bias, then LayerNorm's scale and shift
            return []
        case [True, False, _, True] | [_, True, False, _, True] if follows_weights:  # (bias,) scale, shift, mean, variance
            return [len(positive) - 1]
    return [index for index in range(1, len(positive)) if positive[index]]


def is_mask(tensor: Tensor) -> bool:
    """Whether an array holds exactly two distinct values, as attention and pruning masks do."""
    flat = tensor.detach().reshape(-1)
    if len(flat) <= 2 or len(torch.unique(flat[torch.arange(_MASK_SAMPLE, device="cpu") * _LARGE_PRIME % len(flat)])) > 2:
        return False  # a sample is enough to rule out weights
    low, high = flat.aminmax()
    return bool(low != high) and bool(((flat == low) | (flat == high)).all())


def keeps_non_finite(after: Tensor, before: Tensor) -> bool:
    """Whether every NaN or infinity in ``after`` was already in ``before``, such as the -inf of an attention mask."""
    return bool((after.isfinite() | (after == before) | (after.isnan() & before.isnan())).all())


def same_values(first: npt.NDArray[Any], second: npt.NDArray[Any]) -> bool:
    """Whether two arrays of the same shape are equal, counting NaN as equal to NaN. Stops at the first differing block."""
    if first.size and abs(first.item(first.size // 2) - second.item(first.size // 2)) > 0:
        return False
    first, second = first.reshape(-1), second.reshape(-1)
    for start in range(0, first.size, _BLOCK):
        left, right = first[start : start + _BLOCK], second[start : start + _BLOCK]
        if left.dtype == right.dtype and left.tobytes() == right.tobytes():  # half types compare slowly
            continue
        if (differ := left != right).any() and (differ & ~(np.isnan(left) & np.isnan(right))).any():
            return False
    return True
