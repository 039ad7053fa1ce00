"""`Host`, which runs the app's strategy inside a `Server` and keeps faulty client replies from crashing the run."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, QFedAvg
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError, in_words, printable, where
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.strategies.core.finish import NextModel
from flwr_robustcomp.strategies.core.next_model import is_finite_model
from flwr_robustcomp.strategies.core.round import SkippedRound
from flwr_robustcomp.strategies.defence.attachments import Outlier, clip_further_arrays, outliers, rare_texts
from flwr_robustcomp.strategies.defended import Decoded, Defended
from flwr_robustcomp.strategies.flower.builtin import (
    flower_class,
    is_finite_state,
    is_optimiser,
    is_overridden,
    layers_of,
    sampling_of,
)
from flwr_robustcomp.strategies.flower.dense_replies import for_numpy, readable, warn_of_updates, with_content
from flwr_robustcomp.strategies.flower.handing_over import (
    CHECK,
    FLOWERS_MEAN,
    aggregate_metrics,
    check_leniently,
    conform,
    has_check,
    odd_ones,
)
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.flower.optimisers import Pin, hold
from flwr_robustcomp.strategies.flower.private import check_model, is_clipped, is_private, leave_out
from flwr_robustcomp.strategies.handed import Handed
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.replies.common import RESERVED
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import median_metrics, medians
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.report import Reason, Rejection, RoundReport, listed

__all__ = ["NO_RESULT", "Aggregate", "Combined", "Host"]

Aggregate = tuple[ArrayRecord | None, Any]
"""The return value of a strategy's ``aggregate_train``: arrays and metrics."""

NO_RESULT = "the inner strategy gave no result"

_RETRIES = 2
"""How often a failed aggregation is retried: first excluding replies with missing fields, then those with extra fields."""


@dataclass(frozen=True)
class Combined:
    """The result of aggregation: the next model, or the reason why the round is skipped.

    ``quorum`` is false if the skipped round counts towards the limit of consecutive failures that aborts the run. ``counted``
    is false if the round's report should list no update as kept. ``failed`` is set if the app's strategy raised
    (``error``), or computed values that are not finite.
    """

    model: NextModel | None = None
    metrics: Mapping[str, Any] | None = None
    skipped: str | None = None
    quorum: bool = True
    counted: bool = True
    failed: bool = False
    error: Exception | None = None


