"""Holds each node that chooses its model to one choice: the one that the defence judges, and that the app's strategy reads."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace

from flwr_robustcomp import wire
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.replies.checks import Update
from flwr_robustcomp.strategies.replies.validation import Group, RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.report import Reason
from flwr_robustcomp.wire.choice import Label
from flwr_robustcomp.wire.flower import with_content

__all__ = ["apply_choices"]

_KEY = Label("ArrayRecord", "", "")
"""The label of a reply whose model has the name of the chosen record."""


def apply_choices(validated: ValidatedReplies, request: RoundRequest, trim: int) -> RoundRequest:
    """Return the request with each node's chosen model and the groups. Reject the replies with a false label, in place.

    A node could otherwise be judged in a small group, and be averaged into a large one. An entry counts as a label if it names
    the choice in all but ``trim`` replies, or else in the most.

    A constant such as ``epochs = 1`` looks like a label if most nodes choose model 1, and the replies cannot tell which of the
    two the strategy reads. So a reply that has one true label only loses the entries that contradict it. A strategy that needs
    one of those raises, and that rejects the reply.
    """
    held = {update.node_id: _labels_of(update) for update in validated.accepted}
    counts = Counter(label for labels in held.values() for label in labels)
    enough = min(len(held) - trim, max(counts.values(), default=0))
    labels = {label for label, count in counts.items() if count >= enough}
    false = {update.node_id: labels - held[update.node_id] for update in validated.accepted if update.choice}
    reasons = {
        update.node_id: _why(update, min(wrong))
        for update in validated.accepted
        if (wrong := false.get(update.node_id)) and (wrong == labels or _KEY in wrong)
    }
    validated.reject(Reason.RECORDS, reasons)
    validated.accepted = [_without(update, false.get(update.node_id, set())) for update in validated.accepted]

    replied = [update for update in (*validated.accepted, *validated.abstentions) if update.choice]
    chosen = {update.node_id: request.choices[update.node_id][update.choice] for update in replied}
    nodes = defaultdict(set)
    for update in replied:
        nodes[update.choice].add(update.node_id)
    offered = {name: choice for choices in request.choices.values() for name, choice in choices.items()}
    groups = [Group(frozenset(nodes[name]), choice.model, is_chosen=True) for name, choice in offered.items()]
    return replace(
        request,
        personal={**request.personal, **chosen},
        groups=[*request.groups, *groups],
        labels={label.name for label in labels},
    )


def _labels_of(update: Update) -> set[Label]:
    if not update.choice:
        return set()
    labels = wire.choice.labels(update.message.content, update.choice)
    return labels | {_KEY} if update.key == update.choice else labels


def _without(update: Update, labels: set[Label]) -> Update:
    if not labels:
        return update
    return replace(update, message=with_content(update.message, wire.choice.without(update.message.content, labels)))


def _why(update: Update, label: Label) -> str:
    what = "the name of its model" if label == _KEY else f"its entry {printable(label.name, 64)!r}"
    return f"it trains {update.choice!r}, so {what} must say so, as in most replies"
