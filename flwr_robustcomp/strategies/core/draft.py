"""`Draft`, the next model while it is computed."""

from __future__ import annotations

import torch
from flwr.app import Array
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.coding.values import BAND
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.wire.npy import ArrayBuffer

__all__ = ["Draft"]


class Draft:
    """Collects a model's arrays. One that was computed in its `room` becomes an Array without a copy."""

    def __init__(self) -> None:
        self._rooms: dict[str, tuple[Tensor, ArrayBuffer]] = {}
        self._arrays: dict[str, Array | ArrayBuffer] = {}

    def room(self, name: str, like: Tensor) -> Tensor | None:
        """Return a tensor in which to compute an array; None if it is small, or will be computed in a wider dtype."""
        if like.numel() <= BAND or like.dtype not in (torch.float32, torch.float64):
            return None
        buffer = ArrayBuffer(tuple(like.shape), dtype_name(like.dtype))
        room = torch.from_numpy(buffer.view())
        self._rooms[name] = room, buffer
        return room

    def put(self, name: str, tensor: Tensor) -> None:
        """Keep an array's final values. Any tensor but its room may be overwritten afterwards."""
        room, buffer = self._rooms.pop(name, (None, None))
        self._arrays[name] = buffer if buffer is not None and tensor is room else wire.to_array(tensor)

    def finish(self) -> dict[str, Array]:
        """Return the Arrays. A room that is still in use elsewhere is copied."""
        return {name: array.finish() if isinstance(array, ArrayBuffer) else array for name, array in self._arrays.items()}
