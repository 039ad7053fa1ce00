"""`BlockSample`, a few blocks of a model from which squared lengths can be estimated without bias, array by array."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Self

import numpy as np

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.core.next_model import SumByArray
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["BlockSample"]

_BLOCKS = 8
"""The most blocks in a sample, whatever the model's size."""

_BATCH_WIDTH = 1024
"""The width for `PackedUpdates.batches`, which then decodes a block of 256 updates at a time."""

_LONGEST_DECODED = 1e15
"""A longer update is shortened for decoding, so that float32 does not overflow."""


class BlockSample(NamedTuple):
    """n coordinates of a model, in whole blocks. Each value is scaled by the root of how many blocks its own stands for."""

    places: Mapping[int, Integers]  # by ascending index of the array, ascending within it
    scales: Matrix  # (arrays,)

    @classmethod
    def draw(cls, layout: Layout, importance: Matrix, rng: np.random.Generator) -> Self:
        """Draw evenly spaced blocks, with chances in proportion to their arrays' ``importance``; or take all, if they are few.

        This is systematic sampling (Madow 1949). An array without importance is left out.
        """
        sizes = np.array([slot.stop - slot.start for slot in layout.compressed])
        counts = np.ceil(sizes / MAX_BLOCK)
        chances = _chances(importance / counts, counts)
        edges = np.append(0, np.cumsum(chances * counts))
        points = np.arange(rng.random(), edges[-1])
        arrays = edges.searchsorted(points, side="right") - 1
        blocks = np.minimum((points - edges[arrays]) // chances[arrays], counts[arrays] - 1).astype(int)
        places = {}
        for array in sorted({*arrays.tolist()}):
            starts = sorted({*(MAX_BLOCK * blocks[arrays == array]).tolist()})
            places[array] = np.concatenate([np.arange(start, min(start + MAX_BLOCK, sizes[array])) for start in starts])
        return cls(places, np.divide(1, np.sqrt(chances), out=np.zeros_like(chances), where=chances > 0))

    @property
    def columns(self) -> dict[int, slice]:
        """The slice of the n coordinates that lies in each array of the sample."""
        columns = {}
        start = 0
        for array, places in self.places.items():
            columns[array] = slice(start, start + len(places))
            start += len(places)
        return columns

    def of_vector(self, layout: Layout, vector: Floats | SumByArray) -> Matrix:
        """Return the sample of a vector of shape (d,), in float64."""
        parts = []
        for array, places in self.places.items():
            if isinstance(vector, SumByArray):
                entries = vector.arrays[array].at(places) * vector.scale
            else:
                entries = vector[layout.compressed[array].start + places]
            parts.append(entries.astype(float) * self.scales[array])
        return np.concatenate(parts)

    def of_sums(self, round_: Round, norms: Matrix, coefficients: Matrix, summed: Collection[int]) -> Matrix:
        """Return the samples of k weighted sums of a round's m updates, shape (k, n), in float64.

        ``coefficients`` has the shape (k, m, arrays of the sample). The updates have the ``norms``, and those of the nodes
        ``summed`` are read as the server's sum reads them.
        """
        shortening = _LONGEST_DECODED / np.maximum(norms, _LONGEST_DECODED)
        coefficients = coefficients / shortening[:, None]
        factors = np.outer(shortening, np.ones(len(self.scales)))
        packed = PackedUpdates(round_.layout, round_.spans, [update.payloads for update in round_.updates], factors)
        sources = packed.sources(self.places)
        strata = [stratum for stratum, _, _ in sources]
        row_masks = _RowMasks(round_, summed)
        sums = np.zeros((len(coefficients), sum(map(len, self.places.values()))))
        rows = slice(0, 0)
        for batch in packed.batches(_BATCH_WIDTH):
            rows = slice(rows.stop, rows.stop + len(batch))
            reader = batch.decoded(strata)
            for index, (array, columns) in enumerate(self.columns.items()):
                stratum, decoded_columns, unfolding = sources[index]
                weights = coefficients[:, rows, index]  # (k, batch)
                peaks = abs(weights).max(axis=1, keepdims=True).clip(min=np.finfo(float).tiny)
                weights = weights / peaks  # so that they fit float32
                blocks = (row_masks.cleared(next(reader), rows, array, part) for part in stratum.ranges)
                folded = np.hstack([weights.astype(values.dtype) @ values for values in blocks])
                sums[:, columns] += self.scales[array] * peaks * (folded.take(decoded_columns, axis=1) * unfolding)
        return sums


def _chances(importance: Matrix, counts: Matrix) -> Matrix:
    """Return the chance of each array's blocks, given the ``importance`` of one and their ``counts``. None is above 1."""
    chances = np.zeros_like(importance)
    is_open = importance > 0
    while is_open.any():
        blocks_left = max(1.0, _BLOCKS - counts[chances == 1].sum())
        chances[is_open] = np.minimum(1, blocks_left * (importance[is_open] / (importance @ (counts * is_open))))
        if counts[is_open].sum() <= blocks_left:
            chances[is_open] = 1
        if (chances[is_open] < 1).all():
            break
        is_open &= chances < 1
    return chances


class _RowMasks:
    """The non-zero rows of a round's updates. Decoded blocks of `Arraywise` have noise in the other rows.

    The server's sum clears that noise only in the rows that none of the ``summed`` nodes has changed.
    """

    def __init__(self, round_: Round, summed: Collection[int]) -> None:
        self._round = round_
        self._is_summed = np.array([node in summed for node in round_.nodes])
        self._masks: dict[int, list[Mask | None]] = {}  # by span

    def cleared(self, values: Floats, updates: slice, array: int, part: slice) -> Floats:
        """Return some updates' decoded ``values`` in a part of an array, without that noise."""
        span = array
        array_in_span = 0
        if self._round.spans[0].name is None:
            span = 0
            array_in_span = array
        compressor = self._round.spans[span].compressor
        if not isinstance(compressor, Arraywise):
            return values
        if span not in self._masks:
            payloads = (update.payloads[span] for update in self._round.updates)
            self._masks[span] = [compressor.coded(each).rows if compressor.is_own(each) else None for each in payloads]
        masks = self._masks[span]
        if all(mask is None for mask in masks):
            return values
        blocks = compressor.form(self._round.updates[0].payloads[span]).blocks
        coordinates = blocks.edges[array_in_span] + np.arange(part.start, part.stop)
        row_of = blocks.rows.edges.searchsorted(coordinates, side="right") - 1
        rows = slice(row_of[0], row_of[-1] + 1)
        touched = np.ones((len(masks), rows.stop - rows.start), np.bool_)
        for of_update, mask in zip(touched, masks, strict=True):
            if mask is not None:
                of_update[:] = mask[rows]
        touched[self._is_summed] = touched[self._is_summed].any(axis=0)
        if touched.all():
            return values
        return np.asarray(values * touched[updates].take(row_of - rows.start, axis=1))
