"""`Terms`, the summands of a weighted and clipped sum of compressed updates, decoded one array at a time."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Self, cast

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.compressors.by_array import PackedArrays
from flwr_robustcomp.compressors.coding.masks import Floats, Mask
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.core.next_model import PackedSum, SumByArray, as_dense
from flwr_robustcomp.strategies.core.round import Outcome

__all__ = ["JoinedTerms", "Ranges", "Terms", "terms_of"]


@dataclass(frozen=True)
class Ranges:
    """The coordinate clipping of m updates: each array is multiplied by its factor, and then clipped to the bounds."""

    factors: Matrix  # (m, arrays)
    bounds: Floats  # (2, d)
    spared: Mask  # (m,): the updates that are only multiplied


@dataclass(frozen=True, eq=False)
class Terms(Mapping[int, Tensor]):
    """Maps the node ids of m updates to their summands, shape (d,). No summand is stored.

    ``weights``, shape (m, arrays), multiply the arrays after any clipping to the ``ranges``. ``common`` is a vector that
    belongs to no update, with each summand's share of it. ``scale`` multiplies everything.
    """

    updates: Sequence[Update]
    layout: Layout
    spans: Sequence[Span]
    weights: Matrix
    ranges: Ranges | None = None
    common: tuple[SumByArray, Matrix] | None = None
    scale: float = 1.0

    @classmethod
    def weighted(cls, updates: Sequence[Update], layout: Layout, spans: Sequence[Span], weights: Sequence[float]) -> Terms:
        """Return the summands of a sum without clipping, in which each update has one weight."""
        return cls(updates, layout, spans, np.outer(weights, np.ones(len(layout.compressed))))

    def array(self, node: int, number: int, scale: float = 1.0) -> Tensor:
        """Return ``scale`` times a node's summand in the compressed array at index ``number``, as a new flat tensor."""
        i, slot, ranges = self._indices[node], self.layout.compressed[number], self.ranges
        packed, within = (self._packed[0], number) if self.spans[0].name is None else (self._packed[number], 0)
        values = np.empty(slot.stop - slot.start, f"f{self.layout.working_dtype.itemsize}")
        weight, scale = float(self.weights[i, number]), float(scale * self.scale)
        with np.errstate(over="ignore", invalid="ignore"):  # a model that is not finite is refused
            if ranges is None:
                packed.decode(values, i, within, weight)
                values *= scale
            else:
                packed.decode(values, i, within, as_summed=True)
                values *= float(ranges.factors[i, number])
                if not ranges.spared[i]:
                    low, high = ranges.bounds[:, slot.start : slot.stop]
                    np.minimum(np.maximum(values, low, out=values), high, out=values)  # several times as fast as np.clip
                values *= scale * weight
            if self.common is not None:
                vector, shares = self.common
                values += float(scale * shares[i]) * vector.arrays[number].entries
        return torch.from_numpy(values)

    def __getitem__(self, node: int) -> Tensor:
        return torch.cat([self.array(node, number) for number in range(len(self.layout.compressed))])

    def __iter__(self) -> Iterator[int]:
        return iter(self._indices)

    def __len__(self) -> int:
        return len(self.updates)

    @functools.cached_property
    def _indices(self) -> dict[int, int]:
        return {update.node_id: i for i, update in enumerate(self.updates)}

    @functools.cached_property
    def _packed(self) -> list[PackedArrays]:
        shapes = self.layout.shapes
        return [
            PackedArrays(
                span.compressor,
                [update.payloads[index] for update in self.updates],
                shapes if span.name is None else shapes[index : index + 1],
            )
            for index, span in enumerate(self.spans)
        ]


@dataclass(frozen=True, eq=False)
class JoinedTerms(Mapping[int, Tensor]):
    """The summands of several sums. ``parts`` has each node's `Terms`, and a factor on its summand."""

    parts: Mapping[int, tuple[Mapping[int, Tensor], float]]

    def array(self, node: int, number: int, scale: float = 1.0) -> Tensor:
        """Return the same as `Terms.array`."""
        terms, factor = self.parts[node]
        return cast("Terms", terms).array(node, number, scale * factor)

    def itself(self) -> Self:
        """Return this object, for `Outcome.terms`."""
        return self

    def __getitem__(self, node: int) -> Tensor:
        terms, factor = self.parts[node]
        return factor * terms[node]

    def __iter__(self) -> Iterator[int]:
        return iter(self.parts)

    def __len__(self) -> int:
        return len(self.parts)


def terms_of(outcome: Outcome, kept: Iterable[int]) -> Mapping[int, Tensor]:
    """Return the summands of a step. If it is no sum, each of the ``kept`` nodes has the whole step."""
    step = outcome.step
    if isinstance(step, PackedSum):
        return Terms.weighted(step.updates, step.layout, step.spans, [step.scale * weight for weight in step.weights])
    if outcome.terms is None:
        return dict.fromkeys(kept, as_dense(step))
    return outcome.terms()
