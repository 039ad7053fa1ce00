"""The vectors that a node keeps between rounds, such as a residual or a momentum, and their reset when training starts afresh.

Reset a node's residual, momentum and gradient estimates when training starts afresh, in the same run or a later one. Flower
passes a node's state on from one run to the next in a series of runs. The later run keeps that state only if its server resumed
from a checkpoint, or if it begins with the model that the node evaluated last. State from rounds that a rollback has abandoned
is never kept.
"""

from __future__ import annotations

import contextlib
import functools
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.clients import research
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.containers import config_in
from flwr_robustcomp.wire.npy import stored_bytes
from flwr_robustcomp.wire.offer import BRANCH, RESUMED, TRAINING, offered

if TYPE_CHECKING:
    from torch import Tensor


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


_OF_ONE_TRAINING = ("robustcomp.residual", "robustcomp.momentum", *research.STATE_PREFIXES)
"""Name prefixes of the node's state records that are deleted when training restarts. Its model copy and privacy budget stay."""

RUN = "robustcomp.run"
"""Name of the record in a node's state with the id of its last training run and checksums of the models it last evaluated."""


@contextlib.contextmanager
def in_training(content: RecordDict, context: Context) -> Iterator[None]:
    """Wrap a training call, first clearing the node's residual, momentum and gradient estimates if training starts afresh.

    Afterwards, the node's state records the current run id. ``content`` is that of the server's request.
    """
    state = context.state
    if is_inherited(context):
        state.pop(TRAINING, None)  # each run counts its trainings from zero
        if not offered(content, RESUMED):
            state.pop(BRANCH, None)  # of another run's checkpoint
            if state.config_records[RUN].get("models") != _checksums(content):
                _clear(state)
    state.pop(RUN, None)
    number = offered(content, TRAINING)
    if isinstance(number, int) and number != config_in(state, TRAINING).get("number"):
        _clear(state)
        state[TRAINING] = ConfigRecord({"number": number})
    branch = str(offered(content, BRANCH) or "")
    if branch != config_in(state, BRANCH).get("id", ""):
        _clear(state)
        state[BRANCH] = ConfigRecord({"id": branch})
    try:
        yield
    finally:
        note_run(context)


def is_inherited(context: Context) -> bool:
    """Whether the node's training state, such as its residual, was written by an earlier run."""
    return RUN in context.state and context.state[RUN].get("id") != str(context.run_id)


def note_run(context: Context) -> None:
    """Tag the node's training state, if it has any, with the current run id."""
    state, note = context.state, {"id": str(context.run_id)}
    if any(name.startswith(_OF_ONE_TRAINING) for name in state) and state.get(RUN) != note:
        state[RUN] = ConfigRecord({"id": note["id"]})


def remember_model(content: RecordDict, context: Context) -> None:
    """Store the checksum of the model being evaluated, to recognise a later run that continues training from it."""
    if RUN in context.state and not is_inherited(context) and content.array_records:
        context.state[RUN] = ConfigRecord({"id": str(context.run_id), "models": _checksums(content)})


def _clear(state: RecordDict) -> None:
    for name in [name for name in state if name.startswith(_OF_ONE_TRAINING)]:
        del state[name]


def _checksums(content: RecordDict) -> list[int]:
    def checksum(record: ArrayRecord) -> int:
        return functools.reduce(lambda crc, item: zlib.crc32(item[1], crc), sorted(stored_bytes(record).items()), 0)

    return sorted(map(checksum, content.array_records.values()))
