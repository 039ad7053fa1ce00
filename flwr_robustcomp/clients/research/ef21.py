"""The client's copy of the EF21 estimate, kept in place of a residual."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Self

from flwr.app import ArrayRecord, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.clients.state.vectors import NodeVector
from flwr_robustcomp.clients.uplink import Compressed, Memory, Records
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Part
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.migrations.node_state import upgraded_update
from flwr_robustcomp.wire.ef21 import ESTIMATE, Estimate, halved, mended, moved
from flwr_robustcomp.wire.typed_record import TypedRecord

if TYPE_CHECKING:
    from torch import Tensor


KEPT = NodeVector("robustcomp.estimate", "g", "Estimate")
"""Where a node stores its copy of the server's EF21 estimate g, as it was at the server's last request."""

FORMED = NodeVector("robustcomp.estimate.formed", "h", "Last update")
"""Where a node stores its previous update h. Only EF21 with an unbiased compressor (as in DASHA) needs it."""

SENT = "robustcomp.estimate.sent"
"""Name of the ArrayRecord in `Context.state` with the last compressed update sent, from which the EF21 estimate is rebuilt."""

_SENT_BEFORE = "robustcomp.estimate.sent-before"
"""Name of the ArrayRecord in `Context.state` with the node's second-to-last payload, in case the server applies it late."""

_ROUND = ".round"
"""Appended to the name of a stored compressed update, this names the state record with the round in which it was sent."""


class _Sent(TypedRecord):
    """The state record with the round in which a stored compressed update was sent; decoding it needs that round."""

    format: Literal[1] = 1
    round: int


@dataclass(frozen=True)
class KeptEstimate(Memory):
    """The client's copy of the EF21 estimate g that it shares with the server at the start of a round.

    Attributes
    ----------
    round_ : int
        The round of the request.
    parts : sequence of Tensor, or None
        g, split into parts, one for each group of arrays that is processed together; None for zeros.
    name : Estimate
        The digest of g, for the reply.
    partly : sequence of sequence of (slice, float)
        For each part, a (slice, a) pair per slice with an unbiased compressor; a < 1 is DASHA's momentum parameter (`mended`).
    last : sequence of Tensor, or None
        h, the node's previous update, in the same parts.
    formed : list of Tensor
        The parts of this round's update, which become the next h.

    Notes
    -----
    A node cannot know which of its replies the server used. It stores g as it was before the last reply, and the last two
    payloads, since a late reply can count in the next round (`Arrivals.late`). From these it rebuilds the g whose digest the
    server sends. If none matches, as after restoring a backup, both sides restart from zero, which costs only accuracy for some
    rounds.

    *Unbiased compressors.* For its update x the node compresses x - h - a (g - h), as in DASHA; a = 1 gives EF21's x - g, which
    needs no h. If a reply is lost, g misses that round's change in x, and later rounds correct this.

    *Cost.* One dense vector and two payloads in `Context.state`, plus h if needed; at most three vectors are hashed per round.
    """

    round_: int
    parts: Sequence[Tensor] | None
    name: Estimate
    partly: Sequence[Sequence[tuple[slice, float]]]
    last: Sequence[Tensor] | None = None
    formed: list[Tensor] = field(default_factory=list)

    @classmethod
    def agreed(cls, message: Message, packing: Packing, state: RecordDict, layout: Layout, parts: Sequence[Part]) -> Self:
        """Rebuild the server's EF21 estimate from the node's ``state``, which is only read.

        The request identifies the estimate by its hash; if nothing matches, it is all zeros. The result has one piece for each
        group of arrays in ``parts``.
        """
        round_ = round_of(message)
        asked = Estimate.told_by(message)
        partly = [_mended_in_part(part) for part in parts]
        if asked is None or not asked.digest:
            return cls(round_, None, Estimate(), partly)
        sizes = [part.stop - part.start for part in parts]
        before = KEPT.load_parts(state, sizes, layout.working_dtype)
        for reply in (SENT, None, _SENT_BEFORE):  # the likely one first: each costs a hash
            estimate = before if reply is None else _after(before, state, reply, packing, layout, parts)
            if estimate is not None and asked.half:
                estimate = [halved(part) for part in estimate]
            if estimate is not None and Estimate.of(estimate) == asked:
                estimate = [part.to(layout.working_dtype) for part in estimate]
                return cls(round_, estimate, asked, partly, FORMED.load_parts(state, sizes, layout.working_dtype))
        return cls(round_, None, Estimate(digest=asked.digest, anew=True), partly)

    def correct(self, x: Tensor, index: int) -> None:
        """Subtract the estimate g from the update x, in place.

        x covers only group number ``index`` of the model's arrays. For an unbiased compressor the result is x - h - a (g - h),
        as in DASHA, where h is the previous update and a in (0, 1] depends on the compressor's variance.
        """
        g = None if self.parts is None else self.parts[index]
        if any(self.partly):
            self.formed.append(x.clone())
        if g is not None:
            x.sub_(g)
        for local_span, a in self.partly[index]:
            if g is None:  # take h = x: Q of the whole update would add a large, slowly corrected error
                x[local_span] *= a
            elif self.last is not None:
                x[local_span] += (1 - a) * (g[local_span] - self.last[index][local_span])

    def keep(self, compressed: Compressed, content: RecordDict, state: Records) -> None:
        """Store the EF21 estimate and the compressed update in ``state``; put the estimate's hash in the reply."""
        content[ESTIMATE] = self.name.record()
        for vector, parts in ((KEPT, self.parts), (FORMED, self.formed)):
            state.pop(vector.record, None)
            if parts:
                state[vector.record] = vector.kept(*parts)
        for end in ("", _ROUND):
            if (last := state.get(SENT + end)) is not None:
                state[_SENT_BEFORE + end] = last
        state[SENT] = ArrayRecord(compressed.arrays)
        state[SENT + _ROUND] = _Sent(round=self.round_).record()


def _mended_in_part(part: Part) -> list[tuple[slice, float]]:
    shares = [(slice(span.start, span.stop), mended(span.compressor, span.shape)) for span in part.spans]
    return [(local_span, a) for local_span, a in shares if a is not None and a < 1]


def _after(
    before: Sequence[Tensor] | None, state: RecordDict, reply: str, packing: Packing, layout: Layout, parts: Sequence[Part]
) -> Sequence[Tensor] | None:
    """Return the EF21 estimate ``before`` plus the compressed update stored as ``state[reply]``, or None if that is unreadable.

    Estimates have one piece for each group of arrays in ``parts``. ``before`` is None for zeros. A missing update gives None.
    """
    arrays = state.get(reply)
    if not isinstance(arrays, ArrayRecord):
        return None
    try:
        spans = packing.spans(layout, _Sent.read(state.get(reply + _ROUND)).round, reading=True)
        stored = [upgraded_update(arrays[span.name or wire.MODEL_ARRAY], span, layout.shapes) for span in spans]
        spans = tuple(span for _, span in stored)
        payloads = [wire.read_packed(array, span.compressor, span.shape, span.dtype) for array, span in stored]
    except (KeyError, WireError):  # of another model, or of an app with another compressor
        return None
    updated = []
    for i, part in enumerate(parts):
        part_spans = slice(part.first, part.first + len(part.spans))
        updated.append(
            moved(None if before is None else before[i], payloads[part_spans], spans[part_spans], layout.working_dtype)
        )
    return updated
