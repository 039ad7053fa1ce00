"""Replies to training messages without a model, as when a strategy asks for statistics. There is no update to defend."""

from __future__ import annotations

import functools

from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.strategies.flower.dense_replies import error_replies
from flwr_robustcomp.strategies.hosting.adapter import Combined, StrategyAdapter
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.attachments import not_finite
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies

__all__ = ["pass_on", "reject_spoilt"]


def reject_spoilt(validated: ValidatedReplies, request: RoundRequest, trim: int) -> None:
    """Reject such replies that are not finite, or that the strategy could take for one of the round's updates, in place."""
    replies = validated.without_model if request.has_model else validated.accepted
    contents = [update.message.content for update in replies]
    reasons = {replies[i].node_id: "its numbers and arrays must be finite" for i in not_finite(contents, trim)}
    model_keys = {update.key for update in validated.accepted}
    for update in validated.without_model:
        records = update.message.content.array_records
        if any(key in model_keys or not request.model.keys().isdisjoint(record) for key, record in records.items()):
            reasons[update.node_id] = "it was sent no model, so its records and arrays must have other names than the model's"
    validated.reject(Reason.RECORDS, reasons)


def pass_on(
    adapter: StrategyAdapter, server_round: int, validated: ValidatedReplies, request: RoundRequest, policy: Policy, trim: int
) -> Combined:
    """Give the app's strategy a round of such replies, ``trim`` of them Byzantine."""
    reject_spoilt(validated, request, trim)
    shortfall = policy.shortfall(len(validated.accepted), validated.voters)
    if shortfall is not None:
        return Combined(skipped=shortfall, quorum=False)
    replies = [*(update.message for update in validated.accepted), *error_replies(validated.rejected, request.requests)]
    return adapter.attempt(
        functools.partial(adapter.aggregate_without_model, server_round, replies), request, validated.accepted
    )
