"""The fate of each node in each round: kept, trimmed, rejected or late."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from flwr_robustcomp.records.record import RoundRecord, node_names

__all__ = ["Fates", "Span", "fates_of", "node_labels"]

_MOST = 40
"""Rows that can be told apart on a page; of more nodes, only those that were left out most often are shown."""


@dataclass(frozen=True)
class Span:
    """Consecutive rounds in which a node met the same fate.

    Attributes
    ----------
    node : str
        Its name.
    first, last : int
        The rounds, both included.
    fate : {"trimmed", "rejected", "late"}
        By a filter, by screening, or because its reply came after the round.
    """

    node: str
    first: int
    last: int
    fate: str


@dataclass(frozen=True)
class Fates:
    """A run, node by node.

    Attributes
    ----------
    name, title : str
        What its file is called, and what stands over the panel.
    names : sequence of str
        The nodes shown, Byzantine ones first.
    rounds : int
        Rounds 1 to this one.
    spans : sequence of Span
        When a node was left out; in all other rounds its update was kept, or it was not asked.
    others : int
        Nodes that are not shown.
    """

    name: str
    title: str
    names: Sequence[str]
    rounds: int
    spans: Sequence[Span]
    others: int = 0

    @property
    def legend(self) -> list[tuple[str, int]]:
        """Nothing: the panel has a legend of its own, which is the same everywhere."""
        return []

    @property
    def description(self) -> str:
        """The panel in words."""
        counts = Counter({name: 0 for name in self.names})
        for span in self.spans:
            counts[span.node] += span.last - span.first + 1
        summary = "; ".join(f"{name}: {count}" for name, count in counts.items() if count)
        return f"{self.title}: rounds of {self.rounds} in which each node was left out. {summary or 'None was'}."

    @property
    def notes(self) -> list[str]:
        """What the panel does not show."""
        return [f"{self.others} other nodes, left out less often or never, are not shown."] if self.others else []


def fates_of(
    records: Sequence[RoundRecord], nodes: int, byzantine: Collection[int] = (), *, name: str = "nodes", title: str = "Nodes"
) -> Fates:
    """Return what became of each node.

    Parameters
    ----------
    records : sequence of RoundRecord
        Of one run, in order; round 0, which trains nobody, is passed over.
    nodes : int
        How many there are, numbered from 0 as in the records.
    byzantine : collection of int
        Those that are known to lie; their names say so.
    name, title : str
        Of the panel.

    Examples
    --------
    >>> told = fates_of([{"round": 1, "trimmed": [2]}, {"round": 2, "trimmed": [2], "rejected": {"0": "not finite"}}], 3, {2})
    >>> told.names
    ['2, Byzantine', '0', '1']
    >>> [(span.node, span.first, span.last, span.fate) for span in told.spans]
    [('2, Byzantine', 1, 2, 'trimmed'), ('0', 2, 2, 'rejected')]
    """
    left_out: dict[int, list[tuple[int, str]]] = {}
    trained = [record for record in records if record["round"] > 0]
    for record in trained:
        for fate, who in (
            ("trimmed", record.get("trimmed")),
            ("rejected", record.get("rejected")),
            ("late", record.get("late")),
        ):
            for node in map(int, who or ()):
                left_out.setdefault(node, []).append((record["round"], fate))
    every = {*range(nodes), *left_out}
    candidates = every if len(every) <= _MOST else {*byzantine, *left_out}
    often = sorted(candidates, key=lambda node: (-len(left_out.get(node, ())), node))
    shown = sorted(often[:_MOST], key=lambda node: (node not in byzantine, node))
    labels = node_labels(records)
    called = {node: labels.get(node, str(node)) + ", Byzantine" * (node in byzantine) for node in shown}
    spans = [span for node, label in called.items() for span in _joined(label, left_out.get(node, []))]
    return Fates(name, title, [*called.values()], trained[-1]["round"] if trained else 0, spans, len(every) - len(shown))


def node_labels(records: Sequence[RoundRecord]) -> dict[int, str]:
    """Return the roster's names by node, with the id where two nodes share a name or a name looks like an id."""
    names = node_names(records)
    uses = Counter(names.values())
    return {node: f"{name} ({node})" if uses[name] > 1 or name.isdecimal() else name for node, name in names.items()}


def _joined(node: str, met: Sequence[tuple[int, str]]) -> list[Span]:
    """Return the rounds of a node with neighbours of the same fate in one span."""
    spans: list[Span] = []
    for at, fate in met:
        if spans and spans[-1].last == at - 1 and spans[-1].fate == fate:
            spans[-1] = Span(node, spans[-1].first, at, fate)
        else:
            spans.append(Span(node, at, at, fate))
    return spans
