"""Replies to training messages without a model, as when a strategy asks for statistics. There is no update to defend."""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence

from flwr.app import Message

from flwr_robustcomp.strategies.flower.dense_replies import error_replies
from flwr_robustcomp.strategies.flower.guards import odd_ones
from flwr_robustcomp.strategies.hosting.adapter import Combined, StrategyAdapter
from flwr_robustcomp.strategies.hosting.attachments import not_finite
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.checks import Update
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.report import Reason

__all__ = ["odd_nodes", "pass_on", "spoilt"]


def spoilt(replies: Sequence[Update], model_keys: Collection[str], trim: int) -> dict[int, str]:
    """Return why to reject some of the replies, by node id. The round's updates, if any, stand under ``model_keys``."""
    contents = [update.message.content for update in replies]
    reasons = {replies[i].node_id: "its numbers must be finite, as most replies' are" for i in not_finite(contents, trim)}
    for update in replies:
        if not update.message.content.array_records.keys().isdisjoint(model_keys):  # it would bypass the defence
            reasons[update.node_id] = "it was sent no model, so its arrays must have another name than the updates"
    return reasons


def odd_nodes(replies: Sequence[Update]) -> dict[int, str]:
    """Return the nodes that may have broken a round of updates, and how they differ: those unlike most, or else all."""
    odd = odd_ones([update.message.content for update in replies])
    return {replies[index].node_id: how for index, how in (odd or dict.fromkeys(range(len(replies)), "has no model")).items()}


def pass_on(
    adapter: StrategyAdapter, server_round: int, validated: ValidatedReplies, request: RoundRequest, policy: Policy, trim: int
) -> Combined:
    """Give the app's strategy a round of such replies, ``trim`` of them Byzantine. If it raises, retry without the odd ones."""

    def replies() -> list[Message]:
        return [*(update.message for update in validated.accepted), *error_replies(validated.rejected, request.requests)]

    def attempt(*, may_retry: bool) -> Combined:
        shortfall = policy.shortfall(len(validated.accepted), validated.voters)
        if shortfall is not None:
            return Combined(skipped=shortfall, quorum=False)
        return adapter.attempt(functools.partial(adapter.aggregate_without_model, server_round, replies()), may_retry=may_retry)

    validated.reject(Reason.RECORDS, spoilt(validated.accepted, (), trim))

    odd = odd_ones([update.message.content for update in validated.accepted])
    may_retry = 0 < len(odd) < len(validated.accepted) / 2
    undo = adapter.undoing(request.layout.dim, needed=may_retry)
    combined = attempt(may_retry=may_retry)
    if combined.raised is not None and may_retry:
        undo()
        why = combined.skipped
        validated.reject(
            Reason.RECORDS,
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
