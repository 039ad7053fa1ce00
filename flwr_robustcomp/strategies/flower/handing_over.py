"""Calling an inner strategy with replies that need not be alike, and whose fault it is where it raises."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    Strategy,
)

from flwr_robustcomp.errors import in_words, printable
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.strategies.flower.builtin import attributes, core_of, layers_of
from flwr_robustcomp.strategies.flower.dense_replies import with_content
from flwr_robustcomp.strategies.replies.common import common_to_most, shown
from flwr_robustcomp.strategies.replies.metrics import all_finite, filled_contents, finite_metrics, median_metrics
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import Reason, Rejection

__all__ = ["aggregate_metrics", "lenient", "odd_ones", "sums_up_itself", "without_odd_ones"]

FLOWERS_MEAN = FedAvg().train_metrics_aggr_fn
"""What Flower sums up metrics by where no function is given: a mean weighted by claimed examples."""

_FLOWERS = (
    FedAvg.aggregate_evaluate,
    DifferentialPrivacyServerSideFixedClipping.aggregate_evaluate,
    DifferentialPrivacyServerSideAdaptiveClipping.aggregate_evaluate,
)
"""Those of Flower that do not look into the replies; clipping on the client shares them."""


def aggregate_metrics(
    function: Callable[[list[RecordDict], str], MetricRecord], contents: Sequence[RecordDict], weight_key: str, name: str
) -> MetricRecord:
    """Call the user's metric function, the option ``name``, on the accepted replies as the clients sent them.

    No client's metrics may end the run. If the function raises, it is called again without the replies whose records differ
    from the majority's; if that does not help, the medians stand in. If a minority's NaN or infinity reaches its result, it is
    called again without that minority. The log says which happened.
    """
    if not contents:
        return MetricRecord()
    if function is FLOWERS_MEAN:  # it would silently count a missing metric as zero
        metrics = [finite_metrics(content) for content in contents]
        counts = [count if isinstance(count := client.get(weight_key), int | float) else 0 for client in metrics]
        contents = filled_contents(metrics, [max(count, 0) for count in counts], weight_key)

    def call(replies: Iterable[RecordDict]) -> MetricRecord:  # on copies: it may pop what it reads
        return MetricRecord(dict(function([private_copy(reply) for reply in replies], weight_key) or {}))

    result: MetricRecord | None = None
    try:
        result = call(contents)
    except Exception as error:  # noqa: BLE001 - the user's function, on what clients chose to send
        problem = f"raised {in_words(error)}"
        odd = odd_ones(contents)
        usual = [content for index, content in enumerate(contents) if index not in odd]
    else:
        if all_finite(result):
            return result
        problem = "returned NaN or infinity"
        usual = [content for content in contents if all(map(all_finite, content.metric_records.values()))]
    retries = {}
    if len(contents) / 2 < len(usual) < len(contents):
        retries[f"without the {len(contents) - len(usual)} replies that differ from most"] = usual
    if result is None and not any("metrics" in content for content in contents):  # a function may rely on this name
        renamed = [RecordDict({"metrics": record}) for content in contents for record in content.metric_records.values()]
        retries["with each MetricRecord named 'metrics'"] = renamed
    for how, replies in retries.items():
        with suppress(Exception):
            result = call(replies)
            LOG.warning("%s %s: called again %s", name, problem, how)
            break
    if result is not None:
        return result
    LOG.warning("%s %s: the medians stand in for it in this round", name, problem)
    return median_metrics(contents, weight_key)


def lenient(
    core: Strategy,
    medians: Callable[[], MetricRecord] | None = None,
    *,
    training: bool,
    abstentions: Sequence[RecordDict] = (),
    means: bool = False,
) -> AbstractContextManager[None]:
    """Let a FedAvg take replies that are not alike, for the time of a ``with`` block.

    Parameters
    ----------
    core : Strategy
        Flower's FedAvg, or a descendant. Any other is left alone.
    medians : callable, optional
        Returns what replaces Flower's mean of metrics; by default the medians over the replies that it was given.
    abstentions : sequence of RecordDict
        Replies that count zero examples: only the metric function sees them.
    training : bool
        Whether the replies are to training or to evaluation.
    means : bool
        Whether Flower's mean of metrics stays.

    Notes
    -----
    Flower's `FedAvg` raises, which ends the run, unless all replies have the same metrics under the same names. Its means of
    arrays need one ArrayRecord and a weight for each reply, which screening has seen to. So the comparison is left out, and in
    its place a reply loses what the mean of arrays would take for a model: all ArrayRecords but one.
    A metric function goes through `aggregate_metrics`. The medians replace Flower's mean of metrics.
    """
    if not isinstance(core, FedAvg):
        return nullcontext()
    name = "train_metrics_aggr_fn" if training else "evaluate_metrics_aggr_fn"
    theirs, check = getattr(core, name), core._check_and_log_replies
    as_sent: list[tuple[RecordDict, RecordDict]] = []  # (without further ArrayRecords, with them)

    def checked(replies: Iterable[Message], is_train: bool, validate: bool = True) -> tuple[list[Message], list[Message]]:
        valid, errors = check(replies, is_train, validate=False)
        originals = [reply.content for reply in valid]
        if is_train and validate:
            valid = [with_content(reply, _for_mean(reply.content, core)) for reply in valid]
        as_sent[:] = zip([reply.content for reply in valid], originals, strict=True)
        return valid, errors

    def summed_up(contents: list[RecordDict], weight_key: str) -> MetricRecord:
        if theirs is FLOWERS_MEAN and medians is not None:
            return medians()
        if theirs is FLOWERS_MEAN and not means:
            return median_metrics([content for _, content in as_sent] or contents, weight_key)  # of all, not Krum's choice
        whole = {id(reduced): content for reduced, content in as_sent}
        return aggregate_metrics(
            theirs, [*(whole.get(id(content), content) for content in contents), *abstentions], weight_key, name
        )

    return attributes(core, {name: summed_up, "_check_and_log_replies": checked})


def _for_mean(content: RecordDict, core: FedAvg) -> RecordDict:
    arrays = [key for key, record in content.items() if isinstance(record, ArrayRecord)]
    if len(arrays) == 1:
        return content
    model = core.arrayrecord_key if core.arrayrecord_key in arrays else next(iter(arrays), "")
    return RecordDict({key: record for key, record in content.items() if key == model or key not in arrays})


def sums_up_itself(strategy: Strategy) -> bool:
    """Whether a strategy sums up evaluations in a way of its own, and not by Flower's mean."""
    core = core_of(strategy)
    default = all(type(layer).aggregate_evaluate in _FLOWERS for layer in layers_of(strategy))
    return not default or core.evaluate_metrics_aggr_fn is not FLOWERS_MEAN


