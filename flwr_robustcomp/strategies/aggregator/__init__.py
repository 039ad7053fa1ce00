"""`Aggregator`: the default defence as a function of dense vectors, for training loops outside Flower."""

from __future__ import annotations

import copy
import math
import statistics
import sys
from collections.abc import Hashable, Iterable, Sequence
from numbers import Integral
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.compressors.payload import DTYPE_NAMES
from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.core.round import Outcome, Round, SkippedRound
from flwr_robustcomp.strategies.defence.catch_up import CatchUp
from flwr_robustcomp.strategies.defence.default import default_defence
from flwr_robustcomp.strategies.defence.inputs import InputWatch
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.report import Reason, Rejection
from flwr_robustcomp.strategies.robust_compressed import RobustCompressed

__all__ = ["Aggregator"]

Vector = Tensor | npt.NDArray[Any]

_NO_MESSAGE = cast("Message", None)
"""No default stage reads an update's message."""


class Aggregator:
    """The default defence without a Flower run: it takes a round's updates or gradients, and returns their robust mean.

    It runs the stages of `RobustCompressed`, which remember earlier rounds. So make one for each run, and call it once a round.
    Pass changes of the model, not its weights. To resume a run, pickle the object.

    Parameters
    ----------
    trim : int or float
        Byzantine nodes to expect: a count, or a fraction in [0, 0.5) of a round's vectors.
    shapes : iterable of sequences of int, optional
        The shapes of the model's arrays, in their order within a vector. Without them, a vector is one array, and attackers
        can spend their whole length on one layer.
    momentum : bool
        Whether the stage "catch-up" adds momentum among unequal nodes, as on a server under FedAvg. Vectors do not show whether
        that is safe: the clients and your optimiser must have no momentum across rounds, and the model no BatchNorm.
    strict : bool
        Whether to drop the nodes whose inputs the others lack, and keep the strict limits in every run, against backdoors.
        That also drops an honest site with another scanner. It needs ``shapes`` to see the inputs.
    seed : int, optional
        Seeds the samples of nodes and coordinates. Secret by default.

    Attributes
    ----------
    weights : dict
        Each node's coefficient in the last mean, before arrays and coordinates were clipped; 0 if its vector was dropped.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> aggregate = Aggregator(trim=1)
    >>> aggregate(np.array([[1.0, 2.0], [1.0, 2.0], [-100.0, 50.0]]))
    array([1., 2.])
    >>> aggregate.weights
    {0: 0.5, 1: 0.5, 2: 0.0}
    """

    def __init__(
        self,
        trim: int | float = 0.2,
        *,
        shapes: Iterable[Sequence[int]] | None = None,
        momentum: bool = False,
        strict: bool = False,
        seed: int | None = None,
    ) -> None:
        require(isinstance(strict, bool | np.bool_), "strict", strict, "True or False")
        require(isinstance(momentum, bool | np.bool_), "momentum", momentum, "True or False")
        stages = [stage for stage in default_defence(strict=strict) if momentum or not isinstance(stage, CatchUp)]
        stages = [stage for stage in stages if stage.name != InputWatch.name]  # nobody would read its findings
        self.weights: dict[Hashable, float] = {}
        self._strategy = RobustCompressed(compressor=Identity(), trim=_plain(trim), filters=stages, seed=_plain(seed))
        self._shapes = None if shapes is None else _checked_shapes(shapes)
        self._rounds = 0
        self._warning: str | None = None  # why the last round had a weaker defence, or no step
        self._ids: dict[Hashable, int] = {}  # the stages know a node by an integer
        self._model: Tensor | None = None  # (d,): where the steps have led from zero

    def __call__(
        self, vectors: Iterable[Vector], *, sizes: Iterable[float] | None = None, nodes: Iterable[Hashable] | None = None
    ) -> Any:
        """Aggregate a round.

        Parameters
        ----------
        vectors : m NumPy arrays or tensors of shape (d,), or one of shape (m, d)
            One with NaN or an infinity is dropped. If too few are left, the step is zero, and the log says why.
        sizes : m positive numbers, optional
            The numbers of examples that the nodes report.
        nodes : m distinct ids, optional
            By default the vectors' positions. Pass ids if nodes are sampled or change their order.

        Returns
        -------
        numpy.ndarray or Tensor, shape (d,)
            The step, with the type, dtype and device of the first vector.

        Raises
        ------
        ConfigurationError
            For a wrong shape, size or id, or too few vectors for ``trim``. The call then changes nothing.
        """
        last_warning = self._warning
        step = self._advance(vectors, sizes, nodes)
        if self._warning not in (None, last_warning):
            LOG.warning("Defence from round %d on: %s", self._rounds, self._warning)
        return step

    def preview(
        self, vectors: Iterable[Vector], *, sizes: Iterable[float] | None = None, nodes: Iterable[Hashable] | None = None
    ) -> Any:
        """Return the step that a call would return, and remember nothing. An adaptive attack tries its vectors with this."""
        return copy.copy(self)._advance(vectors, sizes, nodes)

    def _advance(self, vectors: Iterable[Vector], sizes: Iterable[float] | None, nodes: Iterable[Hashable] | None) -> Vector:
        """Return a round's step. Attributes are replaced at the end and never changed in place, so a shallow copy is safe."""
        if isinstance(vectors, Tensor | np.ndarray):
            require(vectors.ndim > 1, "the shape of vectors", tuple(vectors.shape), "(m, d)")
        given = _listed("vectors", vectors)
        rows = _checked_rows(given, self._shapes)
        shapes = self._shapes or [tuple(rows[0].shape)]
        if nodes is None and self._ids:
            require(set(self._ids) == set(range(len(rows))), "nodes", None, "given, because earlier rounds had other nodes")
        size_of = dict(zip(_checked_nodes(nodes, len(rows)), _checked_sizes(sizes, len(rows)), strict=True))

        ids = dict(self._ids)
        for node in size_of:
            ids.setdefault(node, len(ids))
        model = self._model
        if model is None:
            model = torch.zeros(len(rows[0]), dtype=torch.promote_types(rows[0].dtype, torch.float32))
        round_ = self._round(_split(model, shapes), rows, {ids[node]: size for node, size in size_of.items()})
        strategy = copy.copy(self._strategy)  # a round replaces the stages' states, so the original keeps its own
        strategy.fraction_train = len(rows) / len(ids)
        outcome = _aggregate(strategy, round_)
        step = outcome.step if isinstance(outcome.step, Tensor) else outcome.step.dense()

        weight_of = dict(zip(round_.nodes, outcome.weights, strict=True))
        self.weights = {node: weight_of.get(ids[node], 0.0) for node in size_of}
        self._strategy = strategy
        self._shapes = shapes
        self._rounds = round_.number
        self._warning = outcome.weakened
        self._ids = ids
        self._model = model - step
        if isinstance(given[0], Tensor):
            return step.to(given[0])
        return step.numpy().astype(given[0].dtype, copy=False)

    def _round(self, model: dict[str, Tensor], rows: Sequence[Tensor], sizes: dict[int, float]) -> Round:
        """Return the round that a server would make of these vectors. ``sizes`` has their node ids, in order."""
        layout = Layout.of(model)
        updates = []
        rejected = []
        for row, (node, size) in zip(rows, sizes.items(), strict=True):
            vector = row.to(layout.dtype)
            if np.isfinite(vector.numpy()).all():
                payloads = (Identity().compress(vector),)
                updates.append(Update(_NO_MESSAGE, node, payloads, buffers={}, reported_norm=None, metrics={}, weight=size))
            else:
                rejected.append(Rejection(node, Reason.WIRE, "the vector is not finite"))
        packing = self._strategy.packing
        spans = packing.spans(layout, reading=True)
        return Round(self._rounds + 1, packing, layout, spans, model, updates, rejected, self._strategy.policy, asked=len(rows))


