"""What a metric's name says: whether it is a score or a loss, and how well it stands for the model's quality.

The last words of a name say what is measured, as in English: a "dice_loss" is a loss, and a "loss_reduction" is not. So a name
is known only if it ends in a known metric, apart from qualifiers such as "macro", and if no earlier word turns that metric into
another quantity. A wrong direction would return the worst model, so any other name has none.
"""

from __future__ import annotations

import functools
import numbers
import re
from collections.abc import Iterable, Mapping
from typing import Any

from flwr_robustcomp.errors import require

SIGNS = {"higher": 1, "lower": -1}

_SCORES = (
    "auc( ?(roc|prc?))?|(roc|pr)auc|au ?roc|f 1|dice|m?io ?u|m ?ap|r 2|bleu|rouge( ?l| ?lsum)?|precision|recall|"
    "precision at recall"
)
_RARER_SCORES = (
    "auprc|aupr|f ?beta|f measure|jaccard|specificity|sensitivity at specificity|specificity at sensitivity|kappa|mcc|"
    "corrcoef|(pearson|spearman|concordance) correlation|cosine similarity|explained variance|n?dcg|psnr|ssim|v measure|"
    "sensitivity|tpr|tnr|ppv|npv|true (positive|negative) rate|(positive|negative) predictive value|(c|concordance) index|"
    "dsc|ap|mrr|hit (rate|ratio)|exact match|meteor|chrf|"
    "positive likelihood ratio|d 2 (absolute error|brier|log loss|pinball|tweedie) score|"
    "(rand|mutual info|completeness|homogeneity|fowlkes mallows|silhouette|calinski harabasz|consensus) score"
)
_RARER_LOSSES = (
    "cross ?entropy|nll|neg(ative)? log ?likelihood|negative likelihood ratio|kld|kl ?divergence|deviance|poisson|hinge|huber|"
    "log ?cosh|s?mape|r?msle|brier( score)?|davies bouldin( score)?|"
    "fpr|fnr|false (positive|negative) rate|eer|ece|bce|nrmse|fid|lpips|hausdorff( distance)?|hd 95"
)
KINDS = (
    ("(acc|accuracy)( score)?", "higher"),
    (f"({_SCORES})( ?score)?", "higher"),
    ("perplexity|ppl|error|r?mse|mae|wer|cer", "lower"),
    ("(error |log)?loss", "lower"),
    (f"({_RARER_SCORES})( score)?", "higher"),
    (_RARER_LOSSES, "lower"),
)
"""Regular expressions for known metrics, each with whether higher or lower is better, in order of preference as main metric."""

_SPLITS = "train|training|val|valid|validation|test|eval|evaluation|dev"
_QUALIFIERS = (
    rf"{_SPLITS}|global|local|server|clients?|nodes?|central|centrali[sz]ed|distributed|federated|epoch|step|"
    r"mean|avg|average|median|min|max|total|overall|macro|micro|weighted|samples|ovo|ovr|class|top|at|k|\d+|"
    "rate|percent|pct|value|metric|coef|coefficient|index"
)
"""Words that may follow a metric without changing its direction."""

_NEGATED = re.compile(rf"\bneg(ated)?( ({_QUALIFIERS}|root|squared|absolute|percentage|log|gamma|poisson))* $")
"""scikit-learn's mark of a negated loss. Before other words, "neg" may stand for the negative class or pairs."""

_DERIVED = re.compile(
    r"\b(neg\w*|minus|inv|invers\w*|inverted|recip\w*|complement|anti|non|not|no|of|in|to|from|until|since|over|vs|"
    r"d|delta|diff\w*|chang\w*|drop|gap|gain|improve\w*|reduc\w*|increas\w*|decreas\w*|degrad\w*|lost|ratio|slope|"
    r"std\w*|sd|var|variance|deviation|spread|range|disparity|n|num|number|count|best|"
    r"attack\w*|backdoor\w*|poison\w*|trigger\w*|forget\w*|membership|mia|acc|accuracy|loss|error)\b"
)
"""Words before a metric that make another quantity of it, or an attacker's success. A second metric suggests a formula."""

