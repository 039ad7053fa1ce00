"""`Savings`: the log's account of the bytes that a run below one bit really takes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.bits.byte_count import ByteCount
from flwr_robustcomp.strategies.bits.statistics import UpdateStatistics
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.wire.flower import LOG

__all__ = ["EARLY", "Savings"]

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