def odd_ones(contents: Sequence[RecordDict]) -> dict[int, str]:
    """Return the places of the contents whose form is not that of the majority, and one thing in which each differs.

    Parameters
    ----------
    contents : sequence of RecordDict, m of them
        Of accepted replies.

    Returns
    -------
    dict of int to str
        The form of a content is the names and kinds of its records, and of MetricRecords and ConfigRecords the names, types and
        lengths of their entries. What more than half of the contents have is usual. Whoever lacks some of it, or has more, is
        odd.

    Examples
    --------
    >>> from flwr.app import MetricRecord, RecordDict
    >>> told = [{"loss": 1.0}, {"loss": 2.0}, {"loss": [3.0]}]
    >>> odd_ones([RecordDict({"metrics": MetricRecord(one)}) for one in told])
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


def without_odd_ones(screened: Screened, contents: Sequence[RecordDict], error: Exception) -> bool:
    """Reject, in place, the accepted replies that `odd_ones` names; return whether that leaves some and takes some.

    Parameters
    ----------
    screened : Screened
        The round's replies.
    contents : sequence of RecordDict
        Of the accepted ones, in their order, as the inner strategy was given them.
    error : Exception
        What the inner strategy raised.
    """
    odd = odd_ones(contents)
    if not 0 < len(odd) < len(contents):
        return False
    for i, how in odd.items():
        why = f"its records differ from most, it {how}, and the inner strategy raised {in_words(error)}"
        screened.rejected.append(Rejection(screened.accepted[i].node_id, Reason.RECORDS, why))
    screened.accepted = [update for i, update in enumerate(screened.accepted) if i not in odd]
    return True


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
