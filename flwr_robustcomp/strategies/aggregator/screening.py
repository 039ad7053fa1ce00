"""Validates the arguments of an `Aggregator`, and sorts its inputs into updates, abstentions and rejections."""

from __future__ import annotations

import contextlib
import statistics
import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any, cast

import numpy as np
import torch
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import ConfigurationError, in_words, printable, require
from flwr_robustcomp.strategies.aggregator.form import Form
from flwr_robustcomp.strategies.core.next_model import is_finite_model

__all__ = [
    "Inputs",
    "UpdateReader",
    "checked_nodes",
    "checked_shapes",
    "common_form",
    "listed",
    "one_for_each",
    "plain",
    "read_inputs",
]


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


_NO_MESSAGE = cast("Message", None)
"""No default stage reads an update's message."""


@dataclass
class Inputs:
    """A round's inputs by their positions: the ``arrays`` and ``sizes`` of those that vote, and why others are ``malformed``.

    ``usual`` is a well-formed input with the most common classes and dtypes, so that no single node chooses the result's.
    """

    arrays: dict[int, dict[str, Tensor]] = field(default_factory=dict)
    sizes: dict[int, float] = field(default_factory=dict)
    malformed: dict[int, str] = field(default_factory=dict)
    abstentions: int = 0
    usual: Any = None


def common_form(vectors: Sequence[object]) -> Form:
    """Return the most common form of the inputs; raise `ConfigurationError` if none has any."""
    forms = []
    for vector in vectors:
        with contextlib.suppress(Exception):  # `read_inputs` rejects it
            forms.append(Form.of("", vector))
    if not forms:
        return Form.of("vectors[0]", vectors[0])
    return statistics.mode(forms)


def read_inputs(form: Form, vectors: Sequence[object], sizes: Sequence[Any]) -> Inputs:
    """Read the inputs. If half are malformed, the loop is at fault and no minority of nodes: raise `ConfigurationError`."""
    inputs = Inputs()
    by_types: dict[object, list[object]] = {}
    for i, (vector, size) in enumerate(zip(vectors, sizes, strict=True)):
        abstains = is_number(size) and size == 0
        if abstains:
            inputs.abstentions += 1
        try:
            with _reading(f"sizes[{i}]"):
                require(is_number(size) and 0 <= size <= sys.float_info.max, f"sizes[{i}]", size, "a finite number from 0")
            with _reading(f"vectors[{i}]"):
                arrays = form.read(f"vectors[{i}]", vector)
                by_types.setdefault(form.types_of(vector), []).append(vector)
        except ConfigurationError as error:
            if not abstains:
                inputs.malformed[i] = printable(str(error))
            continue
        if not abstains:
            inputs.arrays[i] = arrays
            inputs.sizes[i] = float(size)
    if 2 * len(inputs.malformed) >= len(vectors):
        raise ConfigurationError(next(iter(inputs.malformed.values())))
    if by_types:
        inputs.usual = max(by_types.values(), key=len)[0]
    return inputs


@contextlib.contextmanager
def _reading(label: str) -> Iterator[None]:
    """Turn any exception that a node's object causes into a `ConfigurationError`."""
    try:
        yield
    except ConfigurationError:
        raise
    except Exception as error:
        raise ConfigurationError(f"{label} must be readable, got {in_words(error)}") from error


class UpdateReader:
    """Makes updates of the nodes' arrays, as a client's mod does. They are whole models if ``whole``, and else updates.

    ``start`` is the round's model, with the arrays that are no buffers in the precision of the arithmetic.
    """

    def __init__(self, start: Mapping[str, Tensor], *, whole: bool, detects_statistics: bool) -> None:
        self.start = start
        self.layout = Layout.of(start)
        self._weights = self.layout.flatten(start) if whole else None
        self._exact: list[str] = []  # as in a run, they keep their place in the vector, with zeros
        if detects_statistics:
            buffers = Roles(start).buffers
            self._exact = [slot.name for slot in self.layout.compressed if slot.name in buffers]

    def __call__(self, node: int, arrays: Mapping[str, Tensor], size: float) -> Update | Rejection:
        """Return a node's update, or why it is rejected."""
        vector = self.layout.flatten(arrays)  # (d,)
        if self._weights is not None:
            vector = torch.where(vector == self._weights, 0, self._weights - vector)  # a mask's -inf has not moved
        for slot in self.layout.compressed:
            if slot.name in self._exact:
                vector[slot.start : slot.stop] = 0
        buffers = {slot.name: arrays[slot.name].to(slot.dtype) for slot in self.layout.uncompressed}
        exact = {name: arrays[name].to(self.layout.dtype) for name in self._exact}
        if not (np.isfinite(vector.numpy()).all() and is_finite_model(buffers | exact, self.start)):
            return Rejection(node, Reason.WIRE, "its values are not finite")
        payloads = (Identity().compress(vector),)
        return Update(_NO_MESSAGE, node, payloads, buffers, reported_norm=None, metrics={}, weight=size, exact=exact)
