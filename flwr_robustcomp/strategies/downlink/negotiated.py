"""The negotiated downlink: a plain dense model that nodes are asked to keep, then changes through `Arraywise`.

An array that is frozen later in a run is sent exactly once more. A change that a node cannot use is wasted, so a node that
keeps losing its state is sent changes ever more rarely.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Annotated, cast

from flwr.app import RecordDict
from pydantic import Field
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.values import values_in_bytes
from flwr_robustcomp.downlink import Downlink
from flwr_robustcomp.downlink.replica import Change, Replica, arraywise_change, change_to
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.strategies.downlink.ring import Ring, distance

__all__ = ["NegotiatedRing"]

_CHECKSUMS = "robustcomp.downlink.checksums"
"""Name of the record in a checkpoint."""


class _Checksums(TypedRecord):
    """Of each array of the last model."""

    arrays: Annotated[tuple[int, ...], Field(strict=False)] = ()


class NegotiatedRing(Ring):
    """A replica that is the model itself wherever that costs little: at first, in frozen arrays, and after a jump."""

    def __init__(self, downlink: Downlink) -> None:
        super().__init__(downlink)
        self.in_use: set[int] = set()  # the versions that nodes hold, to be set before `advance`
        self._checksums = _Checksums()
        self._resting: set[str] = set()

    def advance(self, model: Mapping[str, Tensor], step: float | None, whole: int) -> None:
        """Follow the model if it has moved, and keep only the changes that a node can use."""
        checksums = tuple(zlib.crc32(values_in_bytes(tensor.reshape(-1))) for tensor in model.values())
        if checksums == self._checksums.arrays:
            return
        self._resting = {name for name, now, last in zip(model, checksums, self._checksums.arrays, strict=False) if now == last}
        self._checksums = _Checksums(arrays=checksums)
        if not (usable := self.in_use & self._digests.keys() - {0}):
            self.replica = Replica.of(self.replica.version + 1, model)
            self._changes, self._digests = {}, {self.replica.version: self.replica.digest}
            return
        super().advance(model, step, whole)
        for version in [version for version in self._changes if version < min(usable)]:  # one spare, for unsaved states
            del self._changes[version], self._digests[version - 1]

    def _change(self, model: Mapping[str, Tensor], step: float | None) -> tuple[Change, Replica]:
        buffers = self.downlink.uncompressed
        for rung in self.downlink.rungs:
            compressor = cast("Arraywise", rung).for_round(2**32 - 1 - self.replica.version)  # no rotation of the uplink's
            change = arraywise_change(model, self.replica, compressor, buffers, self._resting)
            replica = self.replica.after(change)
            if step is None or distance(model, replica.arrays) <= self.downlink.lag * step:
                return change, replica
        change = change_to(model, self.replica, None, buffers)
        return change, self.replica.after(change)

    def state(self) -> RecordDict:
        """Return what a checkpoint keeps."""
        return RecordDict({**super().state(), _CHECKSUMS: self._checksums.record()})

    def restore(self, state: RecordDict) -> None:
        """Go on from what `state` returned; from nothing if the checkpoint is of another downlink."""
        checksums = _Checksums.in_checkpoint(state, _CHECKSUMS)
        super().restore(RecordDict() if checksums is None else state)
        self._checksums = checksums or _Checksums()