class Host:
    """Runs the app's strategy (Message API), which samples, builds the messages, and aggregates updates and metrics.

    The strategy's class decides how a round is aggregated. Flower's own means and optimisers get the defence's mean, computed
    on the compressed updates. Any other ``aggregate_train`` is called with replies that are decoded when read (`Handed`). It
    runs on the app's object, once a round, and again only after it has failed.

    Attributes
    ----------
    wrapper : str or None
        The name of the class that decompresses for an undefended strategy, such as `Decompressed`; None with a defence.
    differences : bool
        Whether the nodes reply with updates instead of weights.
    replaced : bool
        Whether the defence's rule or server step replaces Flower's aggregation.
    call : dict
        Context of the current call, such as extra arguments passed by the strategy's ``start``.
    """

    method: ClassVar[str] = "aggregate_train"
    base: ClassVar[type] = FedAvg
    zeroes_integers: ClassVar[bool] = False  # whether the mean of an integer array is 0

    def __init__(self, strategy: Any, ledger: Ledger, *, wrapper: str | None = None, differences: bool = False) -> None:
        self.wrapper, self.differences, self.replaced = wrapper, differences, False
        self.call: dict[str, Any] = {}
        self._ledger = ledger
        self._evaluated = False  # whether its aggregate_evaluate has ever worked
        self._nodes = 0  # the largest number of connected nodes so far
        self._warned: set[str] = set()
        self.adopt(strategy)

    def adopt(self, strategy: Any) -> None:
        """Run ``strategy`` from now on."""
        self.strategy = strategy
        if self.private:  # the noise and the accountant count on a fixed number of sampled nodes
            self._ledger.policy = replace(self._ledger.policy, quarantine_after=None)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the arguments of the call in progress, which may hold a Grid."""
        return {**vars(self), "call": {}}

    @property
    def core(self) -> Any:
        """The innermost strategy, with all wrappers removed."""
        return layers_of(self.strategy)[-1]

    @property
    def private(self) -> bool:
        """Whether the strategy is wrapped for differential privacy."""
        return is_private(self.strategy)

    @property
    def has_own_code(self) -> bool:
        """Whether the app overrides the training aggregation method, in the strategy or in one of its wrappers."""
        return any(is_overridden(layer, self.method, CHECK) for layer in layers_of(self.strategy))

    @property
    def may_sum(self) -> bool:
        """Whether the app's custom aggregation might treat the replies' arrays as increments to sum, as SCAFFOLD does."""
        return self.has_own_code and not (self.differences or self.replaced or self.private)

    @property
    def evaluation_is_weighted(self) -> bool:
        """Whether evaluation replies need example counts. Without a defence, Flower's mean is replaced by medians."""
        function = getattr(self.core, "evaluate_metrics_aggr_fn", None)
        own = any(is_overridden(layer, "aggregate_evaluate") for layer in layers_of(self.strategy))
        return (own or function is not FLOWERS_MEAN) if self.wrapper else not own and function is not median_metrics

    @property
    def stays_packed(self) -> bool:
        """Whether the defence's mean is all that the strategy needs of the updates."""
        return self.replaced or (self._averages and self.strategy is self.core and not self.has_own_code)

    @property
    def _averages(self) -> bool:
        """Whether Flower's part of the strategy sees the replies only through their weighted mean."""
        inherited = getattr(flower_class(self.core), self.method)
        return not self.private and (inherited is getattr(self.base, self.method) or is_optimiser(self.core))

    def sampling(self) -> dict[str, Any]:
        """Return the strategy's current sampling options and record keys, by their names in Flower's Message API."""
        return {"min_train_nodes": 1, "min_available_nodes": 1} | sampling_of(self.core)

    def _run(self, method: str, *args: Any) -> Any:
        return getattr(self.strategy, method)(*args, *self.call.get("args", ()), **self.call.get("options", {}))

    def train_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Return the training messages that the app's strategy builds."""
        messages = self._configure_train(server_round, arrays, config, grid)
        if self.has_own_code:
            self._nodes = max(self._nodes, len(list(grid.get_node_ids())))
        return messages

    def _configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Call ``configure_train`` with the model in NumPy-compatible dtypes; the messages get the original dtypes back."""
        check_model(self.strategy, wire.shared_tensors(arrays))
        given = readable(arrays)
        if is_optimiser(self.core) and isinstance(self.core.current_arrays, ArrayRecord):
            self.core.current_arrays = given  # or FedAvgM would continue from its last result, before `Finish`
        messages = list(self._run("configure_train", server_round, given, config, grid))
        for message in messages if given is not arrays else ():
            message.content.update({key: arrays for key, record in message.content.items() if record is given})
        return messages

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Return the evaluation messages that the app's strategy builds."""
        return list(self._run("configure_evaluate", server_round, arrays, config, grid))

    def screen(self, screened: Screened, expected: RoundRequest, trim: int, *, warn: bool) -> None:
        """Reject replies whose metrics would break the app's strategy, and clip outlying non-model arrays, in place.

        Clipping assumes ``trim`` attackers. With ``warn``, log if clients seem to send updates where weights are expected.
        """
        leave_out(screened, self.strategy, None if self.wrapper is None else expected.weight_key)
        if warn and not self.differences and (self.wrapper or self.has_own_code):
            warn_of_updates(screened.accepted, expected, self.wrapper)
        if trim and self.has_own_code and not self.private:
            contents = [private_copy(update.message.content) for update in screened.accepted]
            changed, faulty = clip_further_arrays(contents, trim)
            screened.accepted = [
                replace(update, message=with_content(update.message, content))
                for update, content in zip(screened.accepted, contents, strict=True)
            ]
            _reject(screened, {screened.accepted[index].node_id: why for index, why in faulty.items()})
            self._warn_once("further records", changed)

    def combine(self, decoded: Decoded, trim: int, reports: Sequence[RoundReport]) -> Combined:
        """Aggregate with the app's strategy, assuming ``trim`` Byzantine replies, and post-process its model (`Finish`).

        On failure, reject the replies whose records differ from the majority's, clip outlying metrics, and retry. A
        differential privacy wrapper is never retried, because its noise must be drawn once. If all attempts fail, the round is
        skipped. The exception propagates only if it is a `ConfigurationError`, or if no client is suspect: no round has
        succeeded yet, and no reply was rejected or differs from the majority.
        """
        decoded.differences, decoded.clipped = self._hands_differences(), is_clipped(self.strategy)
        blameless = not decoded.screened.rejected and all(report.skipped is not None for report in reports)
        if isinstance(decoded, Defended) and self.stays_packed:
            combined = self._attempt(functools.partial(self._combine_packed, decoded))
        else:
            combined = self._combine_with_retries(decoded, trim)
        if combined.error is not None:
            if blameless and not self._odd_ones(decoded, trim):
                raise combined.error
            LOG.warning("Where the inner strategy raised:\n%s", where(combined.error))
        return combined

    def _combine_with_retries(self, decoded: Decoded, trim: int) -> Combined:
        """Call the strategy on dense replies, and again while it fails and a suspect reply or number can be removed.

        Its code may weight updates by a metric, so outliers are clipped. Labels, which may be ids or flags, are clipped last.
        """
        if isinstance(decoded, Defended):
            self._check_defence(decoded)
        screened, labels, retries = decoded.screened, False, 0 if self.private else _RETRIES
        while True:
            suspect = self._outliers(decoded, trim)
            clipped = [outlier for outlier in suspect if labels or not outlier.label]
            combined = self._attempt(functools.partial(self._combine_dense, decoded, clipped))
            odd = self._odd_ones(decoded, trim) if combined.error else {}
            if not (combined.failed and retries and (odd or len(clipped) < len(suspect))):
                return combined
            why = combined.skipped
            _reject(screened, {node: f"its records differ from most, it {how}, and {why}" for node, how in odd.items()})
            if (shortfall := decoded.finish.round_.policy.shortfall(len(screened.accepted), screened.voters)) is not None:
                return Combined(skipped=shortfall, quorum=False, counted=False)
            labels, retries = not odd or retries == 1, retries - 1

    def _attempt(self, combine: Callable[[], Combined]) -> Combined:
        """Aggregate once, and restore the strategy's attributes if that fails."""
        before = [(layer, _attributes(layer)) for layer in layers_of(self.strategy)]
        try:
            with np.errstate(over="ignore", invalid="ignore"):  # overflow is detected afterwards
                combined = combine()
        except ConfigurationError:
            raise
        except SkippedRound as skipped:
            combined = Combined(skipped=str(skipped), counted=False)
        except Exception as error:  # noqa: BLE001 - the app's code, on what clients chose to send
            why = f"the inner strategy raised {in_words(error)}"
            combined = Combined(skipped=why, quorum=False, counted=False, failed=True, error=error)
        for layer, attributes in before if combined.failed else ():
            vars(layer).clear()
            vars(layer).update(attributes)
        return combined

    def _combine_packed(self, defended: Defended) -> Combined:
        """Do what a stock mean or optimiser does, from the defence's mean."""
        if self.replaced or not is_optimiser(self.core):
            model: NextModel | None = defended.mean()
        else:
            model = defended.finish(wire.from_arrays(self._optimise(self.core, defended)).items(), defended.buffers)
        return self._checked(defended, model, self._metrics(Handed(defended)))

    def _combine_dense(self, decoded: Decoded, clipped: Sequence[Outlier]) -> Combined:
        """Call the strategy's ``aggregate_train``, with the ``clipped`` values in place of outliers, and finish its model."""
        handed = self._hand_over(decoded)
        handed.correct(clipped)
        self._warn_once("metrics", {outlier.name for outlier in clipped})
        with self._before_the_noise(handed):
            arrays, metrics = self._aggregate(decoded.finish.round_.number, handed)
        if not arrays:  # a strategy with a model for each group of nodes need not return a global one
            return Combined(None, metrics or {}, NO_RESULT, bool(decoded.expected.personal), self.wrapper is not None)
        return self._checked(decoded, self._finish(handed, arrays), metrics or {})

    def _before_the_noise(self, handed: Handed) -> Hooks:
        """Return a context that notes whether a privacy wrapper adds its noise to an update, which the noise would hide."""
        if not (handed.decoded.differences and self.private) or is_overridden(self.strategy, self.method):
            return Hooks(self.strategy, {})
        inner = self.strategy.strategy

        def aggregate(*args: Any) -> Any:
            model, metrics = getattr(inner, self.method)(*args)
            handed.noised_update = bool(model) and handed.is_update(model)
            return model, metrics

        return Hooks(inner, {self.method: aggregate})

    def _hand_over(self, decoded: Decoded) -> Handed:
        """Prepare the replies, so that Flower's mean or optimiser gives an override a model that is fit to be saved.

        That model has not passed `Finish` yet. So the entries that would need its repair are pinned to their repaired values,
        and an optimiser is kept from moving those and the buffers.
        """
        if not isinstance(decoded, Defended) or not self._averages or decoded.differences:
            return Handed(decoded)
        if not is_optimiser(core := self.core):
            return Handed(decoded, decoded.repairs(decoded.stepped()))
        stock, pins = object.__new__(flower_class(core)), {}
        vars(stock).update({name: value for name, value in _attributes(core).items() if not hasattr(stock, name)})
        with contextlib.suppress(Exception):  # a subclass may keep its state in another form
            pins = decoded.repairs(wire.from_arrays(self._optimise(stock, decoded)).items())
            buffers = {name: Pin(torch.tensor(True), array) for name, array in for_numpy(dict(decoded.buffers)).items()}
            hold(core, list(decoded.finish.start), pins | buffers)
        return Handed(decoded, pins, wide=True)

    def _odd_ones(self, decoded: Decoded, trim: int) -> dict[int, str]:
        """Find the replies whose records are structured unlike the majority's; return a description by node id.

        If some replies lack entries, only those are returned. If all have the same structure, up to ``trim`` replies that hold
        a rare non-numeric value are returned.
        """
        replies = Handed(decoded).replies
        nodes, contents = list(replies), [reply.content for reply in replies.values()]
        odd = odd_ones(contents) or rare_texts(contents, trim)
        odd = {index: how for index, how in odd.items() if how.startswith("lacks")} or odd
        return {nodes[index]: how for index, how in odd.items()} if len(odd) < len(nodes) else {}

    def _hands_differences(self) -> bool:
        """Whether the app's strategy gets model differences. Flower's optimisers, QFedAvg and DP clipping get weights."""
        if not self.differences or self.wrapper is not None:
            return self.differences
        return self.has_own_code and not self._compares

    @property
    def _compares(self) -> bool:
        """Whether Flower's part of the strategy compares the replies with the model."""
        return is_optimiser(self.core) or flower_class(self.core).__name__ == "QFedAvg" or is_clipped(self.strategy)

    def _outliers(self, decoded: Decoded, trim: int) -> list[Outlier]:
        """Return the metric and config values that lie far outside the other replies' range, allowing for ``trim`` attackers.

        There are none unless the strategy could weight updates by them: QFedAvg by its loss, or user code by any value.
        """
        core, accepted = self.core, decoded.screened.accepted
        # QFedAvg weights by the power q of the loss, and divides by the power q - 1. This factor changes either by 2 at most.
        weights = {core.train_loss_key: 2 ** (1 / max(1, core.q))} if isinstance(core, QFedAvg) else {}
        if not trim or not (weights or self.has_own_code):
            return []
        contents = [update.message.content for update in accepted]
        detected = outliers(contents, min(trim, (len(accepted) - 1) // 2), self._nodes, weights)
        app_outliers = [o for o in detected if o.name != decoded.expected.weight_key and not o.name.startswith(RESERVED)]
        return [outlier for outlier in app_outliers if self.has_own_code or outlier.name in weights]

    def _aggregate(self, server_round: int, handed: Handed) -> Aggregate:
        """Call the strategy's ``aggregate_train``."""
        replies = [*handed.replies.values(), *(handed.errors() if self.wrapper is None else ())]
        with self._hooks({"train_metrics_aggr_fn": functools.partial(self._metrics, handed)}, replies):
            result: Aggregate = self._run(self.method, server_round, replies)
        return result

    def _optimise(self, optimiser: Any, defended: Defended) -> ArrayRecord:
        """Let a stock optimiser take its step, on a single reply that holds the defence's mean."""
        content = RecordDict({"arrays": defended.unfinished_mean(), "metrics": MetricRecord({optimiser.weighted_by_key: 1})})
        reply = with_content(defended.screened.accepted[0].message, content)
        quiet = {CHECK: lambda replies, **_: (replies, [])} if has_check() else {}
        with Hooks(optimiser, {"train_metrics_aggr_fn": lambda *_: None, **quiet}):
            arrays: ArrayRecord = optimiser.aggregate_train(defended.finish.round_.number, [reply])[0]
        return arrays

    def _metrics(self, handed: Handed, contents: Any = None, key: str | None = None) -> Mapping[str, Any]:
        """Call the strategy's metrics function on what the nodes sent. ``contents`` are the replies that it chose, if any."""
        handed.note_aggregate()
        function, key = self.core.train_metrics_aggr_fn, key or handed.decoded.expected.weight_key
        if function is FLOWERS_MEAN and self.wrapper is not None:
            return median_metrics(handed.as_sent(bare=True), key)  # of all, not of Krum's choice
        sent = handed.as_sent(contents, bare=function in (FLOWERS_MEAN, median_metrics))
        return aggregate_metrics(function, sent, key, "train_metrics_aggr_fn")

    def _hooks(self, functions: Mapping[str, Callable[..., Any]], replies: Sequence[Message] = ()) -> Hooks:
        """Return a context in which a FedAvg has these metrics functions, and accepts the ``replies`` even if they differ."""
        if not isinstance(core := self.core, self.base):
            return Hooks(core, {})
        lenient = replies and (self.differences or not conform(replies, self.core.weighted_by_key))
        return Hooks(
            core, {**functions, CHECK: functools.partial(check_leniently, self.core)} if lenient and has_check() else functions
        )

    def _checked(self, decoded: Decoded, model: NextModel | None, metrics: Mapping[str, Any]) -> Combined:
        """Return the round's result; it has failed if the model (then None) or the strategy's state is not finite."""
        if model is not None and is_finite_state(self.core, decoded.expected.model):
            return Combined(model, metrics)
        what = "the inner strategy's result" if model is None else "what the inner strategy carries to the next round"
        return Combined(None, metrics, f"{what} is not finite", counted=self.wrapper is not None, failed=True)

    def _finish(self, handed: Handed, arrays: ArrayRecord) -> NextModel | None:
        """Post-process the strategy's model (`Finish`), unless its names or shapes changed; None if it is not finite."""
        decoded, tensors = handed.decoded, {name: wire.view_dense(array) for name, array in arrays.items()}
        start, defended = decoded.finish.start, decoded if isinstance(decoded, Defended) and not self.private else None
        if tensors.keys() != start.keys() or any(tensors[name].shape != start[name].shape for name in start):
            further = [RecordDict(dict(update.message.content.array_records)) for update in decoded.updates]
            if defended and 0 < len(odd_ones(further)) < len(further) / 2:  # NumPy may have broadcast the model to one of them
                raise ValueError("the model changed its form")
            return NextModel(arrays, None) if is_finite_model(tensors, start) else None
        is_update = self.wrapper is None and (handed.noised_update or handed.is_update(arrays))
        steps = {slot.name for slot in decoded.expected.layout.compressed} if is_update else ()

        def combined(name: str) -> Tensor:
            array = handed.without_rounding(name, tensors[name], zeroed=self.zeroes_integers)
            return start[name] - array if name in steps else array.clone()

        # An optimiser or QFedAvg would move a counter only part of the way.
        buffers = defended.buffers if defended and self._compares else {}
        counters = {name: array for name, array in buffers.items() if not array.is_floating_point()}
        counters |= decoded.unclipped if isinstance(decoded, Defended) else {}  # their mean is a float, and got noise
        model = decoded.finish(((name, combined(name)) for name in tensors), counters, pruned=True)
        if model is not None and self.has_own_code and not is_update:  # as in Flower, the record that it keeps is the model
            arrays.update(readable(model.arrays))
        return model

    def sum_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Call the strategy's ``aggregate_evaluate``; if it raises, retry without the replies that differ from the majority.

        If that fails too, return the metrics' medians. Re-raise if the method has never succeeded and no reply differs.
        """
        odd = odd_ones([reply.message.content for reply in accepted])
        usual = [reply for index, reply in enumerate(accepted) if index not in odd]
        for replies in filter(None, (accepted, usual if len(accepted) / 2 < len(usual) < len(accepted) else ())):
            try:
                summary = self._evaluate(server_round, replies)
            except Exception as error:
                if not odd and not self._evaluated:
                    raise
                LOG.warning("aggregate_evaluate raised %s on %d of %d replies", in_words(error), len(replies), len(accepted))
            else:
                self._evaluated = True
                return summary
        if accepted:
            LOG.warning("The medians stand in for aggregate_evaluate in this round")
        return medians([reply.metrics for reply in accepted], self.sampling().get("weighted_by_key", "num-examples"))

    def _evaluate(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        def sum_up(contents: Sequence[RecordDict], weight_key: str) -> MetricRecord:
            function = self.core.evaluate_metrics_aggr_fn
            function = median_metrics if function is FLOWERS_MEAN and self.wrapper is not None else function
            return aggregate_metrics(function, contents, weight_key, "evaluate_metrics_aggr_fn")

        replies = [with_content(reply.message, private_copy(reply.message.content)) for reply in accepted]
        with self._hooks({"evaluate_metrics_aggr_fn": sum_up}, replies):
            return MetricRecord(dict(self._run("aggregate_evaluate", server_round, replies) or {}))

    def _warn_once(self, what: str, names: set[str]) -> None:
        if names and what not in self._warned:
            self._warned.add(what)
            shown = listed([repr(printable(name, 64)) for name in sorted(names)])
            LOG.warning("\t> outliers in these %s are clipped or removed for %s: %s", what, type(self.strategy).__name__, shown)

    def _check_defence(self, defended: Defended) -> None:
        """Log once what the defence does to the replies that the strategy gets; raise if Flower's code cannot use them."""
        name = type(self.strategy).__name__
        if not defended.has_terms and (self.private or not self.has_own_code):
            raise ConfigurationError(
                f"{name} reads the replies' arrays, so robustcomp.strategy must average the updates that it keeps: "
                "use robust-compressed or norm-threshold, without rule, step and root"
            )
        if "replies" in self._warned:
            return
        self._warned.add("replies")
        if not defended.has_terms:
            LOG.warning("\t> the defence is no mean of the updates, so each reply that %s gets holds their aggregate", name)
        if any(update.weight != defended.sizes[update.node_id] for update in defended.updates):
            LOG.info("\t> %s gets the defence's weights as example counts; a roster declares the true ones", name)


def _attributes(strategy: object) -> dict[str, Any]:
    """Return a strategy's attributes, with copies of its ArrayRecords: Flower empties some as it reads them."""
    return {name: value.copy() if isinstance(value, ArrayRecord) else value for name, value in vars(strategy).items()}


def _reject(screened: Screened, reasons: Mapping[int, str]) -> None:
    screened.rejected += [Rejection(node, Reason.RECORDS, why) for node, why in reasons.items()]
    screened.accepted = [update for update in screened.accepted if update.node_id not in reasons]
