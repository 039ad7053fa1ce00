"""Holds each node that chooses its model to one choice: the one that the defence judges, and that the app's strategy reads."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import replace

from flwr_robustcomp import wire
from flwr_robustcomp.defence.update import Group, Update
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.wire.choice import Label

__all__ = ["apply_choices"]

_KEY = Label("ArrayRecord", "", "")
"""The label of a reply whose model has the name of the chosen record."""


def apply_choices(validated: ValidatedReplies, request: RoundRequest, trim: int) -> RoundRequest:
    """Return the request with each node's chosen model and the groups. Reject the replies with a false label, in place.

    A node could otherwise be judged in a small group, and be averaged into a large one. The ``request`` has the label's name.
    It must be true in each record in which all but ``trim`` replies, or else the most, have it.
    """
    held = {update.node_id: _labels_of(update, request.labels) for update in validated.accepted}
    counts = Counter(label for labels in held.values() for label in labels)
    enough = min(len(held) - trim, max(counts.values(), default=0))
    labels = {label for label, count in counts.items() if count >= enough}
    reasons = {
        update.node_id: _why(update, min(false))
        for update in validated.accepted
        if update.choice and (false := labels - held[update.node_id])
    }
    validated.reject(Reason.RECORDS, reasons)

    replied = [update for update in (*validated.accepted, *validated.abstentions) if update.choice]
    chosen = {update.node_id: request.choices[update.node_id][update.choice] for update in replied}
    nodes = defaultdict(set)
    for update in replied:
        nodes[update.choice].add(update.node_id)
    offered = {name: choice for choices in request.choices.values() for name, choice in choices.items()}
    groups = [Group(frozenset(nodes[name]), choice.model) for name, choice in offered.items()]
    return replace(request, personal={**request.personal, **chosen}, groups=[*request.groups, *groups])


def _labels_of(update: Update, names: Collection[str]) -> set[Label]:
    if not update.choice:
        return set()
    labels = wire.choice.labels(update.message.content, update.choice, names)
    return labels | {_KEY} if update.key == update.choice else labels


def _why(update: Update, label: Label) -> str:
    what = "the name of its model" if label == _KEY else f"its entry {printable(label.name, 64)!r}"
    return f"it trains {update.choice!r}, so {what} must say so, as in most replies"
