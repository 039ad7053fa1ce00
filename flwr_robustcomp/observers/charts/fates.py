"""Chart data on each node's fate and weight over the rounds."""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import ClassVar

from flwr_robustcomp.observers.records.record import RoundRecord, node_names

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


_ROWS, _COLUMNS = 100, 40
"""The largest chart. It shows the nodes furthest from an equal share, and averages the rounds that share a column."""

_BOUNDS = (0, 0.5, 0.8, 1.25, 2)
"""The largest weight of each colour but the last, in equal shares."""


class Weights(Fates):
    """A node-by-round chart in which the ``fate`` of a span is a range of weights."""

    subject: ClassVar[str] = "weight"
    colours: ClassVar[Mapping[str, str]] = {
        "0": "var(--s1)",
        "≤ 0.5": "var(--beaten)",
        "≤ 0.8": "var(--weak)",
        "about 1": "var(--holds)",
        "> 1.25": "var(--s2)",
        "> 2": "var(--s6)",
    }

    @property
    def description(self) -> str:
        """The chart's alt text: each node's last weight."""
        last = {span.node: span.fate for span in self.spans}
        return f"{self.title}: each node's last weight, in equal shares. {'; '.join(map(': '.join, last.items()))}."

    @property
    def notes(self) -> list[str]:
        """Footnotes on averaged rounds and on the nodes not shown."""
        notes = [f"A column is the mean of {math.ceil(self.rounds / _COLUMNS)} rounds."] if self.rounds > _COLUMNS else []
        return notes + ([f"{self.others} other nodes, nearer to an equal share, are not shown."] if self.others else [])


def relative_weights(records: Sequence[RoundRecord]) -> dict[int, dict[int, float]]:
    """Return the weights by node and round, as multiples of an equal share of that round. A trimmed update has none.

    Examples
    --------
    >>> relative_weights([{"round": 1, "node_weights": {"4": 0.75, "7": 0.25}}])
    {4: {1: 1.5}, 7: {1: 0.5}}
    """
    by_node: dict[int, dict[int, float]] = {}
    for record in records:
        if record["round"] and (recorded := record.get("node_weights")):
            weights = {int(node): weight for node, weight in recorded.items()} | dict.fromkeys(record.get("trimmed", ()), 0.0)
            equal = fmean(weights.values()) or 1.0
            for node, weight in weights.items():
                by_node.setdefault(node, {})[record["round"]] = weight / equal
    return by_node


def weights_of(records: Sequence[RoundRecord], byzantine: Collection[int], *, name: str, title: str) -> Weights | None:
    """Build the chart from a run's records, which must be in order; None if they hold no weights."""
    if not (weights := relative_weights(records)):
        return None
    unusual = sorted(weights, key=lambda node: -abs(fmean(weights[node].values()) - 1))
    called, rounds = row_labels(records, unusual[:_ROWS], byzantine), records[-1]["round"]
    spans = [span for node, label in called.items() for span in _spans(label, weights[node], rounds)]
    return Weights(name, title, [*called.values()], rounds, spans, len(weights) - len(called))


def _spans(label: str, weights: Mapping[int, float], rounds: int) -> Iterator[Span]:
    """Yield the stretches of one colour in a node's row, from its weights by round."""
    width = math.ceil(rounds / _COLUMNS)

    def level(column: range) -> str | None:
        known = [weights[number] for number in column if number in weights]
        return [*Weights.colours][bisect.bisect_left(_BOUNDS, fmean(known))] if known else None

    for fate, stretch in itertools.groupby((range(first, first + width) for first in range(1, rounds + 1, width)), level):
        if fate is not None:
            columns = list(stretch)
            yield Span(label, columns[0][0], min(columns[-1][-1], rounds), fate)
