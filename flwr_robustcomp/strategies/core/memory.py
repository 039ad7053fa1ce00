"""Node histories for the filters: an exponential moving average of the count sketches of each node's updates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors.packing.packing import decompress_spans
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS, Filter, Matrix
from flwr_robustcomp.strategies.core.round import Round

__all__ = [
    "MOST_NODES",
    "SKETCH_SIZE",
    "Memory",
    "checked_memory",
]

MOST_NODES = 1024
"""The server keeps a moving average of updates for at most this many nodes: 32 MB of memory and of checkpoint."""

_NEGLIGIBLE = 0.01
"""A node's moving average of updates is discarded when its total weight decays below this. A new update has weight 1."""


@dataclass(frozen=True)
class Memory:
    """The history of each node: an exponential moving average of count sketches of its updates, each of shape (k,).

    Each round multiplies every node's sum s_i and weight c_i by ``keep``. A participant then adds its sketch to s_i and 1 to
    c_i. The history is the mean s_i / c_i, so frequently sampled nodes do not have larger norms. For a node that always takes
    part, independent noise of variance sigma^2 falls to about sigma^2 (1 - keep) / (1 + keep).

    A node is forgotten when c_i < 0.01: with keep = 0.9, 44 rounds after a single update. Above 1,024 nodes the longest absent
    are evicted, but never a current participant. The history of a new or forgotten node is its current update.

    Histories are off by default. Honest non-IID nodes repeat themselves just as colluders do, colluders can change direction in
    each round, and every update must be decompressed for its sketch of 4,096 numbers.

    ``"over-time:directions"`` applies a filter to the histories, and can expose a slow drift. ``"fools-gold"`` downweights
    Sybils with similar histories, and therefore also honest IID nodes. Neither bounds the current update.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.strategies.core.memory import Memory
    >>> first = Memory(0.5).after({7: np.array([1.0, 0.0]), 8: np.array([0.0, 2.0])})
    >>> second = first.after({7: np.array([4.0, 0.0])})
    >>> second.gram([7, 8])
    array([[9., 0.],
           [0., 4.]])
    """

    keep: float  # the decay factor per round, in (0, 1)
    sums: Mapping[int, Matrix] = field(default_factory=dict)
    weights: Mapping[int, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        require(0 < self.keep < 1, "memory", self.keep, "in (0, 1)")

    def __len__(self) -> int:
        return len(self.sums)

    def after(self, sketches: Mapping[int, Matrix]) -> Self:
        """Return a copy with each node's new sketch added to its moving average. A new sketch length resets all averages."""
        size = next(iter(sketches.values())).size if sketches else None
        sums, weights = {}, {}
        for node, weight in self.weights.items():
            fits = size is None or self.sums[node].size == size
            if fits and (node in sketches or weight * self.keep >= _NEGLIGIBLE):
                sums[node], weights[node] = self.keep * self.sums[node], self.keep * weight
        for node, sketch in sketches.items():
            # Reinsert, so that the dicts stay ordered by last participation.
            sums[node], weights[node] = sums.pop(node, 0.0) + sketch, weights.pop(node, 0.0) + 1.0
        for node in [node for node in sums if node not in sketches][: max(0, len(sums) - MOST_NODES)]:
            del sums[node], weights[node]
        return replace(self, sums=sums, weights=weights)

    def after_round(self, round_: Round, seed: int) -> Self:
        """Return a copy in which the count sketch of each of the round's updates is added to its node's moving average.

        Updates are decoded one at a time, because the compressor's random rotation differs between rounds. A client that
        knows ``seed`` can hide from the sketch.
        """
        from flwr_robustcomp.compressors.ops.count_sketch import CountSketch  # noqa: PLC0415 - the default keeps no memory

        sketch, dtype = CountSketch(round_.layout.dim, SKETCH_SIZE, seed), round_.layout.working_dtype
        decoded = (decompress_spans(update.payloads, round_.spans, dtype).numpy() for update in round_.updates)
        return self.after(dict(zip(round_.nodes, map(sketch, decoded), strict=True)))

    def gram(self, nodes: Sequence[int]) -> Matrix:
        """Return the Gram matrix, shape (m, m), of the nodes' moving averages of sketched updates; each must have one."""
        rows = np.stack([self.sums[node] / self.weights[node] for node in nodes])  # (m, k)
        gram = rows @ rows.T
        return np.asarray((gram + gram.T) / 2)

    def rows(self) -> dict[str, Matrix]:
        """Return one vector per node, shape (1 + k,): the total weight, then the decayed sum of its sketches."""
        return {str(node): np.append(weight, self.sums[node]) for node, weight in self.weights.items()}

    def with_rows(self, state: Mapping[str, Tensor], size: int | None = None) -> Self:
        """Return a memory with the vectors of `rows`, or raise `ConfigurationError`. ``size`` is the sketches' length."""
        nodes = [_node(name) for name in state]
        length = next((row.numel() for row in state.values()), 1) - 1 if size is None else size
        most = 1 / (1 - self.keep) * (1 + 1e-9)  # the sum of a geometric series, with room for its rounding
        for name, row in state.items():
            subject = f"what is remembered of node {name}"
            fits = row.dtype == torch.float64 and tuple(row.shape) == (length + 1,) and length > 0
            require(fits, subject, f"{row.dtype} {tuple(row.shape)}", f"torch.float64 {(length + 1,)}")
            require(bool(torch.isfinite(row).all()), subject, "NaN or inf", "finite")
            require(0 < float(row[0]) <= most, f"the weight of node {name}", float(row[0]), f"in (0, {most:.3g}]")
        rows = dict(zip(nodes, state.values(), strict=True))
        sums = {node: row[1:].numpy().copy() for node, row in rows.items()}
        return replace(self, sums=sums, weights={node: float(row[0]) for node, row in rows.items()})


def _node(name: str) -> int:
    digits = name.isascii() and name.isdecimal() and len(name) <= 20
    if not digits or str(int(name)) != name or int(name) >= 2**64:
        raise ConfigurationError(f"a node that is remembered must be an integer in [0, 2**64), got {name[:20]!r}")
    return int(name)


SKETCH_SIZE = 4096
"""The length of an update's count sketch. A cosine near zero then has a standard error of at most 1/64."""


def checked_memory(memory: float | None, filters: Sequence[Filter]) -> Memory | None:
    """Return an empty `Memory` (each node's moving average of updates) that decays by ``memory``; None for 0 or None.

    Raises `ConfigurationError` if the decay is invalid, or if no filter uses the averages.
    """
    require(memory is None or (is_number(memory) and 0 <= memory < 1), "memory", memory, "in (0, 1), or None or 0 for none")
    if not memory:
        return None
    looking = [name for name, stage in FILTERS.items() if "history" in stage.looks_at]
    looked = any("history" in stage.looks_at for stage in filters)
    require(looked, "memory", memory, f"left out where no filter looks at histories, as {' and '.join(looking)} do")
    return Memory(memory)
