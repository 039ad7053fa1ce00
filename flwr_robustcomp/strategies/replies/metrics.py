"""Robust aggregation of the nodes' metrics: medians, and a bound that keeps a minority from setting a reported mean.

Under `MetricBound`, aggregation code gets the metrics as they were sent, and runs as often as without the bound. Its result is
then compared with the means of those metrics. So a mean is found under any name and in any code, and sums, maxima and all else
stay as they are.

With t Byzantine nodes, the *inner range* from the (t + 1)-th smallest value to the (t + 1)-th largest lies within the honest
range. A mean stands if it is in that range, or near the mean that ordinary counts and plausible values would give. Otherwise
the values are clipped to the inner range, and the counts to the (t + 1)-th largest.

A large honest site and a Byzantine node that claims its size look alike. So "near" is as far as such a site could take the
mean: it grows with the width of the inner range, and shrinks with the number of nodes in it.
"""

from __future__ import annotations

import bisect
import math
import re
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from flwr.app import MetricRecord, RecordDict
from numpy.typing import NDArray

from flwr_robustcomp._internal.metric_names import is_loss, sign_of
from flwr_robustcomp.defence.measurements import listed, node_label
from flwr_robustcomp.defence.update import Metrics
from flwr_robustcomp.errors import printable
from flwr_robustcomp.roster import Roster, Site
from flwr_robustcomp.strategies.replies.checks import RESERVED, are_finite
from flwr_robustcomp.wire.flower import LOG

TOLD = f"{RESERVED}told."
"""Prefix of the metrics that count how many clients contributed to each median."""


def medians(metrics: Sequence[Metrics], weight_key: str) -> MetricRecord:
    """Return the median of each metric over the clients (elementwise for lists), and the number of clients behind it.

    A metric is included if n > m / 2 of the m clients report it with the same shape; n is stored as ``robustcomp.told.<name>``.
    A client that lacks one metric still counts for the others. Medians are unweighted, and clients with zero examples are
    ignored.

    With 2 f < m, f Byzantine clients can neither add a metric nor suppress one that all honest clients report. With 2 f < n,
    the median lies within the range of the honest values.
    """
    voters = [client for client in metrics if client.get(weight_key) != 0]
    result = MetricRecord()
    for name, by_client in agreed_metrics(voters or metrics, weight_key).items():
        result[name] = _by_entry(_median, list(by_client.values()))
        result[TOLD + name] = len(by_client)
    return result


def median_metrics(contents: Sequence[RecordDict], weight_key: str) -> MetricRecord:
    """Flower metrics aggregation function that returns the `medians` of each reply's first MetricRecord.

    Replies may have different metrics. ``weight_key`` is omitted from the result, and does not weight the medians.
    """
    return medians([finite_metrics(content) for content in contents], weight_key)


def all_finite(metrics: Mapping[str, Any]) -> bool:
    """Whether all numbers in the metrics, including list entries, are finite."""
    lists = (value if isinstance(value, list) else [value] for value in metrics.values())
    return are_finite(entry for entries in lists for entry in entries if isinstance(entry, int | float))


def finite_metrics(content: RecordDict) -> Metrics:
    """Return the metrics in a reply's first MetricRecord that hold neither NaN nor infinity."""
    record = next((record for record in content.values() if isinstance(record, MetricRecord)), MetricRecord())
    return {name: value for name, value in record.items() if are_finite(value if isinstance(value, list) else [value])}


def filled_contents(metrics: Sequence[Metrics], weights: Sequence[int | float], weight_key: str) -> list[RecordDict]:
    """Return one RecordDict of metrics per client, all with the same keys, as Flower's aggregation requires.

    Each has the client's weight under ``weight_key``, and the metrics that most clients report. A missing value is filled with
    the lower median, which preserves its type. So an omission neither excludes a client nor hides a metric.
    """
    agreed = agreed_metrics(metrics, weight_key)
    middle = {name: _by_entry(statistics.median_low, list(by_client.values())) for name, by_client in agreed.items()}
    filled = [{name: agreed[name].get(client, value) for name, value in middle.items()} for client in range(len(metrics))]
    return [
        RecordDict({"metrics": MetricRecord({weight_key: weight, **values})})
        for values, weight in zip(filled, weights, strict=True)
    ]


