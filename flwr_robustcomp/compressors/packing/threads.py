"""Work on the arrays of a model side by side."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TypeVar

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.packing.layout import Shaped

__all__ = ["each_array"]

T = TypeVar("T")


def each_array(work: Callable[[str], T], arrays: Mapping[str, Shaped]) -> dict[str, T]:
    """Return ``work(name)`` for each of some arrays, in their order. If they are large, torch's threads share them.

    The results should be small. Each thread allocates from a heap of its own, whose freed memory the others cannot reuse.
    """
    names = list(arrays)
    entries = sum(math.prod(array.shape) for array in arrays.values())
    return dict(zip(names, kernels.mapped(lambda i: work(names[i]), range(len(names)), entries), strict=True))
