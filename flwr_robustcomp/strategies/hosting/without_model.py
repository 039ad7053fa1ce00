"""A round whose messages hold no model, as when a strategy first asks for statistics. There is no update to defend."""

from __future__ import annotations

import functools

from flwr.app import Message

from flwr_robustcomp.strategies.flower.dense_replies import error_replies
from flwr_robustcomp.strategies.flower.guards import odd_ones
from flwr_robustcomp.strategies.hosting.adapter import Combined, StrategyAdapter, reject
from flwr_robustcomp.strategies.hosting.attachments import not_finite
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies

__all__ = ["pass_on"]


def pass_on(
    adapter: StrategyAdapter, server_round: int, validated: ValidatedReplies, request: RoundRequest, policy: Policy, trim: int
) -> Combined:
    """Give the app's strategy the replies, of which ``trim`` may be Byzantine. If it raises, retry without the odd ones."""

    def replies() -> list[Message]:
        return [*(update.message for update in validated.accepted), *error_replies(validated.rejected, request.requests)]

    def attempt(*, may_retry: bool) -> Combined:
        shortfall = policy.shortfall(len(validated.accepted), validated.voters)
        if shortfall is not None:
            return Combined(skipped=shortfall, quorum=False)
        return adapter.attempt(functools.partial(adapter.aggregate_without_model, server_round, replies()), may_retry=may_retry)

    faulty = not_finite([update.message.content for update in validated.accepted], trim)
    reject(
        validated, {validated.accepted[index].node_id: "its numbers must be finite, as most replies' are" for index in faulty}
    )

    odd = odd_ones([update.message.content for update in validated.accepted])
    may_retry = 0 < len(odd) < len(validated.accepted) / 2
    undo = adapter.undoing(request.layout.dim, needed=may_retry)
    combined = attempt(may_retry=may_retry)
    if combined.raised is not None and may_retry:
        undo()
        why = combined.skipped
        reject(
            validated,
            {validated.accepted[i].node_id: f"its records differ from most, it {how}, and {why}" for i, how in odd.items()},
        )
        combined = attempt(may_retry=False)
    if combined.raised is not None:
        adapter.raise_if_own(
            combined.raised,
            lambda update: adapter.aggregate_without_model(server_round, [update.message] * len(request.nodes)),
            validated.accepted,
        )
    return combined