def agreed_metrics(metrics: Sequence[Metrics], weight_key: str) -> dict[str, dict[int, Any]]:
    """Return ``{name: {client: value}}``, sorted by name, for the metrics that most clients report with the same shape."""
    by_form: defaultdict[tuple[str, int | None], dict[int, Any]] = defaultdict(dict)
    for client, reported in enumerate(metrics):
        for name, value in reported.items():
            by_form[name, len(value) if isinstance(value, list) else None][client] = value
    agreed = {name: values for (name, _), values in by_form.items() if name != weight_key and 2 * len(values) > len(metrics)}
    return dict(sorted(agreed.items()))


def _median(values: Sequence[int | float]) -> float:
    low, high = float(statistics.median_low(values)), float(statistics.median_high(values))
    middle = (low + high) / 2
    return middle if math.isfinite(middle) else low / 2 + high / 2


def _by_entry(middle: Callable[[Sequence[Any]], Any], values: Sequence[Any]) -> Any:
    return [middle(column) for column in zip(*values, strict=True)] if isinstance(values[0], list) else middle(values)


# -- the limits of a mean ------------------------------------------------------------------------------------------------


Floats = NDArray[np.float64]

_WIDTHS = 2.0
"""The margin around the plausible mean, in widths of the inner range."""

_DOUBT = 2.0
"""With k nodes in the inner range, the margin also covers this number over k^2 of the way to the last plausible value."""

_FACTOR = 10.0
"""A value is plausible up to this multiple of the inner range's magnitude."""

_LARGEST_SITE = 1000.0
"""There is no margin if a node claims more than this multiple of its ordinary count."""

_SPLIT = 2.0
"""A count is ordinary up to this multiple of what the roster suggests, since sites hold out different shares of their data."""

_TOTAL = re.compile(r"(time|duration|elapsed|seconds|(?<![a-z])(secs?|ms|sum|total|count|num|correct|steps|bytes))(?![a-z])")


@dataclass(frozen=True)
class Reports:
    """The values of one metric from m nodes. ``sizes`` are those that a roster declares, or None."""

    name: str
    values: Floats  # (m, entries)
    counts: Floats  # (m,), not negative
    trusted: NDArray[np.bool_]  # (m,)
    sizes: Floats | None = None  # (m,), positive
    are_integers: bool = False  # in most reports

    @property
    def is_total(self) -> bool:
        """Whether the metric may grow with a node's number of examples, as a tally or a duration does."""
        return sign_of(self.name) is None and (self.are_integers or _TOTAL.search(self.name.lower()) is not None)


@dataclass(frozen=True)
class MeanLimits:
    """A mean stands from ``low`` to ``high``, and is otherwise replaced by the ``bounded`` one. Each has shape (entries,)."""

    low: Floats
    high: Floats
    bounded: Floats


def limits_of(reports: Reports, attackers: int) -> MeanLimits:
    """Return the limits of the reports' weighted mean. More than 2 ``attackers`` nodes must have a positive count."""
    values, counts, trusted = reports.values, reports.counts, reports.trusted
    ranked = np.sort(values[counts > 0], axis=0)
    inner = np.concatenate([ranked[attackers : len(ranked) - attackers], values[trusted & (counts > 0)]])
    lowest = inner.min(axis=0)
    highest = inner.max(axis=0)
    ordinary = _ordinary_counts(reports, attackers)
    weights = np.minimum(counts, ordinary)
    weights = weights / weights.sum()
    bounded = weights @ np.clip(values, lowest, highest)

    excess = float(np.max(counts / ordinary))
    if excess > _LARGEST_SITE:
        return MeanLimits(lowest, highest, bounded)
    floor, ceiling = _plausible_range(reports.name, lowest, highest)
    if reports.is_total:
        ceiling = max(ceiling * max(excess, 1), float(np.minimum(counts, ordinary).max()) * excess)
        return MeanLimits(np.full_like(lowest, -ceiling), np.full_like(highest, ceiling), bounded)

    plausible = weights @ np.clip(values, floor, ceiling)
    doubt = 0.0  # a roster says which sites are large
    if reports.sizes is None:
        doubt = min(1.0, _DOUBT / (len(ranked) - 2 * attackers) ** 2)
    margin = _WIDTHS * (highest - lowest)
    low = plausible - margin - doubt * (plausible - floor)
    high = plausible + margin + doubt * (ceiling - plausible)
    if is_loss(reports.name) and floor == 0:
        low = np.maximum(low, 0)
    return MeanLimits(np.minimum(low, lowest), np.maximum(high, highest), bounded)