_FORMULA = re.compile(r"[+*^~\N{MINUS SIGN}\N{EN DASH}]|[<>]=? ?[\d.]|(^|[^a-z\d])-|(^|[^a-z\d-])\d+-\D|(^|[^\w-])1 ?/")
"""Arithmetic, as in "-loss", "1-accuracy", "1/loss" and "error<0.1", but not "top-1-accuracy"."""

_AMBIGUOUS = re.compile(r"(?<!neg )\bmax error|\b(dp|privacy|l \d|clip\w*|noise|grad\w*) sensitivity")
"""Before version 1.6, scikit-learn's scorer "max_error" is the negative of that function. A sensitivity may be of privacy."""

_WORD = re.compile(rf"(?i:(?:{_SPLITS})(?=loss|acc))|[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+|[^\W_]+")


@functools.lru_cache(maxsize=1024)
def _parse(name: str) -> tuple[int, int | None]:
    """Return a name's index in `KINDS` and its sign; their number and None if it is unknown."""
    unknown = len(KINDS), None
    words = " ".join(_WORD.findall(name)).lower()
    endings = [re.search(rf"\b({pattern})( ({_QUALIFIERS}))*$", words) for pattern, _ in KINDS]
    starts = [(ending.start(), kind) for kind, ending in enumerate(endings) if ending]
    if not starts or _FORMULA.search(name.lower()) or _AMBIGUOUS.search(words):
        return unknown
    start, kind = min(starts)  # the longest: a "d2_log_loss_score" is no loss
    sign = SIGNS[KINDS[kind][1]]
    before = words[:start]
    negation = _NEGATED.search(before)
    if negation and sign < 0:
        before = before[: negation.start()]
        sign = 1
    return unknown if _DERIVED.search(before) else (kind, sign)


def kind_of(key: str) -> int:
    """Return the index in `KINDS` that fits a name, or their number if none does."""
    return _parse(key)[0]


def sign_of(key: str) -> int | None:
    """Return 1 if a higher value of a metric is better, and -1 if a lower one is; None if its name does not say.

    Examples
    --------
    >>> [sign_of(name) for name in ("val_accuracy", "dice_loss", "neg_log_loss", "accuracy_drop")]
    [1, -1, 1, None]
    """
    return _parse(key)[1]


def better_of(key: str) -> str | None:
    """Return whether a "higher" or a "lower" value of a metric is better; None if its name does not say."""
    return next((better for better, sign in SIGNS.items() if sign == sign_of(key)), None)


def is_loss(key: str) -> bool:
    """Whether a name is that of a loss or an error, negated or not."""
    kind = kind_of(key)
    return kind < len(KINDS) and KINDS[kind][1] == "lower"


def with_sign(field: str, setting: str) -> tuple[str, int]:
    """Split a setting such as "accuracy" or "cost:min" into the metric's name, and 1 if higher is better or else -1."""
    if setting.endswith((":max", ":min")):
        return setting[:-4], 1 if setting.endswith(":max") else -1
    better = better_of(setting)
    require(better is not None, field, setting, "followed by :max or :min, since its name does not say which is better")
    return setting, SIGNS[str(better)]


def main_metrics(names: Iterable[str]) -> dict[str, int]:
    """Return the main score and the main loss among the names, as far as there are any, each with its sign."""
    chosen: dict[bool, tuple[str, int]] = {}
    for name in sorted(names, key=lambda name: (kind_of(name), "train" in name, len(name), name)):
        sign = sign_of(name)
        if sign is not None:
            chosen.setdefault(is_loss(name), (name, sign))
    return dict(chosen.values())


def numbers_in(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics that are single numbers."""
    return {str(name): float(value) for name, value in metrics.items() if isinstance(value, numbers.Real)}
