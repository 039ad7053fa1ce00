"""`DenseLayer`, the first dense layer of a model, whose rows the trigger screen reads."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.defence.packed_updates import PackedUpdates
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.input_profiles import bias_offset, has_inputs_first
from flwr_robustcomp.randomness import generator

_ROWS = 64
"""So many consecutive outputs are read."""

_MOST_READ = 1 << 21
"""The most entries of an update that are kept."""


@dataclass(frozen=True)
class DenseLayer:
    """A matrix of weights and its bias, by their indices among the compressed arrays."""

    name: str  # of the weights
    weight: int
    bias: int
    inputs: int
    outputs: int
    inputs_first: bool  # whether it is stored as in Keras
    reads_feature_maps: bool  # whether it follows a convolution without global pooling
    rows: slice  # the outputs to read

    @classmethod
    def first_in(cls, round_: Round, fewest: int, seed: int) -> Self | None:
        """Return the first layer that most nodes train, with ``fewest`` outputs and twice as many inputs, or more.

        It must stand next to a bias, which tells it from an embedding. The last matrix is left out, because its inputs
        encode the labels. The ``seed`` draws the rows.
        """
        shapes = round_.layout.shapes
        inputs_first = has_inputs_first(shapes)
        offset = bias_offset(shapes)
        for weight in [array for array, shape in enumerate(shapes) if len(shape) > 1][:-1]:
            if len(shapes[weight]) > 2:
                continue
            outputs, inputs = shapes[weight][:: -1 if inputs_first else 1]
            count = cls.rows_read(outputs)
            neighbours = (weight + offset, weight - offset)
            beside = [array for array in neighbours if array >= 0 and tuple(shapes[array]) == (outputs,)]
            if not beside or outputs < fewest or inputs < 2 * fewest or inputs * count > _MOST_READ:
                continue
            if 2 * np.count_nonzero(round_.array_norms()[:, weight]) > len(round_):
                start = int(generator(seed, "dense layer").integers(outputs - count + 1))
                name = round_.layout.compressed[weight].name
                kernels = [shape for shape in shapes[:weight] if len(shape) > 2]
                channels = kernels[-1][-1 if inputs_first else 0] if kernels else inputs
                reads_maps = 1 < channels < inputs and inputs % channels == 0
                return cls(name, weight, beside[0], inputs, outputs, inputs_first, reads_maps, slice(start, start + count))
        return None

    @staticmethod
    def rows_read(outputs: int) -> int:
        """Return how many of a layer's outputs are read."""
        return min(outputs, _ROWS)

    def weights_in(self, model: Mapping[str, Tensor]) -> Tensor:
        """Return the layer's weights in at least float32, shape (outputs, inputs); not to be written to."""
        return self._matrix(model[self.name])

    def _matrix(self, weights: Tensor) -> Tensor:
        weights = weights.to(torch.promote_types(weights.dtype, torch.float32))
        return weights.T if self.inputs_first else weights

    def as_stored(self, weights: Tensor, dtype: torch.dtype) -> Tensor:
        """Undo `weights_in`."""
        return (weights.T if self.inputs_first else weights).to(dtype).contiguous()

    def readout(self, round_: Round) -> Matrix:
        """Return the product of the matrices that follow, from the ``rows`` to the model's outputs; shape (classes, rows)."""
        product = None
        for slot in reversed(round_.layout.compressed[self.weight + 1 :]):
            if len(slot.shape) == 2:
                matrix = self._matrix(round_.model[slot.name]).numpy()
                product = product @ matrix if product is not None and product.shape[1] == len(matrix) else matrix
        if product is None or product.shape[1] != self.outputs:
            return np.eye(self.rows_read(self.outputs))
        return np.nan_to_num(product[:, self.rows].astype(np.float64), posinf=0, neginf=0)

    def read(self, updates: PackedUpdates) -> tuple[Floats, Floats]:
        """Return the ``rows`` of m updates: of the weights, shape (m, rows, inputs), and of the bias, shape (m, rows)."""
        rows = range(self.rows.start, self.rows.stop)
        if self.inputs_first:
            places = np.add.outer(self.outputs * np.arange(self.inputs), rows)
            batches = updates.batches(self.inputs * self.outputs)  # the rows are spread over all blocks
            columns = np.vstack([batch.decoded_at({self.weight: places.ravel()}) for batch in batches])
            weights = columns.reshape(-1, *places.shape).swapaxes(1, 2)
        elif self.weight in updates.folding.arrays:
            places = np.arange(rows.start * self.inputs, rows.stop * self.inputs)
            weights = updates.decoded_at({self.weight: places}).reshape(-1, len(rows), self.inputs)
        else:
            (weights,) = updates.decoded_rows({self.weight: rows})
        return _finite(weights), _finite(updates.decoded_at({self.bias: np.array(rows)}))


def _finite(values: Floats) -> Floats:
    """Return the values with zeros for those of a hostile update that have overflowed as they were decoded."""
    return values if math.isfinite(values.sum()) else np.nan_to_num(values, posinf=0, neginf=0)
