"""A vector that a node keeps between rounds, in the state that Flower keeps for it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.flower import LOG

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["NodeVector"]


@dataclass(frozen=True)
class NodeVector:
    """Where a vector of shape (d,) stands in `Context.state`.

    Parameters
    ----------
    record : str
        Name of its ArrayRecord.
    key : str
        Of its Array; of its first one, where it is kept in parts.
    what : str
        What it is, for the log.
    """

    record: str
    key: str
    what: str

    def load(self, state: RecordDict, size: int, dtype: torch.dtype) -> Tensor | None:
        """Return the vector, or None where there is none; it is not to be written to.

        One of another size or dtype (the model changed, or the state is another app's) is dropped with a warning.
        """
        parts = self.load_parts(state, [size], dtype)
        return None if parts is None else parts[0]

    def load_parts(self, state: RecordDict, sizes: Sequence[int], dtype: torch.dtype) -> Sequence[Tensor] | None:
        """Return the vector as `load` does, in parts of these sizes: without a copy where it was kept in such parts."""
        record = state.get(self.record)
        if not isinstance(record, ArrayRecord) or self.key not in record:
            return None
        parts = [wire.view_dense(array) for array in record.values()]
        kept, size = sum(part.numel() for part in parts), sum(sizes)
        if any(part.ndim != 1 for part in parts) or kept != size or any(part.dtype != dtype for part in parts):
            shape = tuple(parts[0].shape) if len(parts) == 1 else (kept,)
            LOG.warning("%s of shape %s and dtype %s dropped: the model has d = %d", self.what, shape, parts[0].dtype, size)
            return None
        return parts if [part.numel() for part in parts] == list(sizes) else torch.split(torch.cat(parts), list(sizes))

    def kept(self, *parts: Tensor) -> ArrayRecord:
        """Return the vector as it stands in a node's state, under ``record``: an Array for each part, in their order."""
        return self.record_of([wire.to_array(part) for part in parts])

    def record_of(self, arrays: Sequence[Array]) -> ArrayRecord:
        """Return the same of parts that are Arrays already."""
        record = ArrayRecord()
        for n, array in enumerate(arrays):
            record[f"{self.key}.{n}" if n else self.key] = array
        return record
