"""`Roles`: the one table of guesses about which of a model's arrays are no ordinary weights.

PyTorch's statistics are excluded by name (`layout.DEFAULT_UNCOMPRESSED`). The guesses cover other frameworks and lists of
arrays without names. A false positive costs the bytes of a vector; a miss can make a variance negative.

In a list without names, a few bias or scale vectors may be mistaken for statistics, and then skip the Byzantine filters too. An
empty ``uncompressed`` setting turns the detection off.

The roles follow from the model alone. What depends on a step of training, such as the noise that an array bears, is in `exact`.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from flwr_robustcomp.compressors.coding.values import Values, as_view, widened
from flwr_robustcomp.compressors.packing.exact import is_non_negative
from flwr_robustcomp.compressors.packing.layout import is_floating

if TYPE_CHECKING:
    from torch import Tensor


_PYTORCH = ("running_mean", "running_var")
_NUMBER = re.compile(r"\d+(\.running_(mean|var))?")
_MASK_SAMPLE = 512
_LARGE_PRIME = 2_147_483_647  # as a stride it does not line up with the rows of a matrix


class Roles:
    """The names of a model's arrays by their role. Each role is worked out when it is first asked for.

    Examples
    --------
    >>> import torch
    >>> kernel, zeros, ones = torch.zeros(8, 4), torch.zeros(4), torch.ones(4)
    >>> sorted(Roles({"0": kernel, "1": zeros, "2": ones, "3": zeros, "4": zeros, "5": ones}).statistics)
    ['4', '5']
    >>> sorted(Roles({"params/scale": ones, "batch_stats/mean": zeros, "batch_stats/var": ones}).variances)
    ['batch_stats/var']
    """

    def __init__(self, model: Mapping[str, Tensor | Values]) -> None:
        self._model = model

    @cached_property
    def _values(self) -> dict[str, Values]:
        return {name: x if isinstance(x, np.ndarray) else as_view(x.detach().cpu()) for name, x in self._model.items()}

    @cached_property
    def statistics(self) -> frozenset[str]:
        """The running means and variances, other than PyTorch's."""
        statistics = _named_statistics(self._values)
        for run, follows_weights in _vector_runs(self._values):
            positive = [_is_positive(self._values[name]) for name in run]
            for index in _variances(positive, follows_weights):
                statistics.update(run[index - 1 : index + 1])
        return frozenset(statistics)

    @cached_property
    def variances(self) -> frozenset[str]:
        """The running variances, PyTorch's too."""
        named = (name for name in self._values if name.endswith("running_var"))
        guessed = (name for name in self.statistics if "mean" not in name)
        return frozenset(name for name in (*named, *guessed) if _is_positive(self._values[name]))

    @cached_property
    def open_ranges(self) -> frozenset[str]:
        """The vectors and scalars with an infinity or a NaN, like the range of a quantisation observer.

        No difference can express that such an entry becomes finite.
        """
        return frozenset(name for name, values in self._values.items() if values.ndim < 2 and not np.isfinite(values).all())

    @cached_property
    def buffers(self) -> frozenset[str]:
        """The arrays whose new values a node sends in place of an update: the `statistics` and the `open_ranges`."""
        return self.statistics | self.open_ranges

    @cached_property
    def possible_buffers(self) -> frozenset[str]:
        """The `buffers` that a node could find. Its copy of the model may differ, so statistics count by name and shape."""
        runs = (run for run, _ in _vector_runs(self._values))
        return self.open_ranges.union(_named_statistics(self._values), *runs)

    def masks(self, names: Iterable[str]) -> set[str]:
        """Return those of some arrays that hold exactly two values, as attention and pruning masks do. It reads all entries."""
        return {name for name in names if _is_mask(self._values[name])}


def _is_positive(values: Values) -> bool:
    return is_non_negative(values) and bool(values.any())


def _named_statistics(model: Mapping[str, Values]) -> set[str]:
    """Find pairs of vectors whose names differ only in "mean" and "var" or "variance", as in Keras and Flax."""
    statistics = set()
    for name in model:
        head, separator, tail = name.rpartition("mean")
        if separator and not name.endswith(_PYTORCH) and math.prod(shape := model[name].shape) == max(shape, default=1):
            for sibling in (f"{head}var{tail}", f"{head}variance{tail}"):
                if sibling in model and model[sibling].shape == shape:
                    statistics |= {name, sibling}
    return statistics


def _vector_runs(model: Mapping[str, Values]) -> Iterator[tuple[list[str], bool]]:
    """Yield (names, whether a matrix precedes them) for each run of consecutive, equally long vectors in a model.

    These may be BatchNorm layers. Nothing is yielded unless the arrays' names differ only by numbers, as in a plain list.
    """
    stems = (_NUMBER.sub("", name) for name in model)
    first = next(stems, None)
    if first is None or any(stem != first for stem in stems):
        return
    names = list(model)
    arrays = list(model.values())
    largest = max(math.prod(array.shape) for array in arrays)
    lengths = [array.shape[0] if array.ndim == 1 and is_floating(array) else 0 for array in arrays]
    stop = 0
    for length, group in itertools.groupby(lengths):
        start, stop = stop, stop + len(list(group))
        if stop - start < 2 or not 0 < length < largest or names[stop - 1].endswith(_PYTORCH):
            continue
        if stop < len(arrays) and arrays[stop].ndim == 0 and not is_floating(arrays[stop]):
            start = stop - 2  # mean, variance, batch counter
        yield names[start:stop], start > 0 and arrays[start - 1].ndim > 1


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


def _is_mask(values: Values) -> bool:
    flat = values.reshape(-1)
    if len(flat) <= 2 or len(set(flat[:8].tolist())) > 2:  # the first entries rule out most weights
        return False
    sample = flat[np.arange(_MASK_SAMPLE, dtype=np.int64) * _LARGE_PRIME % len(flat)]
    if len(set(sample.tolist())) > 2:
        return False  # and a sample those that begin with zeros
    flat = widened(flat)
    low, high = flat.min(), flat.max()
    return bool(low != high) and bool(((flat == low) | (flat == high)).all())
