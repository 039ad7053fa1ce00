"""Validation of the sequences that the caller of an `Aggregator` passes."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from numbers import Integral
from typing import Any

import numpy as np
from torch import Tensor

from flwr_robustcomp.errors import require

__all__ = ["checked_nodes", "checked_shapes", "listed", "one_for_each", "plain"]


def plain(value: Any) -> Any:
    """Convert from NumPy or torch to Python. A tensor would not do as an id, because equal ones have different hashes."""
    return value.tolist() if isinstance(value, Tensor | np.ndarray | np.generic) else value


def listed(field: str, values: Iterable[Any]) -> list[Any]:
    """Return the values as a list; raise `ConfigurationError` if there are none, or they have no order."""
    require(np.iterable(values) and not isinstance(values, str | Mapping | set), field, type(values).__name__, "a sequence")
    items = list(values)
    require(bool(items), f"the number of {field}", 0, "at least 1")
    return items


def one_for_each(field: str, values: Iterable[Any], count: int) -> list[Any]:
    """Return a list of ``count`` plain values; raise `ConfigurationError` for another number."""
    items = listed(field, values)
    require(len(items) == count, f"the number of {field}", len(items), f"{count}, one for each vector")
    return [plain(value) for value in items]


def checked_shapes(shapes: Iterable[Sequence[int]]) -> list[tuple[int, ...]]:
    """Return the setting ``shapes`` as tuples of integers, or raise `ConfigurationError`."""
    items = listed("shapes", plain(shapes))
    for i, shape in enumerate(items):
        require(isinstance(shape, Sequence), f"shapes[{i}]", type(shape).__name__, "a tuple, such as (10, 784)")
        require(all(isinstance(side, Integral) and int(side) >= 0 for side in shape), f"shapes[{i}]", shape, "integers from 0")
    return [tuple(map(int, shape)) for shape in items]


def checked_nodes(nodes: Iterable[Hashable] | None, count: int) -> list[Hashable]:
    """Return ``count`` distinct ids, by default the positions, or raise `ConfigurationError`."""
    if nodes is None:
        return list(range(count))
    items = one_for_each("nodes", nodes, count)
    seen = set()
    for i, node in enumerate(items):
        require(isinstance(node, Hashable) and node not in seen, f"nodes[{i}]", node, "a hashable id that no other vector has")
        seen.add(node)
    return items
