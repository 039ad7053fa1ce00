"""The metrics of an app's replies, and the choice of the one by which its runs are compared."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from flwr.app import RecordDict

from flwr_robustcomp._internal import metric_names
from flwr_robustcomp.defence.log import listed
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.sites import Evaluation

__all__ = ["choose_metric", "mean_metrics", "node_evaluation"]

_OLD_API_METRICS = "evaluateres.metrics"
"""The ConfigRecord in which Flower's old API sends the metrics of an evaluation, other than its loss."""


def choose_metric(reported: Mapping[str, float | None], wanted: str = "") -> dict[str, str]:
    """Choose an app's main metric. Return its key (``metric``), display name (``label``) and direction (``better``).

    Parameters
    ----------
    reported : mapping
        A value of each metric, keyed by source: ``server.NAME`` (central evaluation), ``nodes.NAME`` (federated evaluation) or
        ``train.NAME`` (training). The sources are preferred in this order.
    wanted : str
        The user's choice, if any: a name, with or without its source, optionally followed by ``:min`` or ``:max``.

    Examples
    --------
    >>> choose_metric({"nodes.eval_loss": 1.2, "nodes.eval_acc": 0.4})
    {'metric': 'nodes.eval_acc', 'label': 'accuracy', 'better': 'higher'}
    """
    direction = {":min": "lower", ":max": "higher"}.get(wanted[-4:])
    name = wanted[:-4] if direction else wanted
    named = [key for key in reported if name in ("", key, key.partition(".")[2])]
    ranks = {key: (key.startswith("train."), metric_names.kind_of(key), not key.startswith("server.")) for key in named}
    best = [key for key, rank in ranks.items() if rank == min(ranks.values())]
    if len(best) != 1:
        got = repr(name) if name else "none, and the choice is ambiguous: give --metric"
        raise ConfigurationError(f"metric must be one of {listed(best or list(reported))}, got {got}")
    key, kind = best[0], metric_names.kind_of(best[0])
    better = direction or metric_names.better_of(key)
    if better is None:
        raise ConfigurationError(f"metric must say which way is better, as {key}:max or {key}:min, got {wanted or key!r}")
    # Reports show a metric that is labelled "accuracy" in percent.
    is_share = kind == 0 and better == "higher" and 0 <= (reported[key] or 0) <= 1
    return {"metric": key, "label": "accuracy" if is_share else key, "better": better}


def mean_metrics(replies: Sequence[Mapping[str, Any]], weight_key: str, wanted: str = "") -> dict[str, float]:
    """Average the replies' training metrics, weighted by ``weight_key``.

    The result holds the metrics whose names show which way is better, and the ``wanted`` one of `choose_metric`.
    """
    main = wanted.removesuffix(":max").removesuffix(":min").removeprefix("train.")
    names = {name for metrics in replies for name in metrics if name == main or metric_names.better_of(name)}
    means = {}
    for name in sorted(names):
        pairs = [
            (metrics.get(weight_key, 1), metrics[name]) for metrics in replies if isinstance(metrics.get(name), int | float)
        ]
        if total := sum(weight for weight, _ in pairs):
            means[name] = sum(weight * value for weight, value in pairs) / total
    return means


def node_evaluation(content: RecordDict, weight_key: str, main: str) -> Evaluation:
    """Read a node's reply to an evaluation, in either of Flower's APIs. A reply without a number of examples has one.

    The result holds the metrics whose names show which way is better, and the one named ``main``.
    """
    reported: dict[str, float] = {}
    records: list[Mapping[str, Any]] = [content.config_records.get(_OLD_API_METRICS, {}), *content.metric_records.values()]
    for record in records:
        reported |= {name: value for name, value in metric_names.numbers_in(record).items() if math.isfinite(value)}
    names = [name for name in reported if (name == main or metric_names.better_of(name)) and not name.startswith("robustcomp")]
    return Evaluation(reported.get(weight_key, 1.0), {name: reported[name] for name in names})
