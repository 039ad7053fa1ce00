"""Running the methods of a user's strategy inside ours, so that no client's reply ends the run."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import Strategy
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError, in_words, where
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.strategies.core.next_model import is_finite_model, step_length
from flwr_robustcomp.strategies.flower.builtin import attributes, carried_by, is_finite_state, layers_of
from flwr_robustcomp.strategies.flower.dense_replies import contents_as_sent, has_form_of, in_model_dtypes, with_content
from flwr_robustcomp.strategies.flower.handing_over import lenient, odd_ones, without_odd_ones
from flwr_robustcomp.strategies.flower.private import PRIVATE
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import medians
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["Combined", "combine_by", "judged", "standing_in", "sum_up_by"]

_OF_A_ROUND = ("configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate", "summary")


@contextlib.contextmanager
def standing_in(outer: Strategy, inner: Strategy, replaced: dict[str, Callable[..., Any]]) -> Iterator[None]:
    """Put the outer strategy's methods on the inner one, and keep the inner one's in ``replaced`` meanwhile.

    In the inner ``start``, ``self.configure_train`` must be ours, and a ``super()`` must still find its own class.
    """
    replaced.update({name: getattr(inner, name) for name in _OF_A_ROUND})
    try:
        with attributes(inner, {name: getattr(outer, name) for name in _OF_A_ROUND}):
            yield
    finally:
        replaced.clear()


@dataclass(frozen=True)
class Combined:
    """The result of a user's aggregation: a model and the length of its step, or the reason why the round is skipped.

    ``called`` says whether the aggregation ran to its end, and ``quorum`` whether the policy counts the round as working.
    """

    model: Mapping[str, Tensor] | None = None
    step: float | None = None
    metrics: Mapping[str, Any] = field(default_factory=dict)
    skipped: str | None = None
    called: bool = False
    quorum: bool = False


def judged(model: Mapping[str, Tensor] | None, metrics: Mapping[str, Any], expected: RoundRequest) -> Combined:
    """Accept the model that a user's aggregation returned, if there is one and it is finite."""
    if not model:  # a strategy with a model for each group of nodes need not return a global one
        return Combined(None, None, metrics, "the inner strategy gave no result", True, bool(expected.personal))
    if not is_finite_model(model, expected.model):
        return Combined(None, None, metrics, "the inner strategy's result is not finite", True, True)
    step = step_length(expected.model, model, expected.layout) if has_form_of(model, expected.model) else None
    return Combined(model, step, metrics, None, True, True)


def combine_by(
    strategy: Strategy,
    aggregate: Callable[[list[Message]], tuple[ArrayRecord | None, MetricRecord | None]],
    replies_of: Callable[[Sequence[Update]], list[Message]],
    screened: Screened,
    expected: RoundRequest,
    reports: Sequence[RoundReport],
    changed: set[str],
    *,
    policy: Policy | None = None,
    means: bool = False,
) -> Combined:
    """Call a strategy's ``aggregate_train``. If it raises, reject the replies that differ from most, and call it once more.

    Parameters
    ----------
    strategy, aggregate
        The user's, and its method for this round. A skipped round leaves the state of Flower's optimisers as it was.
    replies_of : callable
        Returns a dense reply for each accepted update, in their order. Others may follow.
    screened, expected, reports
        Of the round, and of those before it.
    changed : set of str
        As for `in_model_dtypes`.
    policy : Policy, optional
        Has the quorum, unless that has been checked.
    means : bool
        As for `lenient`.
    """
    layers = layers_of(strategy)
    core, repeatable = layers[-1], not any(isinstance(layer, PRIVATE) for layer in layers)
    before = {name: getattr(core, name) for name in carried_by(core) or ()}
    while (why := (policy or Policy()).shortfall(len(screened.accepted), screened.voters)) is None:
        replies = replies_of(screened.accepted)
        contents = [reply.content for reply in replies[: len(screened.accepted)]]
        abstentions = contents_as_sent(screened.abstentions, expected)
        try:
            with (
                lenient(core, training=True, abstentions=abstentions, means=means),
                np.errstate(over="ignore", invalid="ignore"),  # what overflows is found afterwards
            ):
                arrays, metrics = aggregate(replies)
        except Exception as error:
            vars(core).update(before)
            if repeatable and not isinstance(error, ConfigurationError) and without_odd_ones(screened, contents, error):
                repeatable = False
                continue
            if all(report.skipped is not None for report in reports):
                raise  # no round has succeeded: nothing says that it is a client's fault
            LOG.warning("Where the inner strategy raised:\n%s", where(error))
            return Combined(skipped=f"the inner strategy raised {in_words(error)}")
        model = None if arrays is None else in_model_dtypes(arrays, dict(expected.model), changed)
        result = judged(model, metrics or {}, expected)
        if result.model and not is_finite_state(core, expected.model):
            why = "what the inner strategy carries to the next round is not finite"
            result = Combined(None, None, result.metrics, why, True, True)
        if result.skipped is not None:
            vars(core).update(before)
        return result
    return Combined(skipped=why)


def sum_up_by(
    core: Strategy,
    aggregate: Callable[[list[Message]], MetricRecord | None],
    accepted: Sequence[Evaluation],
    weight_key: str,
    *,
    proven: bool,
    means: bool = False,
) -> tuple[MetricRecord, bool]:
    """Call a strategy's ``aggregate_evaluate``; return the metrics, and whether they are its own.

    If it raises, medians stand in, unless it has never worked (``proven``) and all replies are alike.
    """
    if not accepted:
        return MetricRecord(), False
    replies = [with_content(reply.message, private_copy(reply.message.content)) for reply in accepted]
    odd = odd_ones([reply.content for reply in replies])
    try:
        with lenient(core, training=False, means=means):
            summary = aggregate(replies)
    except Exception as error:
        if not odd and not proven:
            raise
        LOG.warning("aggregate_evaluate raised %s: the medians stand in for it in this round", in_words(error))
        return medians([reply.metrics for reply in accepted], weight_key), False
    return MetricRecord(dict(summary or {})), True
