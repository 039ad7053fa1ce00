"""Drops what a node kept for an earlier training: of the same run, or of an earlier run of the same series.

Flower hands a node's state on to the next run of a series. That run is the same training only if its server resumed from a
checkpoint, or if it begins with the model that the node evaluated last.
"""

from __future__ import annotations

import contextlib
import functools
import zlib
from collections.abc import Iterator

from flwr.app import ArrayRecord, ConfigRecord, Context, RecordDict

from flwr_robustcomp.wire.offer import RESUMED, TRAINING, offered

__all__ = ["in_training", "remember_model"]

_OF_ONE_TRAINING = ("robustcomp.residual", "robustcomp.momentum", "robustcomp.page", "robustcomp.estimate")
"""Replicas are named by digests, and spent privacy stays spent."""

_RUN = "robustcomp.run"
"""The record with the ``id`` of the run that made these vectors, and the checksums of the ``models`` evaluated since."""


@contextlib.contextmanager
def in_training(content: RecordDict, context: Context) -> Iterator[None]:
    """Let a node answer a training message without the vectors of other trainings, and note the run of those it leaves."""
    state = context.state
    last = state.pop(_RUN, None)
    if isinstance(last, ConfigRecord) and last.get("id") != str(context.run_id):
        state.pop(TRAINING, None)  # each run counts its trainings from zero
        if not offered(content, RESUMED) and last.get("models") != _checksums(content):
            _clear(state)
    number = offered(content, TRAINING)
    if isinstance(number, int) and number != state.config_records.get(TRAINING, ConfigRecord()).get("number"):
        _clear(state)
        state[TRAINING] = ConfigRecord({"number": number})
    try:
        yield
    finally:
        if any(name.startswith(_OF_ONE_TRAINING) for name in state):
            state[_RUN] = ConfigRecord({"id": str(context.run_id)})


def remember_model(content: RecordDict, context: Context) -> None:
    """Note the model that a node with vectors of this run evaluates, because the next run may go on from it."""
    run = str(context.run_id)
    if context.state.config_records.get(_RUN, ConfigRecord()).get("id") == run and content.array_records:
        context.state[_RUN] = ConfigRecord({"id": run, "models": _checksums(content)})


def _clear(state: RecordDict) -> None:
    for name in [name for name in state if name.startswith(_OF_ONE_TRAINING)]:
        del state[name]


def _checksums(content: RecordDict) -> list[int]:
    def checksum(record: ArrayRecord) -> int:
        return functools.reduce(lambda crc, name: zlib.crc32(record[name].data, crc), sorted(record), 0)

    return sorted(map(checksum, content.array_records.values()))
