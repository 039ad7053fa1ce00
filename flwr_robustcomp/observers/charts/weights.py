"""Chart data on each node's weight over the rounds."""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import fmean
from typing import ClassVar

from flwr_robustcomp.observers.charts.fates import Fates, Span, row_labels
from flwr_robustcomp.observers.records.record import RoundRecord

__all__ = ["Weights", "relative_weights", "weights_of"]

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
