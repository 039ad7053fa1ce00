"""Each node's own evaluation in the round record of an app.

The fields are parallel lists of numbers, which the schema takes for metrics.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from flwr_robustcomp.observers.records.record import RoundRecord

_NODES, _EXAMPLES, _METRIC = "sites", "site_examples", "site."


@dataclass(frozen=True)
class Evaluation:
    """A node's reply to an evaluation: its number of test examples, and its finite metrics by name."""

    examples: float
    metrics: Mapping[str, float]


def site_fields(evaluations: Mapping[int, Evaluation]) -> RoundRecord:
    """Return a round's evaluations, given by partition id, as fields of its record.

    Examples
    --------
    >>> site_fields({4: Evaluation(20, {"loss": 0.5}), 1: Evaluation(30, {})})
    {'sites': [1, 4], 'site_examples': [30, 20], 'site.loss': [None, 0.5]}
    """
    if not evaluations:
        return {}
    nodes = sorted(evaluations)
    fields: RoundRecord = {_NODES: nodes, _EXAMPLES: [evaluations[node].examples for node in nodes]}
    for name in sorted({name for evaluation in evaluations.values() for name in evaluation.metrics}):
        fields[_METRIC + name] = [evaluations[node].metrics.get(name) for node in nodes]
    return fields


def evaluations_in(record: RoundRecord) -> dict[int, Evaluation]:
    """Return a round's evaluations by partition id. The record is untrusted, so entries that do not fit are left out."""
    nodes = record.get(_NODES)
    if not isinstance(nodes, list):
        return {}
    columns = {field: values for field, values in record.items() if isinstance(values, list) and len(values) == len(nodes)}
    metrics = {field.removeprefix(_METRIC): values for field, values in columns.items() if field.startswith(_METRIC)}
    evaluations = {}
    for index, examples in enumerate(columns.get(_EXAMPLES, ())):
        if isinstance(nodes[index], int) and _is_finite(examples) and examples > 0:
            finite = {name: values[index] for name, values in metrics.items() if _is_finite(values[index])}
            evaluations[nodes[index]] = Evaluation(examples, finite)
    return evaluations


def is_site_field(field: str, value: object) -> bool:
    """Whether a field of a round record belongs to the nodes' own evaluations."""
    return isinstance(value, list) and (field in (_NODES, _EXAMPLES) or field.startswith(_METRIC))


def _is_finite(value: float | None) -> bool:
    return value is not None and math.isfinite(value)