def _aggregate(strategy: RobustCompressed, round_: Round) -> Outcome:
    """Run the stages. Where a server would skip the round, the step is zero."""
    why = "no vector is finite"
    if round_.updates:
        try:
            return strategy.aggregate(round_, {})
        except SkippedRound as skipped:
            why = str(skipped)
    require(2 * strategy.trim < round_.asked, "trim", strategy.trim, f"less than half of the {round_.asked} vectors")
    zero = torch.zeros(round_.layout.dim, dtype=round_.layout.dtype)
    return Outcome(zero, [0.0] * len(round_), weakened=f"the step is zero, because {why}")


def _split(vector: Tensor, shapes: Sequence[tuple[int, ...]]) -> dict[str, Tensor]:
    parts = torch.split(vector, [math.prod(shape) for shape in shapes])
    return {str(i): part.reshape(shapes[i]) for i, part in enumerate(parts)}


def _plain(value: Any) -> Any:
    """Convert from NumPy or torch to Python. A tensor would not do as an id, because equal ones have different hashes."""
    return value.tolist() if isinstance(value, Tensor | np.ndarray | np.generic) else value


def _listed(field: str, values: Iterable[Any]) -> list[Any]:
    require(np.iterable(values) and not isinstance(values, str | dict | set), field, type(values).__name__, "a sequence")
    listed = list(values)
    require(bool(listed), f"the number of {field}", 0, "at least 1")
    return listed


