"""`CoordinateSample`, a secret choice of weights in which updates and models of different rounds can be compared."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple, Self

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Floats, Integers
from flwr_robustcomp.compressors.coding.values import as_tensor
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates, draw_blocks
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.replies.checks import Update

__all__ = ["CoordinateSample"]

_MOST_ARRAYS = 8
"""The sample comes from so many arrays, because each one costs time for every update, however little of it is read."""

_LARGEST = 1e15
"""Larger values count as zero, so that sums of squares stay finite in float32."""


class CoordinateSample(NamedTuple):
    """n coordinates of a model. Inner products of the values that it reads are in proportion to those of their arrays."""

    places: Integers  # (n,): ascending, in the concatenation of the compressed arrays
    scales: Floats  # (n,): the root of how many coordinates each stands for

    @classmethod
    def draw(cls, round_: Round, size: int, rng: np.random.Generator) -> Self:
        """Draw about ``size`` coordinates in whole blocks. An array's chance follows the square of its median update."""
        layout = round_.layout
        norms = np.median(round_.array_norms(), axis=0)
        priorities = norms / np.sqrt(rng.exponential(size=len(norms)))
        is_drawn = (norms > 0) & (priorities >= np.sort(priorities)[-_MOST_ARRAYS:][0])
        places = [np.zeros(0, np.int64)]
        scales = [np.zeros(0)]
        for array, ranges, weight in draw_blocks(layout.shapes, is_drawn, size, rng, len(round_)):
            for part in ranges:
                places.append(layout.compressed[array].start + np.arange(part.start, part.stop))
                scales.append(np.full(part.stop - part.start, np.sqrt(weight)))
        return cls(np.concatenate(places), np.concatenate(scales, dtype=np.float32))

    def take(self, columns: Integers) -> Self:
        """Return the sample with only these of its coordinates."""
        return self._replace(places=self.places[columns], scales=self.scales[columns])

    def ranges(self, round_: Round) -> list[slice]:
        """Return the range that each of its arrays has in the sample."""
        sizes = [places.size for _, places in self._by_array(round_)]
        return [slice(*ends) for ends in pairwise([0, *accumulate(sizes)])]

    def of_model(self, round_: Round) -> Floats:
        """Return the round's model, shape (n,)."""
        slots = round_.layout.compressed
        parts = [round_.model[slots[array].name].take(as_tensor(places)) for array, places in self._by_array(round_)]
        return self._scaled(np.concatenate([part.float().numpy() for part in parts]))

    def of_updates(self, round_: Round, updates: Sequence[Update]) -> Floats:
        """Return some of the round's updates as they were sent, shape (m, n)."""
        factors = np.ones((len(updates), len(round_.layout.shapes)))
        packed = PackedUpdates(round_.layout, round_.spans, [update.payloads for update in updates], factors)
        places = dict(self._by_array(round_))
        return self._scaled(np.vstack([batch.decoded_at(places) for batch in packed.batches()]))

    def _by_array(self, round_: Round) -> Iterator[tuple[int, Integers]]:
        """Yield the index of each array in the sample, and the places within it."""
        slots = round_.layout.compressed
        edges = self.places.searchsorted([slot.stop for slot in slots])
        for array, places in enumerate(np.split(self.places, edges[:-1])):
            if places.size:
                yield array, places - slots[array].start

    @np.errstate(over="ignore", invalid="ignore")
    def _scaled(self, values: Floats) -> Floats:
        scaled = values.astype(np.float32, copy=False)
        scaled *= self.scales
        scaled[~(abs(scaled) < _LARGEST)] = 0
        return scaled
