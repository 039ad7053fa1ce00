"""The default downlink: a rounded model that nodes keep, then changes through `Arraywise`.

Changes remove the rounding error, and after them the replica no longer fits into ten bits. So that a newcomer can hold the
same bits as the others, all of them round it again: a change that costs a byte for each array.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from typing import Annotated, cast

import numpy as np
from flwr.app import ArrayRecord, RecordDict
from pydantic import Field
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.values import Values, values_in_bytes
from flwr_robustcomp.downlink.records import Names, Version, change_record
from flwr_robustcomp.downlink.replica import Change, Replaced, Replica, arraywise_change, change_to, lossy_arrays
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.strategies.downlink.ring import Ring, distance
from flwr_robustcomp.wire.rounded import Kind, nearest

__all__ = ["NegotiatedRing"]

_CHECKSUMS = "robustcomp.downlink.checksums"
"""Name of the record in a checkpoint."""


class _Checksums(TypedRecord):
    """Of each array of the last model, and what else the ring knows beside its changes."""

    arrays: Annotated[tuple[int, ...], Field(strict=False)] = ()
    lossy: Names = ()
    gap: float = 0.0  # ||w - v||
    rounded_at: Version = 0  # the last version that was rounded
    coded_at: Version = 0  # the last one whose change has an Array of `wire.rounded`


class NegotiatedRing(Ring):
    """A replica that is the model itself wherever that costs little: in small and frozen arrays, and after a jump."""

    in_use: Collection[int] = ()  # the versions that nodes hold, to be set before `advance`
    _checksums = _Checksums()

    def _note(self, **fields: object) -> None:
        self._checksums = self._checksums.model_copy(update=fields)

    @property
    def age(self) -> int:
        """How many changes the replica has had since it was rounded."""
        return self.replica.version - self._checksums.rounded_at

    def is_plain_since(self, version: int) -> bool:
        """Whether releases without `wire.rounded` can read the changes after a version."""
        return version >= self._checksums.coded_at

    def advance(self, model: Mapping[str, Tensor], step: float | None, whole: int) -> None:
        """Follow the model if it has moved, and keep only the changes that a node can use."""
        checksums = tuple(zlib.crc32(values_in_bytes(tensor.reshape(-1))) for tensor in model.values())
        if checksums == self._checksums.arrays:
            return
        resting = {name for name, now, last in zip(model, checksums, self._checksums.arrays, strict=False) if now == last}
        before = self.replica if self.replica.version else Replica.of(0, model)
        self._note(arrays=checksums, lossy=tuple(lossy_arrays(model, before, self.downlink.uncompressed, resting)))
        if not (usable := (self._digests.keys() - {0}).intersection(self.in_use)):
            self.replica = Replica.of(self.replica.version + 1, model)
            self._changes, self._digests = {}, {self.replica.version: self.replica.digest}
            self._note(gap=0.0)
            return
        super().advance(model, step, whole)
        for version in [version for version in self._changes if version < min(usable)]:  # one spare, for unsaved states
            del self._changes[version], self._digests[version - 1]

    def _change(self, model: Mapping[str, Tensor], step: float | None) -> tuple[Change, Replica]:
        for rung in self.downlink.rungs:
            compressor = cast("Arraywise", rung).for_round(2**32 - 1 - self.replica.version)  # no rotation of the uplink's
            change = arraywise_change(model, self.replica, compressor, self._checksums.lossy)
            replica = self.replica.after(change)
            gap = 0.0 if step is None else distance(model, replica.arrays)
            if step is None or gap <= self.downlink.lag * (step + self._checksums.gap):  # rounding may exceed many steps
                break
        else:
            change, gap = change_to(model, self.replica, None, ()), 0.0
            replica = self.replica.after(change)
        self._note(gap=gap)
        for name, part in change.items() if self._checksums.rounded_at else ():
            plain = isinstance(part, Replaced) and part.dtype == "float32" and _is_roundable(part.values, part.dtype)
            if plain and nearest(new := replica.values[name]).tobytes() == self.replica.values[name].tobytes():
                change[name] = Replaced(new, part.dtype, Kind.REST)
                self._note(coded_at=replica.version)
        return change, replica

    def roundable(self) -> list[str]:
        """Return the arrays that a whole model has rounded."""
        values, dtypes = self.replica.values, self.replica.dtypes
        return [name for name in self._checksums.lossy if _is_roundable(values[name], dtypes[name])]

    def whole(self, names: Collection[str]) -> ArrayRecord:
        """Return the replica with these arrays rounded."""
        values, dtypes = self.replica.values, self.replica.dtypes
        return change_record({n: Replaced(values[n], dtypes[n], Kind.VALUES if n in names else None) for n in values})

    def round(self, names: Collection[str], model: Mapping[str, Tensor]) -> None:
        """Make `whole` the next version."""
        change = {name: Replaced(nearest(self.replica.values[name]), self.replica.dtypes[name], Kind.ROUND) for name in names}
        self._append(change, replica := self.replica.after(change))
        self._note(rounded_at=replica.version, coded_at=replica.version, gap=distance(model, replica.arrays))

    def state(self) -> RecordDict:
        """Return what a checkpoint keeps."""
        return RecordDict({**super().state(), _CHECKSUMS: self._checksums.record()})

    def restore(self, state: RecordDict) -> None:
        """Go on from what `state` returned; from nothing if the checkpoint is of another downlink."""
        checksums = _Checksums.in_checkpoint(state, _CHECKSUMS)
        super().restore(RecordDict() if checksums is None else state)
        self._checksums = checksums or _Checksums()


def _is_roundable(values: Values, dtype: str) -> bool:
    """Whether an array is finite, well within the range of its dtype and of float32, and no table of integers."""
    largest = max(-float(values.min(initial=0)), float(values.max(initial=0)))
    if not values.ndim or not 1e-30 < largest < (6e4 if dtype == "float16" else 1e30):
        return largest == 0 and values.ndim > 0 and values.size > 0
    return any((part != np.rint(part)).any() for part in (values.flat[:64], values))
