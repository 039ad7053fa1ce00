"""Below one bit, bring all of a round's updates into one subspace, in which the server can compare and sum them packed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.strategies.replies.common import common_to_most
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened

__all__ = ["align"]


def align(screened: Screened, expected: RoundRequest, compressor: Arraywise) -> Subspace:
    """Repack the accepted updates that lie outside the majority's subspace, in place, and return that subspace.

    They come from a node that has missed the offer, or alone sends a large array exactly. So no attacker escapes the folding.
    """
    payloads = {
        index: update.payloads[0]
        for index, update in enumerate(screened.accepted)
        if expected.of(update.node_id).layout == expected.layout
    }
    subspace = _of_majority(compressor, expected.subspace, [*payloads.values()])
    for index, payload in payloads.items():
        if compressor.subspace_of(payload) != subspace:
            update = screened.accepted[index]
            screened.accepted[index] = replace(update, payloads=(compressor.moved(payload, subspace),))
            screened.norms.pop(update.node_id, None)
    return subspace


def _of_majority(compressor: Arraywise, offered: Subspace, payloads: Sequence[Payload]) -> Subspace:
    """Return the subspace that most payloads agree on, in each array and in the use of error feedback."""
    subspaces = [*map(compressor.subspace_of, payloads)]
    with_feedback = compressor.for_feedback().phase
    phase = offered.phase
    if 2 * sum(subspace.phase == with_feedback for subspace in subspaces) > len(subspaces):
        phase = with_feedback
    unfolded = common_to_most([set(subspace.unfolded) for subspace in subspaces])
    return offered._replace(phase=phase, unfolded=tuple(sorted(unfolded)))
