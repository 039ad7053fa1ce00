"""Robust aggregation of client metrics: medians and counts."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from flwr.app import MetricRecord, RecordDict

from flwr_robustcomp.strategies.replies.common import RESERVED, Metrics, are_finite

__all__ = ["TOLD", "all_finite", "filled_contents", "finite_metrics", "median_metrics", "medians"]

TOLD = f"{RESERVED}told."
"""Before a metric's name: the number of clients that its median is over."""


def medians(metrics: Sequence[Metrics], weight_key: str) -> MetricRecord:
    """Return the median of each screened metric over the clients that report it, entry by entry for lists, and their number.

    A metric counts where more than half of the m clients report it in one form, a number or a list of one length. It is the
    median over these n clients, and n stands under ``robustcomp.told.<name>``. Whoever lacks one metric, or has it in another
    form, counts for all others. The weight is left out: a client that claims 2^53 examples counts once, and one with none does
    not count.

    f Byzantine clients with 2 f < m can neither add a metric nor suppress one that every honest client reports. While 2 f < n,
    the median lies within the range of the honest values: both middle values of an even n do, and so does their mean. A metric
    that some honest clients leave out has a smaller n, which is why n is told.
    """
    result = MetricRecord()
    for name, by_client in _agreed(
        [client for client in metrics if client.get(weight_key) != 0] or metrics, weight_key
    ).items():
        result[name] = _by_entry(_median, list(by_client.values()))
        result[TOLD + name] = len(by_client)
    return result


def median_metrics(contents: Sequence[RecordDict], weight_key: str) -> MetricRecord:
    """Return `medians` of the clients' first MetricRecords; a Flower metrics aggregation function.

    Parameters
    ----------
    contents : sequence of RecordDict, m of them
        Need not be alike.
    weight_key : str
        Left out of the result and not used.
    """
    return medians([finite_metrics(content) for content in contents], weight_key)


def all_finite(metrics: Mapping[str, Any]) -> bool:
    """Whether no number among some metrics, or in their lists, is NaN or infinite."""
    lists = (value if isinstance(value, list) else [value] for value in metrics.values())
    return are_finite(entry for entries in lists for entry in entries if isinstance(entry, int | float))


def finite_metrics(content: RecordDict) -> Metrics:
    """Return the metrics in a reply's first MetricRecord that hold neither NaN nor infinity."""
    record = next((record for record in content.values() if isinstance(record, MetricRecord)), MetricRecord())
    return {name: value for name, value in record.items() if are_finite(value if isinstance(value, list) else [value])}


def filled_contents(metrics: Sequence[Metrics], weights: Sequence[int | float], weight_key: str) -> list[RecordDict]:
    """Return a RecordDict for each client, all with the same keys, for whatever of Flower's takes metrics.

    Each has the client's weight under ``weight_key``, and the metrics that `medians` counts. A client that lacks one gets the
    lower median of those who have it, which has the type that they report. So nobody is left out for its metrics, and nobody
    can hide everybody's by leaving one out.
    """
    agreed = _agreed(metrics, weight_key)
    middle = {name: _by_entry(statistics.median_low, list(by_client.values())) for name, by_client in agreed.items()}
    filled = [{name: agreed[name].get(client, value) for name, value in middle.items()} for client in range(len(metrics))]
    return [
        RecordDict({"metrics": MetricRecord({weight_key: weight, **values})})
        for values, weight in zip(filled, weights, strict=True)
    ]


def _agreed(metrics: Sequence[Metrics], weight_key: str) -> dict[str, dict[int, Any]]:
    """Return the metrics that more than half of the clients report in one form, sorted by name: each value by its client."""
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
