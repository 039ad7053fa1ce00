"""What a metric's name says: whether it is a score or a loss, and how well it stands for the model's quality."""

from __future__ import annotations

import numbers
import re
from collections.abc import Iterable, Mapping
from typing import Any

from flwr_robustcomp.errors import require

__all__ = ["KINDS", "SIGNS", "better_of", "kind_of", "main_metrics", "numbers_in", "with_sign"]

SIGNS = {"higher": 1, "lower": -1}
_ACCURACY = r"\bacc\b|accuracy"
KINDS = (
    (_ACCURACY, "higher"),
    (r"\b(auc|auroc|f1|dice|m?iou|map|r2|bleu|rouge\w*|precision|recall)\b", "higher"),
    (r"\b(perplexity|ppl|error|r?mse|mae|wer|cer)\b", "lower"),
    (r"loss", "lower"),
)
"""Regular expressions for metric names, each with whether higher or lower is better, in order of preference as main metric."""


def kind_of(key: str) -> int:
    """Return the index in `KINDS` that fits a name, or their number if none does."""
    words = key.lower().replace("_", " ")
    matches = [index for index, (pattern, _) in enumerate(KINDS) if re.search(pattern, words)]
    return max(matches, default=len(KINDS))  # a "dice_loss" is a loss


def better_of(key: str) -> str | None:
    """Return whether a "higher" or a "lower" value of a metric is better; None if its name does not say."""
    return KINDS[kind][1] if (kind := kind_of(key)) < len(KINDS) else None


def with_sign(field: str, setting: str) -> tuple[str, int]:
    """Split a setting such as "accuracy" or "cost:min" into the metric's name, and 1 if higher is better or else -1."""
    if setting.endswith((":max", ":min")):
        return setting[:-4], 1 if setting.endswith(":max") else -1
    better = better_of(setting)
    require(better is not None, field, setting, "followed by :max or :min, since its name does not say which is better")
    return setting, SIGNS[str(better)]


def main_metrics(names: Iterable[str]) -> dict[str, int]:
    """Return the main score and the main loss among the names, as far as there are any, each with its sign."""
    chosen: dict[str, str] = {}
    for name in sorted(names, key=lambda name: (kind_of(name), "train" in name, len(name), name)):
        better = better_of(name)
        if better is not None:
            chosen.setdefault(better, name)
    return {name: SIGNS[better] for better, name in chosen.items()}


def numbers_in(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics that are single numbers."""
    return {str(name): float(value) for name, value in metrics.items() if isinstance(value, numbers.Real)}
