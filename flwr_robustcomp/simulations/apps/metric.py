"""Choose the evaluation metric by which an app's runs are compared."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from flwr_robustcomp.errors import ConfigurationError

__all__ = ["better_of", "choose_metric", "mean_metrics"]

_ACCURACY = r"\bacc\b|accuracy"
_KINDS = (
    (_ACCURACY, "higher"),
    (r"\b(auc|auroc|f1|dice|m?iou|map|r2|bleu|rouge\w*|precision|recall)\b", "higher"),
    (r"\b(perplexity|ppl|error|r?mse|mae|wer|cer)\b", "lower"),
    (r"loss", "lower"),
)
"""Regular expressions for metric names, each with whether higher or lower is better, in order of preference as main metric."""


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
    ranks = {key: (key.startswith("train."), _kind(key), not key.startswith("server.")) for key in named}
    best = [key for key, rank in ranks.items() if rank == min(ranks.values())]
    if len(best) != 1:
        got = repr(name) if name else "none, and the choice is ambiguous: give --metric"
        raise ConfigurationError(f"metric must be one of {', '.join(reported)}, got {got}")
    key, kind = best[0], _kind(best[0])
    if direction is None and kind == len(_KINDS):
        raise ConfigurationError(f"metric must say which way is better, as {key}:max or {key}:min, got {wanted or key!r}")
    better = direction or _KINDS[kind][1]
    # Reports show a metric that is labelled "accuracy" in percent.
    is_share = kind == 0 and better == "higher" and 0 <= (reported[key] or 0) <= 1
    return {"metric": key, "label": "accuracy" if is_share else key, "better": better}


def better_of(key: str) -> str | None:
    """Return whether a "higher" or a "lower" value of a metric is better; None if its name does not say."""
    return _KINDS[kind][1] if (kind := _kind(key)) < len(_KINDS) else None


def mean_metrics(replies: Sequence[Mapping[str, Any]], weight_key: str) -> dict[str, float]:
    """Average the replies' metrics, weighted by ``weight_key``. Skip a metric unless its name shows which way is better."""
    means = {}
    for name in filter(better_of, sorted({name for metrics in replies for name in metrics})):
        pairs = [
            (metrics.get(weight_key, 1), metrics[name]) for metrics in replies if isinstance(metrics.get(name), int | float)
        ]
        if total := sum(weight for weight, _ in pairs):
            means[name] = sum(weight * value for weight, value in pairs) / total
    return means


def _kind(key: str) -> int:
    words = key.lower().replace("_", " ")
    matches = [index for index, (pattern, _) in enumerate(_KINDS) if re.search(pattern, words)]
    return max(matches, default=len(_KINDS))  # a "dice_loss" is a loss