def _ordinary_counts(reports: Reports, attackers: int) -> Floats:
    """Return the count up to which the others vouch for each node: the (t + 1)-th largest, in proportion to declared sizes."""
    counts = reports.counts
    if reports.sizes is None:
        ordinary = np.full_like(counts, np.sort(counts)[-1 - attackers])
    else:
        ordinary = _SPLIT * reports.sizes * np.sort(counts / reports.sizes)[-1 - attackers]
    return np.where(reports.trusted, np.maximum(counts, ordinary), ordinary)


def _plausible_range(name: str, lowest: Floats, highest: Floats) -> tuple[float, float]:
    """Return the least and the greatest value that one honest node may have. All entries of a list share them."""
    magnitude = float(np.max(np.maximum(-lowest, highest), initial=0))
    is_signed = sign_of(name) is None or bool((lowest < 0).any())
    if is_loss(name):
        ceiling = _FACTOR * magnitude
    elif is_signed or magnitude > 100:
        ceiling = max(1.0, _FACTOR * magnitude)  # a share may be zero on all but one node
    elif magnitude > 1:
        ceiling = 100.0  # a score in percent
    else:
        ceiling = 1.0
    return (-ceiling if is_signed else 0.0), ceiling


# -- finding the means in a result ---------------------------------------------------------------------------------------


_TOLERANCE = 1e-3
"""A result counts as a mean within this share of the mean magnitude, since an app may round it or use single precision."""

_NEIGHBOURS = 8
"""A renamed result is compared with this many of the sorted means on each side of it."""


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


class _MeanIndex:
    """The means of all metrics, sorted so that a renamed result is compared with only a few of them."""

    def __init__(self, means: Iterable[_Mean]) -> None:
        everything = list(means)
        self._overflowing = [mean for mean in everything if mean.overflows]
        self._sorted = sorted((mean for mean in everything if np.isfinite(mean.value).all()), key=lambda mean: _key(mean.value))
        self._keys = [_key(mean.value) for mean in self._sorted]

    def find(self, name: str, figure: Floats) -> _Mean | None:
        """Return the mean that a result is, or None if it is something else."""
        if not np.isfinite(figure).all():
            return next((mean for mean in self._overflowing if mean.distance(name, figure) is not None), None)
        place = bisect.bisect_left(self._keys, _key(figure))
        return _closest(name, figure, self._sorted[max(place - _NEIGHBOURS, 0) : place + _NEIGHBOURS])


def _key(figure: Floats) -> tuple[int, float]:
    """Return a figure's length and a weighted mean of its entries. The weights differ, since shares all have the same sum."""
    weights = np.arange(len(figure), 2 * len(figure))
    return len(figure), float(weights / weights.sum() @ figure)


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
            index = _MeanIndex(mean for ways in means.values() for mean in ways)
            for name, value in result.items():
                entries = value if isinstance(value, list) else [value]
                if name.startswith(RESERVED) or not all(isinstance(entry, float) for entry in entries):
                    continue
                figure = np.array(entries, float)
                mean = _closest(name, figure, means.get(name, ()))
                if mean is None:
                    mean = index.find(name, figure)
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
