"""`MetricBound`, which keeps a minority of the nodes from setting a reported mean of their metrics.

Aggregation code gets the metrics as they were sent, and runs as often as without the bound. Its result is then compared with
the means of those metrics. So a mean is found under any name and in any code, and sums, maxima and all else stay as they are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from flwr_robustcomp.errors import printable
from flwr_robustcomp.roster import Roster, Site
from flwr_robustcomp.strategies.replies.common import RESERVED, Metrics
from flwr_robustcomp.strategies.replies.mean_limits import Floats, Reports, limits_of
from flwr_robustcomp.strategies.replies.metrics import agreed_metrics
from flwr_robustcomp.strategies.report import listed, node_label
from flwr_robustcomp.wire.flower import LOG

__all__ = ["MetricBound"]

_TOLERANCE = 1e-3
"""A result counts as a mean within this share of the mean magnitude, since an app may round it or use single precision."""


@dataclass(frozen=True)
class _Mean:
    """One way to average a metric's ``reports``, which come from the ``nodes``."""

    reports: Reports
    nodes: Sequence[int | None]
    value: Floats
    tolerance: Floats
    overflows: bool  # if it is computed as a sum of products

    @classmethod
    def of(cls, reports: Reports, nodes: Sequence[int | None]) -> _Mean:
        """Average the reports by their counts as sent, which no check has limited if the app overrides the aggregation."""
        counts = reports.counts
        weights = counts / counts.sum()
        tolerance = _TOLERANCE * np.abs(weights) @ np.abs(reports.values)
        overflows = not np.isfinite(np.abs(counts) @ np.abs(reports.values)).all()
        return cls(replace(reports, counts=np.clip(counts, 0, 2.0**53)), nodes, weights @ reports.values, tolerance, overflows)

    def distance(self, name: str, result: Floats) -> float | None:
        """Return how far a result is from this mean, or None if it is something else."""
        if result.shape != self.value.shape:
            return None
        errors = np.abs(result - self.value)
        is_close = np.isfinite(errors) & (errors <= self.tolerance)
        is_ruined = ~np.isfinite(result) & (name == self.reports.name or self.overflows)
        if not np.all(is_close | is_ruined):
            return None
        return float(np.sum(errors, where=is_close))


@dataclass
class MetricBound:
    """Bounds the means of one round's metrics, by `limits_of`. ``sent`` has them by node, and ``attackers`` nodes may lie."""

    sent: Mapping[int, Metrics] = field(default_factory=dict)
    attackers: int = 0
    roster: Roster = field(default_factory=Roster)
    names: Mapping[int, str] = field(default_factory=dict)  # for the log
    asked: int = 0  # how many nodes the round has asked, including those that failed
    _changes: dict[str, str] = field(default_factory=dict, init=False)  # in words, by the result's name

    def corrections(self, result: Mapping[str, Any], metrics: Sequence[Metrics], weight_key: str) -> dict[str, Any]:
        """Return new values for the entries of ``result`` that are means of the ``metrics``, and lie beyond their limits."""
        if not self.attackers or not result:
            return {}
        corrections = {}
        counts = [_count(client, weight_key) for client in metrics]
        with np.errstate(all="ignore"):  # the nodes choose the numbers
            agreed = agreed_metrics(metrics, weight_key)
            means = {name: list(self._means(name, values, counts, weight_key)) for name, values in agreed.items()}
            for name, value in result.items():
                entries = value if isinstance(value, list) else [value]
                if name.startswith(RESERVED) or not all(isinstance(entry, float) for entry in entries):
                    continue
                figure = np.array(entries, float)
                mean = _closest(name, figure, means.get(name, ()))
                if mean is None:
                    mean = _closest(name, figure, [other for others in means.values() for other in others])
                bounded = None if mean is None else self._bounded(name, figure, mean)
                if bounded is not None:
                    corrections[name] = bounded.tolist() if isinstance(value, list) else bounded.item()
        return corrections

    def log(self, method: str) -> None:
        """Log one line with both figures of the means that were replaced since the last call, if there are any."""
        if self._changes:
            changes = listed(list(self._changes.values()))
            LOG.warning("%s: bounded %s. See docs/reference/threat-model.md#reported-metrics", method, changes)
            self._changes = {}

    def _bounded(self, name: str, figure: Floats, mean: _Mean) -> Floats | None:
        """Return the figure with the entries beyond their limits replaced, and note that for the log; None if there is none."""
        reports = mean.reports
        attackers = min(self.attackers, (int(np.count_nonzero(reports.counts)) - 1) // 2)
        if attackers < 1:
            return None
        limits = limits_of(reports, attackers)
        stands = (limits.low <= figure) & (figure <= limits.high)
        stands |= np.isclose(figure, limits.bounded, rtol=_TOLERANCE, atol=0)
        if stands.all():
            return None
        entry = int(np.argmax(np.where(stands, -1, np.abs(figure - limits.bounded))))
        pulls = reports.counts * np.abs(reports.values[:, entry] - limits.bounded[entry])
        node = mean.nodes[int(np.argmax(np.where(reports.trusted, -1, pulls)))]
        words = repr(printable(name, 64))
        if len(figure) > 1:
            words += f"[{entry}]"
        words += f" to {limits.bounded[entry]:.6g} from Flower's {figure[entry]:.6g}"
        if node is not None:
            words += f" (mostly node {node_label(node, self.names)})"
        self._changes[name] = words
        return np.where(stands, figure, limits.bounded)

    def _means(self, name: str, values: Mapping[int, Any], counts: Sequence[float], weight_key: str) -> Iterator[_Mean]:
        """Yield the usual means of a metric's ``values``, by client: weighted or not, and with missing ones as zero or not."""
        senders = defaultdict(list)  # the app may have picked, reordered or edited the metrics
        for node, metrics in self.sent.items():
            senders[_count(metrics, weight_key), repr(metrics.get(name))].append(node)
        nodes: list[int | None] = []
        for client, count in enumerate(counts):
            alike = senders[count, repr(values.get(client))]
            nodes.append(alike.pop() if alike else None)
        sites = [Site() if node is None else self.roster[node] for node in nodes]
        trusted = np.array([site.trusted for site in sites], bool)
        sizes = np.array([site.examples or self.roster.smallest or 1 for site in sites], float)
        table = np.zeros((len(counts), np.size(next(iter(values.values())))))  # (m, entries)
        for client, value in values.items():
            table[client] = value
        are_integers = 2 * sum(map(_is_integer, values.values())) > len(values)
        for clients in dict.fromkeys((tuple(values), tuple(range(len(counts))))):
            rows = list(clients)
            unweighted = Reports(name, table[rows], np.ones(len(rows)), trusted[rows], are_integers=are_integers)
            weighted = replace(unweighted, counts=np.array(counts)[rows], sizes=sizes[rows] if self.roster.smallest else None)
            for reports in (weighted, unweighted):
                yield _Mean.of(reports, [nodes[row] for row in rows])


def _closest(name: str, figure: Floats, means: Sequence[_Mean]) -> _Mean | None:
    matches = [(distance, index) for index, mean in enumerate(means) if (distance := mean.distance(name, figure)) is not None]
    return means[min(matches)[1]] if matches else None


def _count(metrics: Metrics, weight_key: str) -> float:
    count = metrics.get(weight_key)
    return float(count) if isinstance(count, int | float) else 0.0


def _is_integer(value: object) -> bool:
    return all(isinstance(entry, int) for entry in (value if isinstance(value, list) else [value]))
