"""Reset a node's residual, momentum and gradient estimates when training starts afresh, in the same run or a later one.

Flower passes a node's state on from one run to the next in a series of runs. The later run keeps that state only if its server
resumed from a checkpoint, or if it begins with the model that the node evaluated last. State from rounds that a
rollback has abandoned is never kept.
"""

from __future__ import annotations

import contextlib
import functools
import zlib
from collections.abc import Iterator

from flwr.app import ArrayRecord, ConfigRecord, Context, RecordDict

from flwr_robustcomp.clients import research
from flwr_robustcomp.wire.flower.containers import config_in
from flwr_robustcomp.wire.npy import stored_bytes
from flwr_robustcomp.wire.offer import BRANCH, RESUMED, TRAINING, offered

__all__ = ["RUN", "in_training", "is_inherited", "note_run", "remember_model"]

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
