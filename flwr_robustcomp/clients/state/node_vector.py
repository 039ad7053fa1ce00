"""Storage of a vector, such as a residual or a momentum, in a node's `Context.state` between rounds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.wire.flower import LOG

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["NodeVector"]


@dataclass(frozen=True)
class NodeVector:
    """The location of a vector of shape (d,) in `Context.state`, with methods to load and serialise it.

    Parameters
    ----------
    record : str
        Name of its ArrayRecord.
    key : str
        Name of its Array, or of the first Array if it is stored in parts.
    what : str
        A label for log messages.
    """

    record: str
    key: str
    what: str

    def load(self, state: RecordDict, size: int, dtype: torch.dtype) -> Tensor | None:
        """Return the stored vector, which must not be modified, or None if there is none.

        A vector of another size or dtype (the model changed, or the state is another app's) is dropped with a warning.
        """
        parts = self.load_parts(state, [size], dtype)
        return None if parts is None else parts[0]

    def load_parts(self, state: RecordDict, sizes: Sequence[int], dtype: torch.dtype) -> Sequence[Tensor] | None:
        """Return the stored vector in read-only pieces of these sizes; None if it is missing or has another size or dtype."""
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
        """Serialise a vector, given as consecutive pieces, as the ArrayRecord for the node's state, one Array per piece."""
        return self.record_of([wire.to_array(part) for part in parts])

    def record_of(self, arrays: Sequence[Array]) -> ArrayRecord:
        """Return the ArrayRecord to store in the node's state for a vector whose consecutive pieces are already Arrays."""
        record = ArrayRecord()
        for n, array in enumerate(arrays):
            record[f"{self.key}.{n}" if n else self.key] = array
        return record
