"""The client's copy of the EF21 estimate, kept in place of a residual."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Self

from flwr.app import Array, ArrayRecord, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.clients.state.node_vector import NodeVector
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.packing.spans import Part
from flwr_robustcomp.protocol.ef21_estimate import ESTIMATE, Estimate, halved, mended, moved

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["FORMED", "KEPT", "SENT", "KeptEstimate"]

KEPT = NodeVector("robustcomp.estimate", "g", "Estimate")
"""g, which the server had when it last asked."""

FORMED = NodeVector("robustcomp.estimate.formed", "h", "Last update")
"""h, the update that the node formed last; kept where an estimate is mended in part (`mended`)."""

SENT = "robustcomp.estimate.sent"
"""Name of the ArrayRecord in `Context.state` with the payload that was sent last."""

_SENT_BEFORE = "robustcomp.estimate.sent-before"
"""The same of the payload before that one."""

_ROUND = ".round"
"""Behind these names: of the record that says in which round a payload was sent."""


class _Sent(TypedRecord):
    """Of the payload that a node keeps."""

    format: Literal[1] = 1
    round: int


@dataclass(frozen=True)
class KeptEstimate:
    """The estimate that node and server both have at the start of a round.

    Attributes
    ----------
    parts : sequence of Tensor, or None
        g, in the parts in which the update is compressed; None for zeros.
    name : Estimate
        What the reply says of g.
    partly : sequence of sequence of (slice, float)
        What of each part is mended in part only, and a for it.
    last : sequence of Tensor, or None
        h, the update that the node formed last, in the same parts.
    formed : list of Tensor
        The updates of this round that are the next h.

    Notes
    -----
    A node cannot know which of its replies were used. It keeps g as it was before the last reply, and the last two packed
    replies: a late one can count in the next round (`Arrivals.late`). From these it can make all vectors that the server may
    have. The server's message names one of them. If it names another, for one side was restored from a backup, both begin with
    nothing: that costs accuracy for some rounds, and is never wrong.

    *Unbiased compressors.* Sent is Q(x - h - a (g - h)), a being `mended`. For a = 1 that is Q(x - g), and h is not needed. If
    the last reply was lost, g is off by one more change of x. That is mended like all else.

    *Cost.* One dense vector and two packed ones in `Context.state`, and h where it is needed; a hash of at most three vectors a
    round.
    """

    parts: Sequence[Tensor] | None
    name: Estimate
    partly: Sequence[Sequence[tuple[slice, float]]]
    last: Sequence[Tensor] | None = None
    formed: list[Tensor] = field(default_factory=list)

    @classmethod
    def agreed(cls, message: Message, state: RecordDict, packing: Packing, layout: Layout, parts: Sequence[Part]) -> Self:
        """Return the estimate that a message names, or zeros where the node does not have that one.

        Parameters
        ----------
        message : Message
            The server's.
        state : RecordDict
            The node's; it is not changed.
        packing, layout
            Of the model.
        parts : sequence of Part
            Into which this round divides the update.
        """
        asked, partly = Estimate.told_by(message), [_mended_in_part(part) for part in parts]
        if asked is None or not asked.digest:
            return cls(None, Estimate(), partly)
        sizes = [part.stop - part.start for part in parts]
        before = KEPT.load_parts(state, sizes, layout.working_dtype)
        for reply in (SENT, None, _SENT_BEFORE):  # the likely one first: each costs a hash
            estimate = before if reply is None else _after(before, state, reply, packing, layout, parts)
            if estimate is not None and asked.half:
                estimate = [halved(part) for part in estimate]
            if estimate is not None and Estimate.of(estimate) == asked:
                estimate = [part.to(layout.working_dtype) for part in estimate]
                return cls(estimate, asked, partly, FORMED.load_parts(state, sizes, layout.working_dtype))
        return cls(None, Estimate(digest=asked.digest, anew=True), partly)

    def difference(self, x: Tensor, part: int) -> Tensor:
        """Return x - h - a (g - h), which is to be compressed, in the memory of x; for a = 1 it is x - g."""
        g = None if self.parts is None else self.parts[part]
        if any(self.partly):
            self.formed.append(x.clone())
        if g is not None:
            x.sub_(g)
        for local_span, a in self.partly[part]:
            if g is None:  # h is x itself: a whole update through Q would be too long, and mended as slowly
                x[local_span] *= a
            elif self.last is not None:
                x[local_span] += (1 - a) * (g[local_span] - self.last[part][local_span])
        return x

    def keep(self, sent: Mapping[str, Array], round_: int, content: RecordDict, state: RecordDict) -> None:
        """Name the estimate in a reply's content; remember it, and the packed arrays that are sent in this round."""
        content[ESTIMATE] = self.name.record()
        for vector, parts in ((KEPT, self.parts), (FORMED, self.formed)):
            state.pop(vector.record, None)
            if parts:
                state[vector.record] = vector.kept(*parts)
        for end in ("", _ROUND):
            if (last := state.get(SENT + end)) is not None:
                state[_SENT_BEFORE + end] = last
        state[SENT] = ArrayRecord(dict(sent))
        state[SENT + _ROUND] = _Sent(round=round_).record()


def _mended_in_part(part: Part) -> list[tuple[slice, float]]:
    shares = [(slice(span.start, span.stop), mended(span.compressor, span.shape)) for span in part.spans]
    return [(local_span, a) for local_span, a in shares if a is not None and a < 1]


def _after(
    before: Sequence[Tensor] | None, state: RecordDict, reply: str, packing: Packing, layout: Layout, parts: Sequence[Part]
) -> Sequence[Tensor] | None:
    """Return the estimate with a kept reply in it, read as the server reads it; None where that cannot be."""
    arrays = state.get(reply)
    if not isinstance(arrays, ArrayRecord):
        return None
    try:
        spans = packing.spans(layout, _Sent.read(state.get(reply + _ROUND)).round, reading=True)
        payloads = [
            wire.read_packed(arrays[span.name or wire.MODEL_ARRAY], span.compressor, span.shape, span.dtype) for span in spans
        ]
    except (KeyError, WireError):  # of another model, or of an app with another compressor
        return None
    updated = []
    for i, part in enumerate(parts):
        part_spans = slice(part.first, part.first + len(part.spans))
        updated.append(
            moved(None if before is None else before[i], payloads[part_spans], spans[part_spans], layout.working_dtype)
        )
    return updated
