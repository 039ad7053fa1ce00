"""Guards for passing inconsistent client replies to the app's aggregation code."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from flwr.app import Array, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.errors import in_words, printable
from flwr_robustcomp.strategies.flower.stopping import ends_run, is_own_error
from flwr_robustcomp.strategies.replies.checks import Metrics, common_to_most, shown
from flwr_robustcomp.strategies.replies.metrics import MetricBound, all_finite, filled_contents, finite_metrics, median_metrics
from flwr_robustcomp.wire.flower import LOG, private_copy, warn_once, with_content
from flwr_robustcomp.wire.flower.containers import records_in
from flwr_robustcomp.wire.npy import record_of

__all__ = [
    "CHECK",
    "FLOWERS_MEAN",
    "aggregate_metrics",
    "bounded",
    "check_leniently",
    "conform",
    "has_check",
    "mean_metrics",
    "odd_ones",
]

CHECK = "_check_and_log_replies"
"""The name of the method by which Flower's strategies split and validate their replies."""

FLOWERS_MEAN = FedAvg().train_metrics_aggr_fn
"""Flower's default metrics aggregation function: a mean weighted by reported example counts."""

_Function = Callable[[list[RecordDict], str], MetricRecord]


def aggregate_metrics(
    function: _Function, contents: Sequence[RecordDict], weight_key: str, name: str, bound: MetricBound
) -> MetricRecord:
    """Call the user's metrics function on the accepted replies, so that no client can end the run or pass the ``bound``.

    If the function raises, it is retried without the replies whose structure differs from the majority's, and then replaced by
    medians. If a minority makes its result non-finite, it is retried without that minority. The log calls it ``name``.
    An exception that `ends_run` or `is_own_error` is raised, unless leaving out those replies avoids it.
    """
    if function is FLOWERS_MEAN:
        return mean_metrics([finite_metrics(content) for content in contents], weight_key, name, bound)
    return _with_retries(function, contents, weight_key, name, bound)


def mean_metrics(metrics: Sequence[Metrics], weight_key: str, name: str, bound: MetricBound) -> MetricRecord:
    """Apply `FLOWERS_MEAN` to some clients' finite metrics. Missing ones are filled in, since it would count them as zero."""
    counts = [count if isinstance(count := client.get(weight_key), int | float) else 0 for client in metrics]
    contents = filled_contents(metrics, [max(count, 0) for count in counts], weight_key)
    return _with_retries(FLOWERS_MEAN, contents, weight_key, name, bound)


def _with_retries(
    function: _Function, contents: Sequence[RecordDict], weight_key: str, name: str, bound: MetricBound
) -> MetricRecord:
    if not contents:
        return MetricRecord()

    def call(replies: Sequence[RecordDict]) -> MetricRecord:  # on copies: it may pop what it reads
        copies = list(replies if function in (FLOWERS_MEAN, median_metrics) else map(private_copy, replies))
        result = MetricRecord(dict(function(copies, weight_key) or {}))
        return result if function is median_metrics else bounded(result, replies, weight_key, bound)

    result: MetricRecord | None = None
    failure: Exception | None = None
    try:
        result = call(contents)
    except Exception as error:  # the user's function, on what clients chose to send
        failure = error
        problem = f"raised {in_words(error)}"
        odd = odd_ones(contents)
        usual = [content for index, content in enumerate(contents) if index not in odd]
        if not _is_majority(usual, contents) and ends_run(error, [function]):
            raise
    else:
        if all_finite(result):
            return result
        problem = "returned NaN or infinity"
        usual = [content for content in contents if all(map(all_finite, content.metric_records.values()))]
    retries = {}
    if _is_majority(usual, contents):
        retries[f"without the {len(contents) - len(usual)} replies that differ from most"] = usual
    if result is None and not any("metrics" in content for content in contents):  # a function may rely on this name
        renamed = [RecordDict({"metrics": record}) for content in contents for record in content.metric_records.values()]
        retries["with each MetricRecord named 'metrics'"] = renamed
    for remedy, replies in retries.items():
        try:
            result = call(replies)
        except Exception as error:  # as above
            if ends_run(error, [function]):
                raise
        else:
            LOG.warning("%s %s: called again %s", name, problem, remedy)
            break
    if result is not None:
        return result
    places = max(len(contents), bound.asked)  # a node that failed may be the cause, so the replay fills its place too
    if failure and is_own_error(failure, lambda content: call([content] * places), contents, bound.attackers):
        raise failure
    LOG.warning("%s %s: the medians stand in for it in this round", name, problem)
    return median_metrics(contents, weight_key)


