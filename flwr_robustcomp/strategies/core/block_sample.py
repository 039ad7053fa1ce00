"""`BlockSample`, a few blocks of a model from which squared lengths can be estimated without bias, array by array."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple, Self

import numpy as np

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["BlockSample"]

_BLOCKS = 12
"""The most blocks in a sample, whatever the model's size."""

_BATCH_WIDTH = 1024
"""The width for `PackedUpdates.batches`, which then holds the sample of 256 updates at a time."""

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

    def of_vector(self, layout: Layout, vector: Floats) -> Matrix:
        """Return the sample of a vector of shape (d,), in float64."""
        parts = [
            vector[layout.compressed[array].start + places].astype(float) * self.scales[array]
            for array, places in self.places.items()
        ]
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
        masks = {array: _touched(round_, array, places, summed) for array, places in self.places.items()}
        sums = np.zeros((len(coefficients), sum(map(len, self.places.values()))))
        rows = slice(0, 0)
        for batch in packed.batches(_BATCH_WIDTH):
            rows = slice(rows.stop, rows.stop + len(batch))
            decoded = batch.decoded_at(self.places)  # (batch, n)
            for index, (array, columns) in enumerate(self.columns.items()):
                values = decoded[:, columns]
                mask = masks[array]
                if mask is not None:
                    values = values * mask[rows]
                weights = coefficients[:, rows, index]  # (k, batch)
                peaks = abs(weights).max(axis=1, keepdims=True).clip(min=np.finfo(float).tiny)  # to fit float32
                sums[:, columns] += self.scales[array] * peaks * ((weights / peaks).astype(values.dtype) @ values)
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


def _touched(round_: Round, array: int, places: Integers, summed: Collection[int]) -> Mask | None:
    """Mark the places in an array that lie in each update's non-zero rows, shape (m, places); None for all.

    Decoded blocks of `Arraywise` have noise in the other rows. A sum clears it only where none of the ``summed`` has a value.
    """
    is_whole = round_.spans[0].name is None
    span = 0 if is_whole else array
    compressor = round_.spans[span].compressor
    if not isinstance(compressor, Arraywise):
        return None
    payloads = [update.payloads[span] for update in round_.updates]
    masks = [compressor.coded(payload).rows if compressor.is_own(payload) else None for payload in payloads]
    if all(mask is None for mask in masks):
        return None
    rows = compressor.form(payloads[0]).blocks.rows
    within = array if is_whole else 0
    first_row, end_row = np.append(rows.firsts, len(rows))[within : within + 2]
    width = math.prod(round_.layout.shapes[array]) // (end_row - first_row)
    read_rows, row_of_place = np.unique(first_row + places // width, return_inverse=True)
    touched = np.array([np.ones(len(read_rows), np.bool_) if mask is None else mask[read_rows] for mask in masks])
    is_summed = np.array([node in summed for node in round_.nodes])
    touched[is_summed] = touched[is_summed].any(axis=0)
    if touched.all():
        return None
    return touched[:, row_of_place]
