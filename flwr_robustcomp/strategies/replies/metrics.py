"""Robust aggregation of client metrics: medians and counts."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from flwr.app import MetricRecord, RecordDict

from flwr_robustcomp.strategies.replies.common import RESERVED, Metrics, are_finite

__all__ = ["TOLD", "agreed_metrics", "all_finite", "filled_contents", "finite_metrics", "median_metrics", "medians"]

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
