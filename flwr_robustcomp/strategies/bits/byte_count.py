"""`ByteCount`: the bytes of a run's messages, beside those that plain Flower would have sent."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from flwr.app import RecordDict

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.replies.checks import record_bytes
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.wire.flower import LOG

__all__ = ["ByteCount", "Bytes", "of_records", "of_replies"]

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
