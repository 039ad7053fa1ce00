"""The bytes of a run's messages beside those of plain Flower, and the log's account of them below one bit."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Self

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.bits.statistics import UpdateStatistics
from flwr_robustcomp.strategies.replies.checks import record_bytes
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.wire.flower import LOG

_SMALL_SAVING = 4.0
"""The log explains a saving below this factor."""

_LARGE_SHARE = 1 / 4
"""It names a part that takes at least this share of the bytes."""

_MOST_PARTS = 64
"""Nodes choose the names of their records, so only the largest parts are followed."""


@dataclass(frozen=True)
class Bytes:
    """The bytes that some messages ``took``, those of ``plain`` Flower, and the ``uncompressed`` parts, by a description."""

    took: int = 0
    plain: int = 0
    uncompressed: Counter[str] = field(default_factory=Counter)

    def __add__(self, other: Bytes) -> Bytes:
        largest = Counter(dict((self.uncompressed + other.uncompressed).most_common(_MOST_PARTS)))
        return Bytes(self.took + other.took, self.plain + other.plain, largest)

    @property
    def saving(self) -> float:
        """How many times fewer bytes the messages took."""
        return self.plain / self.took if self.took else 1.0


def of_records(contents: Iterable[RecordDict]) -> Bytes:
    """Count records that travel as the app has made them. A record that is shared is measured once."""
    sizes: dict[int, int] = {}
    parts: Counter[str] = Counter()
    for content in contents:
        for name, record in content.items():
            if id(record) not in sizes:
                sizes[id(record)] = record_bytes(record)
            parts[_record(name)] += sizes[id(record)]
    return Bytes(parts.total(), parts.total(), parts)


def _record(name: str) -> str:
    return f"the record {printable(name, 64)!r}"


def of_replies(validated: ValidatedReplies, request: RoundRequest) -> Bytes:
    """Count a round's training replies. One that was rejected counts as it came on both sides."""
    updates = [update for update in (*validated.accepted, *validated.abstentions) if update.node_id not in validated.staleness]
    beside = of_records(update.message.content for update in (*updates, *validated.without_model))
    took = validated.bytes_received + validated.bytes_outside_arrays
    if not request.has_model:
        return Bytes(took, took, beside.uncompressed)
    model_bytes = sum(array.nbytes for array in request.model.values())
    saved = sum(model_bytes - update.model_bytes + sum(update.deflated.values()) for update in updates)
    for update in updates:
        beside.uncompressed.subtract({_record(name): size for name, size in update.deflated.items()})

    exact: Counter[str] = Counter()
    compressor = request.spans[0].compressor
    for update in updates:
        arrays = update.buffers | update.exact
        exact.update({name: array.nbytes for name, array in arrays.items() if array is not request.model.get(name)})
        if isinstance(compressor, Arraywise) and request.spans[0].name is None:
            slots = [request.layout.compressed[number] for number in compressor.coded(update.payloads[0]).exact]
            exact.update({slot.name: request.model[slot.name].nbytes for slot in slots})
    parts = {f"the array {printable(name, 64)!r}, which travels exactly": size for name, size in exact.most_common(_MOST_PARTS)}
    return Bytes(took, took + saved, beside.uncompressed + Counter(parts))


class ByteCount:
    """Sums the bytes of all training and evaluation since a run began or resumed, whatever became of the rounds."""

    def __init__(self) -> None:
        self.total = Bytes()
        self.last_round = Bytes()  # with the evaluation before it, which may have carried its model
        self.rounds = 0
        self._evaluation = Bytes()

    def add_training(self, messages: Bytes) -> None:
        """Count a training round."""
        self.total += messages
        self.rounds += 1
        self.last_round = self._evaluation + messages
        self._evaluation = Bytes()

    def add_evaluation(self, messages: Bytes) -> None:
        """Count an evaluation."""
        self.total += messages
        self._evaluation += messages

    def log_if_small(self) -> None:
        """Name the part that takes the bytes, if the saving is small."""
        total = self.total
        for part, size in total.uncompressed.most_common(1):
            if total.saving < _SMALL_SAVING and size >= _LARGE_SHARE * total.took > 0:
                LOG.info(
                    "The run took only %.1f times fewer bytes than plain Flower. At least %d %% of them were %s "
                    "(docs/guide/bits.md#what-saves-nothing)",
                    *(total.saving, min(100, 100 * size // total.took), part),
                )


EARLY = 3
"""The savings are logged after so many rounds, when both directions can be folded, and again at the end."""

_EXACT = "exact"


@dataclass(frozen=True)
class Savings:
    """The parts of a typical update, in words."""

    parts: tuple[str, ...] = ()

    @classmethod
    def of(cls, statistics: UpdateStatistics) -> Self:
        """Count the bytes of each array. Arrays with equal folds are listed together, under the name of the largest."""
        update = statistics.typical
        if update is None:
            return cls()
        layout = statistics.layout
        blocks = update.blocks
        quantised = np.bincount(blocks.arrays, blocks.sizes * update.sent, len(layout.shapes))
        exact = blocks.tails.lengths * blocks.touched_by(update.rows)[0]
        for array, entries in update.exact.items():
            exact[array] += entries.size
        planes = len(update.planes)
        sizes = quantised * planes / 8 + exact * layout.dtype.itemsize

        buffers = [slot for slot in layout.uncompressed if slot.name in statistics.sent_buffers]
        groups = {_EXACT: {slot.name: float(math.prod(slot.sides) * slot.dtype.itemsize) for slot in buffers}}
        for array in np.flatnonzero(sizes).tolist():
            name = layout.compressed[array].name
            folds = statistics.arrays[name].trace.folds if name in statistics.arrays else 1
            rate = _in_words(planes / folds) if quantised[array] else _EXACT
            groups.setdefault(rate, {})[name] = sizes[array]
        totals = {rate: sum(group.values()) for rate, group in groups.items()}
        largest = sorted(filter(totals.__getitem__, totals), key=totals.__getitem__, reverse=True)
        total = sum(totals.values())
        parts = (f"{totals[rate] / total:.1%} of an update's bytes are {rate}: {_names(groups[rate])}" for rate in largest)
        return cls(tuple(parts))

    def log(self, reports: Sequence[RoundReport], count: ByteCount) -> None:
        """Log the saving of the last round and of all rounds together, and which arrays take the bytes."""
        if not count.rounds:
            return
        last = reports[-1].round_
        LOG.info(
            "Round %d took %.1f times fewer bytes than plain Flower, and rounds %d to %d together %.1f times fewer",
            *(last, count.last_round.saving, reports[-min(count.rounds, len(reports))].round_, last, count.total.saving),
        )
        for part in self.parts:
            LOG.info("\t> %s", part)


def _in_words(bits: float) -> str:
    return "at 1 bit" if bits == 1 else f"at {bits:.3g} bits"


def _names(sizes: dict[str, float]) -> str:
    largest = repr(printable(max(sizes, key=sizes.__getitem__), 80))
    others = len(sizes) - 1
    if not others:
        return largest
    return f"{largest} and {others} other array{'s' * (others > 1)}"
