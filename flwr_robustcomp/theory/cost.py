"""The bytes that a round transfers in each direction, with and without compression."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from flwr_robustcomp.compressors import Arraywise, Compressor

__all__ = ["Cost", "Traffic", "downlink", "traffic", "uplink"]


@dataclass(frozen=True)
class Cost:
    """The bytes that one round transfers in one direction, summed over all nodes.

    Attributes
    ----------
    packed, dense : int
        Bytes of array data with and without compression. ``packed`` is an upper bound, provided that all arrays are compressed.
    bits : float
        Compressed bits per coordinate.
    """

    packed: int
    dense: int
    bits: float

    @property
    def ratio(self) -> float:
        """The compression ratio: uncompressed bytes over compressed bytes."""
        return self.dense / self.packed

    @property
    def worth_sending(self) -> int:
        """The most rounds a node can miss and still catch up more cheaply by compressed differences than by the dense model."""
        return (self.dense - 1) // self.packed


@dataclass(frozen=True)
class Traffic:
    """The bytes that one round transfers in both directions, summed over all nodes.

    Attributes
    ----------
    up, down : Cost
        The bytes of the nodes' updates, and of the model sent for training. Evaluation, not counted, sends the model again.
    """

    up: Cost
    down: Cost

    @property
    def packed(self) -> int:
        """The bytes of uplink and downlink together, after compression."""
        return self.up.packed + self.down.packed

    @property
    def ratio(self) -> float:
        """The compression ratio against dense FedAvg, over both directions together."""
        return (self.up.dense + self.down.dense) / self.packed


def uplink(compressor: Compressor, nodes: int, shape: Sequence[int], dtype: torch.dtype = torch.float32) -> Cost:
    """Return the bytes of one compressed update from each of ``nodes`` nodes."""
    compressor.check_shape(shape)
    d = math.prod(shape)
    size = compressor.quantised_size if isinstance(compressor, Arraywise) else compressor.body_size_of
    each = struct.calcsize(compressor.header) + size(shape, dtype)
    return Cost(nodes * each, nodes * d * dtype.itemsize, 8 * each / d)


def downlink(compressor: Compressor | None, nodes: int, shape: Sequence[int], dtype: torch.dtype = torch.float32) -> Cost:
    """Return the bytes of sending a model or model difference to ``nodes`` nodes; uncompressed if ``compressor`` is None."""
    if compressor is not None:
        return uplink(compressor, nodes, shape, dtype)
    dense = nodes * math.prod(shape) * dtype.itemsize
    return Cost(dense, dense, 8 * dtype.itemsize)


def traffic(
    up: Compressor, down: Compressor | None, nodes: int, shape: Sequence[int], dtype: torch.dtype = torch.float32
) -> Traffic:
    """Return the bytes of one round in both directions; ``down=None`` means a dense model."""
    return Traffic(uplink(up, nodes, shape, dtype), downlink(down, nodes, shape, dtype))
