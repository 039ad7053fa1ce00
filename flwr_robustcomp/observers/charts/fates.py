"""Chart data on the outcome of each node's update in each round: kept, trimmed, rejected or late."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from flwr_robustcomp.observers.records.record import RoundRecord, node_names

__all__ = ["Fates", "Span", "fates_of", "node_labels", "row_labels"]

_MOST = 40
"""The most nodes shown in a chart of excluded updates. If there are more, those excluded most often are shown."""


@dataclass(frozen=True)
class Span:
    """The rounds ``first`` to ``last``, inclusive, in which a node's update was excluded for the same reason.

    ``fate`` is the reason: "trimmed" by a filter, "rejected" by validation, "late", or late with a "stand-in".
    """

    node: str
    first: int
    last: int
    fate: str


@dataclass(frozen=True)
class Fates:
    """A chart of the rounds in which each node's update was excluded.

    Attributes
    ----------
    name, title : str
        The chart's file name and heading.
    names : sequence of str
        The labels of the nodes shown, Byzantine nodes first.
    rounds : int
        The last round; the chart starts at round 1.
    spans : sequence of Span
        The exclusions. In all other rounds the node's update was kept, or the node was not sampled.
    others : int
        The number of nodes not shown.
    """

    name: str
    title: str
    names: Sequence[str]
    rounds: int
    spans: Sequence[Span]
    others: int = 0

    subject: ClassVar[str] = "fate"
    colours: ClassVar[Mapping[str, str]] = {
        "trimmed": "var(--s1)",
        "rejected": "var(--s3)",
        "late": "var(--s4)",
        "stand-in": "var(--s0)",
    }

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The entries for the page's shared legend. There are none, since this chart draws its own legend."""
        return []

    @property
    def description(self) -> str:
        """The chart's alt text: the number of rounds in which each node was excluded."""
        counts = Counter({name: 0 for name in self.names})
        for span in self.spans:
            counts[span.node] += span.last - span.first + 1
        summary = "; ".join(f"{name}: {count}" for name, count in counts.items() if count)
        return f"{self.title}: rounds of {self.rounds} in which each node was left out. {summary or 'None was'}."

    @property
    def notes(self) -> list[str]:
        """A footnote that counts the nodes not shown, if there are any."""
        return [f"{self.others} other nodes, left out less often or never, are not shown."] if self.others else []


def fates_of(
    records: Sequence[RoundRecord], nodes: int, byzantine: Collection[int] = (), *, name: str = "nodes", title: str = "Nodes"
) -> Fates:
    """Build the chart of excluded updates by node and round from a run's records, which must be in order.

    ``nodes`` is the number of nodes, numbered from 0 as in the records. Those in ``byzantine`` are labelled as such. Round 0
    has no training, and is skipped.

    Examples
    --------
    >>> fates = fates_of([{"round": 1, "trimmed": [2]}, {"round": 2, "trimmed": [2], "rejected": {"0": "not finite"}}], 3, {2})
    >>> fates.names
    ['2, Byzantine', '0', '1']
    >>> [(span.node, span.first, span.last, span.fate) for span in fates.spans]
    [('2, Byzantine', 1, 2, 'trimmed'), ('0', 2, 2, 'rejected')]
    """
    left_out: dict[int, list[tuple[int, str]]] = {}
    trained = [record for record in records if record["round"] > 0]
    for record in trained:
        for fate, excluded in (
            ("trimmed", record.get("trimmed")),
            ("rejected", record.get("rejected")),
            ("late", record.get("late")),
            ("stand-in", {*map(int, record.get("staleness", ()))}.difference(record.get("trimmed", ()))),
        ):
            for node in map(int, excluded or ()):
                left_out.setdefault(node, []).append((record["round"], fate))
    every = {*range(nodes), *left_out}
    candidates = every if len(every) <= _MOST else {*byzantine, *left_out}
    often = sorted(candidates, key=lambda node: (-len(left_out.get(node, ())), node))
    called = row_labels(records, often[:_MOST], byzantine)
    spans = [span for node, label in called.items() for span in _joined(label, left_out.get(node, []))]
    return Fates(name, title, [*called.values()], trained[-1]["round"] if trained else 0, spans, len(every) - len(called))


def row_labels(records: Sequence[RoundRecord], nodes: Collection[int], byzantine: Collection[int]) -> dict[int, str]:
    """Return the label of each node's row in a chart, in the order of the rows: Byzantine nodes first."""
    labels, ordered = node_labels(records), sorted(nodes, key=lambda node: (node not in byzantine, node))
    return {node: labels.get(node, str(node)) + ", Byzantine" * (node in byzantine) for node in ordered}


def node_labels(records: Sequence[RoundRecord]) -> dict[int, str]:
    """Return each named node's display name by id. The id is appended if the name is shared, or is itself a number."""
    names = node_names(records)
    uses = Counter(names.values())
    return {node: f"{name} ({node})" if uses[name] > 1 or name.isdecimal() else name for node, name in names.items()}


def _joined(node: str, met: Sequence[tuple[int, str]]) -> list[Span]:
    """Merge a node's (round, outcome) pairs into spans of consecutive rounds with the same outcome."""
    spans: list[Span] = []
    for at, fate in met:
        if spans and spans[-1].last == at - 1 and spans[-1].fate == fate:
            spans[-1] = Span(node, spans[-1].first, at, fate)
        else:
            spans.append(Span(node, at, at, fate))
    return spans