def _as_tensor(field: str, vector: Vector) -> Tensor:
    require(isinstance(vector, Tensor | np.ndarray), field, type(vector).__name__, "flattened to one NumPy array or tensor")
    dtype = str(vector.dtype).removeprefix("torch.")
    require(dtype in DTYPE_NAMES, f"the dtype of {field}", dtype, f"one of {', '.join(DTYPE_NAMES)}")
    require(0 not in vector.shape, f"the shape of {field}", tuple(vector.shape), "(d,) with d at least 1")
    if isinstance(vector, Tensor):
        return vector.detach().cpu().to_dense()
    return torch.from_numpy(np.require(vector, requirements=["C_CONTIGUOUS", "WRITEABLE"]))


def _checked_rows(vectors: Sequence[Vector], shapes: Sequence[tuple[int, ...]] | None) -> list[Tensor]:
    rows = [_as_tensor(f"vectors[{i}]", vector) for i, vector in enumerate(vectors)]
    if shapes is None:
        dimension = statistics.mode(row.numel() for row in rows)
        source = "most vectors"
    else:
        dimension = sum(map(math.prod, shapes))
        source = "the shapes or earlier rounds"
    for i, row in enumerate(rows):
        require(row.shape == (dimension,), f"the shape of vectors[{i}]", tuple(row.shape), f"({dimension},) to fit {source}")
    return rows


def _checked_shapes(shapes: Iterable[Sequence[int]]) -> list[tuple[int, ...]]:
    listed = _listed("shapes", _plain(shapes))
    for i, shape in enumerate(listed):
        require(isinstance(shape, Sequence), f"shapes[{i}]", type(shape).__name__, "a tuple, such as (10, 784)")
        require(all(isinstance(side, Integral) and int(side) >= 0 for side in shape), f"shapes[{i}]", shape, "integers from 0")
    return [tuple(map(int, shape)) for shape in listed]


def _one_for_each(field: str, values: Iterable[Any], count: int) -> list[Any]:
    listed = _listed(field, values)
    require(len(listed) == count, f"the number of {field}", len(listed), f"{count}, one for each vector")
    return [_plain(value) for value in listed]


def _checked_sizes(sizes: Iterable[float] | None, count: int) -> list[float]:
    if sizes is None:
        return [1.0] * count
    listed = _one_for_each("sizes", sizes, count)
    for i, size in enumerate(listed):
        require(is_number(size) and 0 < size <= sys.float_info.max, f"sizes[{i}]", size, "a positive, finite number")
    return [float(size) for size in listed]


def _checked_nodes(nodes: Iterable[Hashable] | None, count: int) -> list[Hashable]:
    if nodes is None:
        return list(range(count))
    listed = _one_for_each("nodes", nodes, count)
    seen = set()
    for i, node in enumerate(listed):
        require(isinstance(node, Hashable) and node not in seen, f"nodes[{i}]", node, "a hashable id that no other vector has")
        seen.add(node)
    return listed
