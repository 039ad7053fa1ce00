"""Packed replies that need not fit into memory: what comes beyond a limit waits in a temporary file."""

from __future__ import annotations

import dataclasses
import functools
import math
import mmap
import os
import tempfile
from itertools import pairwise
from typing import IO, cast

from flwr_robustcomp.compressors import Payload
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.replies.update import Update

__all__ = ["Overflow"]


class Overflow:
    """Keeps the packed bytes of a round's updates: so many in memory, the others in one file without a name.

    Parameters
    ----------
    limit : float
        How many bytes stay in memory.

    Notes
    -----
    The file is mapped into memory once all replies are there. The system then reads what a sum or an inner product needs, and
    lets it go again. The file goes with the last payload that lies in it. If it cannot be written, because the disk is full for
    example, updates stay in memory and the log says so.
    """

    def __init__(self, limit: float) -> None:
        self._left = limit
        self._file: IO[bytes] | None = None
        self._ends: dict[int, list[int]] = {}

    def put(self, update: Update) -> Update:
        """Take an update; return what stays of it in memory until `get`."""
        payloads = [stored for payload in update.payloads for stored in (payload, *_derived(payload).values())]
        size = sum(len(payload.body) for payload in payloads)
        if size <= self._left or update.node_id in self._ends:  # a node that replies twice loses both replies
            self._left -= size
            return update
        try:
            self._ends[update.node_id] = self._write(payloads)
        except OSError as error:
            LOG.warning("packed replies stay in memory, whatever arrivals.memory_limit says: %s", error)
            self._left = math.inf
            return update
        return _with_bodies(update, [b""] * len(payloads))

    def get(self, update: Update) -> Update:
        """Return a whole update, given what `put` returned."""
        ends = self._ends.get(update.node_id)
        return update if ends is None else _with_bodies(update, [self._mapped[start:stop] for start, stop in pairwise(ends)])

    def close(self) -> None:
        """Let go of the file; updates that `get` returned keep it."""
        if self._file is not None:
            self._file.close()

    def _write(self, payloads: list[Payload]) -> list[int]:
        """Append the bytes to the file; return where the first payload begins and where each ends."""
        if self._file is None:
            self._file = tempfile.TemporaryFile(prefix="robustcomp-", buffering=0)
        ends = [self._file.seek(0, os.SEEK_END)]
        for payload in payloads:
            rest = memoryview(payload.body)
            while rest:  # a system writes two gigabytes at a time
                rest = rest[self._file.write(rest) :]
            ends.append(ends[-1] + len(payload.body))
        return ends

    @functools.cached_property
    def _mapped(self) -> bytes:
        """The file. A memoryview answers as bytes do, but for their methods, which no compressor calls."""
        file = cast("IO[bytes]", self._file)
        return cast("bytes", memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)))


def _derived(payload: Payload) -> dict[str, Payload]:
    """Return the payloads among a payload's notes: what it expands to can be far larger than what was sent."""
    return {name: note for name, note in payload.notes.items() if isinstance(note, Payload)}


def _with_bodies(update: Update, bodies: list[bytes]) -> Update:
    """Return an update with other bytes, in the order of `put`; all other notes go, and compressors find them out again."""
    rest, payloads = iter(bodies), []
    for payload in update.payloads:
        payloads.append(moved := dataclasses.replace(payload, body=next(rest)))
        moved.notes.update({name: dataclasses.replace(note, body=next(rest)) for name, note in _derived(payload).items()})
    return dataclasses.replace(update, payloads=tuple(payloads))