def bounded(result: MetricRecord, contents: Sequence[RecordDict], weight_key: str, bound: MetricBound) -> MetricRecord:
    """Return what aggregation code has made of the ``contents``, with the means of their metrics within the ``bound``."""
    metrics = [_flags(content) | finite_metrics(content) for content in contents]
    return MetricRecord({**result, **bound.corrections(result, metrics, weight_key)})


def _flags(content: RecordDict) -> Metrics:
    """Return a reply's booleans as numbers. The old API allows them as metrics, and a mean counts them."""
    entries = (entry for record in records_in(content, ConfigRecord).values() for entry in record.items())
    return {name: float(value) for name, value in entries if isinstance(value, bool)}


def _is_majority(some: Sequence[RecordDict], contents: Sequence[RecordDict]) -> bool:
    """Whether ``some`` are most of the contents, but not all."""
    return len(contents) / 2 < len(some) < len(contents)


def conform(replies: Sequence[Message], weight_key: str) -> bool:
    """Whether the replies pass Flower's check: at most one ArrayRecord each, the same names in all, and example counts."""
    contents = [reply.content for reply in replies if reply.has_content()]
    names = {frozenset((key, frozenset(record)) for key, record in content.items()) for content in contents}
    counts = [[record.get(weight_key) for record in content.metric_records.values()] for content in contents]
    counted = all(len(count) == 1 and isinstance(count[0], int | float) for count in counts)
    return len(names) <= 1 and counted and all(len(content.array_records) <= 1 for content in contents)


def has_check() -> bool:
    """Whether this Flower has the private method `CHECK` in the form that is replaced here; warns once if not."""
    method = getattr(FedAvg, CHECK, None)
    if callable(method) and list(signature_of(method).parameters) == ["self", "replies", "is_train", "validate"]:
        return True
    warn_once(f"FedAvg.{CHECK}", "replies whose records differ from the others' may be rejected, or cost a round")
    return False


def check_leniently(strategy: FedAvg, replies: Iterable[Message], is_train: bool, validate: bool = True) -> Any:
    """Split replies into valid ones and errors, as the strategy's `CHECK` does, but accept those that do not `conform`."""
    valid, errors = getattr(strategy, CHECK)(replies, is_train, validate=False)
    if is_train and validate:
        valid = _without_further_arrays(valid, strategy.arrayrecord_key)
    return valid, errors


def _without_further_arrays(replies: Sequence[Message], key: str) -> list[Message]:
    """Return the replies with only the model's ArrayRecord, and the arrays that most have in it. Flower's mean adds up all."""
    keys = [key if key in reply.content.array_records else next(iter(reply.content.array_records), "") for reply in replies]
    usual = common_to_most([reply.content.get(model, {}).keys() for reply, model in zip(replies, keys, strict=True)])
    stripped = []
    for reply, model in zip(replies, keys, strict=True):
        arrays = reply.content.array_records
        kept = {name: record for name, record in reply.content.items() if name == model or name not in arrays}
        if model in arrays and not usual.issuperset(arrays[model]):
            kept[model] = record_of((name, array) for name, array in arrays[model].items() if name in usual)
        stripped.append(with_content(reply, RecordDict(kept)))
    return stripped


def odd_ones(contents: Sequence[RecordDict]) -> dict[int, str]:
    """Find the contents whose structure differs from the majority's; return one difference for each, by index.

    The structure is the names and types of the records, and the names, types and lengths of their entries.

    Examples
    --------
    >>> from flwr.app import MetricRecord, RecordDict
    >>> metrics = [{"loss": 1.0}, {"loss": 2.0}, {"loss": [3.0]}]
    >>> odd_ones([RecordDict({"metrics": MetricRecord(sent)}) for sent in metrics])
    {2: "lacks 'loss' of 'metrics', a number"}
    """
    forms = [_form(content) for content in contents]
    usual = common_to_most(forms)
    odd = {}
    for i, form in enumerate(forms):
        if lacking := sorted(usual - form):
            odd[i] = f"lacks {lacking[0]}"
        elif more := sorted(form - usual):
            odd[i] = f"has {more[0]}"
    return odd


def _form(content: RecordDict) -> set[str]:
    form = set()
    for key, record in content.items():
        form.add(f"a {type(record).__name__} {printable(key, 64)!r}")
        form |= {f"{printable(name, 64)!r} of {printable(key, 64)!r}, {_kind(value)}" for name, value in record.items()}
    return form


def _kind(value: Any) -> str:
    if isinstance(value, Array):
        sides = ", ".join(map(shown, value.shape[:8]))
        return f"an array of {printable(str(value.dtype), 16)}, shape ({sides})"
    if isinstance(value, list):
        return f"a list of {len(value)}"
    return "a number" if isinstance(value, int | float) and not isinstance(value, bool) else f"a {type(value).__name__}"
