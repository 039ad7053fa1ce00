"""`Host`, which runs the app's strategy inside a `Server` and keeps faulty client replies from crashing the run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, cast

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, QFedAvg

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError, in_words, printable, where
from flwr_robustcomp.flower import LOG, private_copy
from flwr_robustcomp.strategies.core.finish import NextModel
from flwr_robustcomp.strategies.core.next_model import is_finite_model
from flwr_robustcomp.strategies.core.round import SkippedRound
from flwr_robustcomp.strategies.defence.attachments import Outlier, clip_further_arrays, outliers, rare_texts
from flwr_robustcomp.strategies.defended import Decoded, Defended
from flwr_robustcomp.strategies.flower.builtin import (
    is_finite_state,
    is_optimiser,
    is_overridden,
    is_user_code,
    layers_of,
    sampling_of,
)
from flwr_robustcomp.strategies.flower.dense_replies import changed_arrays, readable, warn_of_updates, with_content
from flwr_robustcomp.strategies.flower.handing_over import FLOWERS_MEAN, aggregate_metrics, odd_ones, without_further_arrays
from flwr_robustcomp.strategies.flower.private import check_model, is_clipped, is_private, leave_out
from flwr_robustcomp.strategies.flower.twin import Inherited, flower_class, twin
from flwr_robustcomp.strategies.handed import Handed
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.replies.common import RESERVED
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import median_metrics, medians
from flwr_robustcomp.strategies.replies.screening import RoundRequest, Screened
from flwr_robustcomp.strategies.report import Reason, Rejection, RoundReport, listed

__all__ = ["Aggregate", "Combined", "Host"]

Aggregate = tuple[ArrayRecord | None, Any]
"""The return value of a strategy's ``aggregate_train``: arrays and metrics."""

_RETRIES = 2
"""How often a failed aggregation is retried: first excluding replies with missing fields, then those with extra fields."""


@dataclass(frozen=True)
class Combined:
    """The result of aggregation: the next model, or the reason why the round is skipped.

    ``quorum`` is false if the skipped round counts towards the limit of consecutive failures that aborts the run. ``counted``
    is false if the round's report should list no update as kept.
    """

    model: NextModel | None = None
    metrics: Mapping[str, Any] | None = None
    skipped: str | None = None
    quorum: bool = True
    counted: bool = True


@dataclass(frozen=True)
class _Attempt:
    """The result of one call of the app's ``aggregate_train``, and the suspect data to remove before a retry.

    ``odd`` lists the replies structured unlike the majority's, and ``unbounded`` the outlying metrics not yet clipped.
    """

    combined: Combined
    error: Exception | None = None
    unbounded: Sequence[Outlier] = ()
    odd: Mapping[int, str] = field(default_factory=dict)


class Host:
    """Runs the app's strategy (Message API), which samples, builds the messages, and aggregates updates and metrics.

    Its ``aggregate_train`` receives replies that are decompressed when read (`Handed`). If it passes them unchanged to Flower's
    averaging, the Byzantine defence's mean, computed on the compressed updates, is used instead.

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

    def __init__(self, strategy: Any, ledger: Ledger, *, wrapper: str | None = None, differences: bool = False) -> None:
        self.strategy, self.wrapper, self.differences, self.replaced = strategy, wrapper, differences, False
        self.call: dict[str, Any] = {}
        self._ledger = ledger
        self._evaluated = False  # whether its aggregate_evaluate has ever worked
        self._weighs = True  # whether it may use metrics as weights; false while it leaves the model to Flower's code
        self._nodes = 0  # the largest number of connected nodes so far
        self._warned: set[str] = set()
        self._dense: bool | None = None  # whether it read the arrays in the last round
        if self.private:  # the noise and the accountant count on a fixed number of sampled nodes
            ledger.policy = replace(ledger.policy, quarantine_after=None)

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
        return any(is_overridden(layer, self.method) for layer in layers_of(self.strategy))

    @property
    def may_sum(self) -> bool:
        """Whether the app's custom aggregation might treat the replies' arrays as increments to sum, as SCAFFOLD does."""
        return self.has_own_code and not (self.differences or self.replaced or self.private)

    def sampling(self) -> dict[str, Any]:
        """Return the strategy's current sampling options and record keys, by their names in Flower's Message API."""
        return {"min_train_nodes": 1, "min_available_nodes": 1} | sampling_of(self.core)

    def _run(self, strategy: Any, method: str, *args: Any) -> Any:
        return getattr(strategy, method)(*args, *self.call.get("args", ()), **self.call.get("options", {}))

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
        messages = list(self._run(self.strategy, "configure_train", server_round, given, config, grid))
        for message in messages if given is not arrays else ():
            message.content.update({key: arrays for key, record in message.content.items() if record is given})
        return messages

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Return the evaluation messages that the app's strategy builds."""
        return list(self._run(self.strategy, "configure_evaluate", server_round, arrays, config, grid))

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
        screened = decoded.screened
        blameless = not screened.rejected and all(report.skipped is not None for report in reports)
        attempt = self._attempt(decoded, trim, labels=False)
        for _ in range(0 if self.private else _RETRIES):
            if not (attempt.odd or attempt.unbounded) or isinstance(attempt.error, ConfigurationError):
                break
            why = attempt.combined.skipped or "the inner strategy's result has another form"
            _reject(screened, {node: f"its records differ from most, it {how}, and {why}" for node, how in attempt.odd.items()})
            if (shortfall := decoded.finish.round_.policy.shortfall(len(screened.accepted), screened.voters)) is not None:
                return Combined(skipped=shortfall, quorum=False, counted=False)
            self._weighs = True
            attempt = self._attempt(
                decoded, trim, labels=attempt.combined.model is None and all(o.label for o in attempt.unbounded)
            )
        if attempt.error is not None:
            if (blameless and not attempt.odd) or isinstance(attempt.error, ConfigurationError):
                raise attempt.error
            LOG.warning("Where the inner strategy raised:\n%s", where(attempt.error))
        elif decoded.defended:
            self._log_way(decoded)
        return attempt.combined

    def _attempt(self, decoded: Decoded, trim: int, *, labels: bool) -> _Attempt:
        """Call the app's ``aggregate_train`` once; restore the strategy's attributes if it fails or must be retried.

        The app's code may weight updates by a metric, so extreme values are clipped first, assuming ``trim`` attackers. Small
        integers are spared, as they may be ids or flags. Nothing is clipped if the strategy last returned Flower's own
        aggregate, as it then presumably only logs metrics. ``labels``, a last resort, removes both exemptions.
        """
        before = [(layer, _attributes(layer)) for layer in layers_of(self.strategy)]
        handed, all_outliers = Handed(decoded), self._outliers(decoded, trim)
        bounded = [outlier for outlier in all_outliers if labels or (self._weighs and not outlier.label)]
        unbounded = [outlier for outlier in all_outliers if not labels and (outlier.label or not self._weighs)]
        handed.correct(bounded)
        self._warn_once("metrics", {outlier.name for outlier in bounded})
        try:
            with np.errstate(over="ignore", invalid="ignore"):  # overflow is detected afterwards
                arrays, metrics = self._aggregate(decoded.finish.round_.number, handed)
            combined = self._finished(handed, arrays, metrics or {})
        except SkippedRound as skipped:
            attempt = _Attempt(Combined(skipped=str(skipped), counted=False))
        except Exception as error:  # noqa: BLE001 - the app's code, on what clients chose to send
            failure = Combined(skipped=f"the inner strategy raised {in_words(error)}", quorum=False, counted=False)
            attempt = _Attempt(failure, error, unbounded, self._odd_ones(decoded, trim))
        else:
            if not arrays:
                return _Attempt(combined)
            inherited = handed.untouched and handed.is_inherited(arrays)
            self._weighs = not inherited or self.private or isinstance(self.core, QFedAvg)
            exposed = self._weighs and not all(outlier.label for outlier in unbounded)
            reshaped = combined.model is not None and combined.model.step is None and decoded.defended and not self.private
            odd = self._odd_ones(decoded) if reshaped else {}  # NumPy may have broadcast the model to a further array's shape
            if combined.model is not None and not exposed and not odd:
                return _Attempt(combined)
            attempt = _Attempt(combined, None, unbounded, odd)
        for layer, attributes in before:
            vars(layer).clear()
            vars(layer).update(attributes)
        return attempt

    def _odd_ones(self, decoded: Decoded, trim: int = 0) -> dict[int, str]:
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
        compares = is_optimiser(self.core) or flower_class(type(self.core)).__name__ == "QFedAvg" or is_clipped(self.strategy)
        return self.has_own_code and not compares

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
        means: list[Aggregate] = []  # what an optimiser gets from FedAvg, where that is known

        def sum_up(contents: Sequence[RecordDict] | None, key: str = handed.decoded.expected.weight_key) -> MetricRecord:
            function = self.core.train_metrics_aggr_fn
            if function is FLOWERS_MEAN and self.wrapper is not None:
                return median_metrics(handed.as_sent(bare=True), key)  # of all, not of Krum's choice
            sent = handed.as_sent(contents, bare=function in (FLOWERS_MEAN, median_metrics))
            return aggregate_metrics(function, sent, key, "train_metrics_aggr_fn")

        def every_reply() -> list[Message]:
            return [*handed.replies.values(), *(handed.errors() if self.wrapper is None else ())]

        def inherited(flowers: Callable[..., Aggregate], server_round: int, replies: Iterable[Message] | None) -> Aggregate:
            given = None if replies is None else list(replies)
            valid = [reply for reply in given or () if reply.has_content()]
            contents = None if given is None else [reply.content for reply in valid]
            handed.untouched = given is None or handed.are_unchanged(valid)

            def run(mean: ArrayRecord | None) -> Aggregate:
                means[:] = [(mean, sum_up(contents))] if mean else ()
                return flowers(server_round, [] if mean else every_reply() if given is None else given)

            return self._inherited(handed, run, lambda: sum_up(contents))

        hooks: dict[tuple[type, str], Callable[..., Any]] = {(flower_class(type(self.core)), self.method): inherited}
        hooks.setdefault((FedAvg, self.method), lambda flowers, *args: means.pop() if means else flowers(*args))
        strategy = self._twin({"train_metrics_aggr_fn": sum_up, "_check_and_log_replies": self._check_leniently}, hooks)
        # If the call reaches `inherited` at once, the replies are built only where Flower's code reads them.
        direct = self.strategy is self.core and isinstance(self.core, FedAvg) and not self.has_own_code
        result: Aggregate = self._run(strategy, self.method, server_round, None if direct else every_reply())
        return result

    def _twin(self, attributes: Mapping[str, Any], inherited: Inherited) -> Any:
        """Return a proxy of the app's strategy that overrides ``attributes`` and the Flower methods in ``inherited``.

        A strategy that does not derive from FedAvg is returned as it is.
        """
        *wrappers, core = layers_of(self.strategy)
        if not isinstance(core, self.base):
            return self.strategy
        strategy = twin(core, attributes, inherited)
        for wrapper in reversed(wrappers):
            strategy = twin(wrapper, {"strategy": strategy})
        return strategy

    def _check_leniently(self, replies: Iterable[Message], is_train: bool, validate: bool = True) -> Any:
        """Split the replies into valid ones and errors, as FedAvg does, but without failing if metric names differ."""
        valid, errors = self.core._check_and_log_replies(replies, is_train, validate=False)
        key = self.core.arrayrecord_key
        return [without_further_arrays(reply, key) for reply in valid] if is_train and validate else valid, errors

    def _inherited(
        self, handed: Handed, run: Callable[[ArrayRecord | None], Aggregate], sum_up: Callable[[], Any]
    ) -> Aggregate:
        """Run in place of Flower's ``aggregate_train`` when the app's strategy calls it; avoid decompression if possible.

        ``run(None)`` calls Flower's original method on the replies. ``run(mean)`` calls it with their mean already computed
        from the compressed updates. ``sum_up()`` aggregates only the metrics.
        """
        decoded, ancestors = cast("Defended", handed.decoded), type(self.core).__mro__
        flowers, defended = flower_class(ancestors[0]), decoded.defended and not self.private
        mixed_in = any(is_user_code(cls) and self.method in vars(cls) for cls in ancestors[ancestors.index(flowers) :])
        packed = defended and decoded.is_whole and handed.untouched and not decoded.differences and not mixed_in
        finished = None
        if self.replaced or (packed and getattr(flowers, self.method) is getattr(self.base, self.method)):
            finished, arrays, metrics = decoded.mean(), None, sum_up()
        elif defended and not decoded.differences:
            optimises = is_optimiser(self.core)
            arrays, metrics = run(decoded.unfinished_mean() if packed and optimises else None)
            # An optimiser's momentum would take a variance below zero, and the old API's mean of integers is 0.
            buffers = {name: array for name, array in decoded.buffers.items() if optimises or not array.is_floating_point()}
            finished = self._finish(handed, arrays, buffers) if arrays else None
        else:
            arrays, metrics = run(None)
        if (arrays := arrays if finished is None else readable(finished.arrays).copy()) is not None:
            handed.note_result(arrays, finished)
        return arrays, metrics

    def _finished(self, handed: Handed, arrays: ArrayRecord | None, metrics: Mapping[str, Any]) -> Combined:
        """Post-process the app's model. Skip the round if it is missing, or if it or the strategy's state is not finite."""
        expected, counted = handed.decoded.expected, self.wrapper is not None
        if not arrays:  # a strategy with a model for each group of nodes need not return a global one
            return Combined(None, metrics, "the inner strategy gave no result", bool(expected.personal), counted)
        model = handed.finished if handed.finished and handed.is_inherited(arrays) else self._finish(handed, arrays)
        if model is None:
            return Combined(None, metrics, "the inner strategy's result is not finite", True, counted)
        if not is_finite_state(self.core, expected.model):
            return Combined(None, metrics, "what the inner strategy carries to the next round is not finite", True, counted)
        return Combined(model, metrics)

    def _finish(self, handed: Handed, arrays: ArrayRecord, buffers: Mapping[str, Any] | None = None) -> NextModel | None:
        """Post-process the app's model (projection, dtypes, frozen and tied arrays); return None if it is not finite.

        ``buffers`` replace the arrays of the same names. A model whose array names or shapes changed is returned as it is.
        """
        decoded, tensors = handed.decoded, {name: wire.view_dense(array) for name, array in arrays.items()}
        start, layout = decoded.finish.start, decoded.expected.layout
        if tensors.keys() != start.keys() or any(tensors[name].shape != start[name].shape for name in start):
            return NextModel(arrays, None) if is_finite_model(tensors, start) else None
        if decoded.differences and self.wrapper is None and handed.is_inherited(arrays):  # Flower's aggregate of the updates
            tensors |= {slot.name: start[slot.name] - tensors[slot.name] for slot in layout.compressed}
            if isinstance(decoded, Defended) and not self.private:  # the old API's mean of integers is 0
                tensors |= {name: array for name, array in decoded.buffers.items() if not array.is_floating_point()}
        if handed.finished is not None and buffers is None:
            moved = decoded.changed | changed_arrays(wire.shared_tensors(handed.finished.arrays), start, decoded.changed)
        else:
            moved = decoded.changed if decoded.models else set(layout.names)
        copies = ((name, array.clone() if array.dtype == start[name].dtype else array) for name, array in tensors.items())
        return decoded.finish(copies, buffers or {}, moved if buffers is None or decoded.models else None)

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
        strategy = self._twin({"evaluate_metrics_aggr_fn": sum_up, "_check_and_log_replies": self._check_leniently}, {})
        return MetricRecord(dict(self._run(strategy, "aggregate_evaluate", server_round, replies) or {}))

    def _warn_once(self, what: str, names: set[str]) -> None:
        if names and what not in self._warned:
            self._warned.add(what)
            shown = listed([repr(printable(name, 64)) for name in sorted(names)])
            LOG.warning("\t> outliers in these %s are clipped or removed for %s: %s", what, type(self.strategy).__name__, shown)

    def _log_way(self, decoded: Decoded) -> None:
        """Log whether the updates had to be decompressed for the app's strategy, unless the last round was the same."""
        name, dense = type(self.strategy).__name__, bool(decoded.models)
        if self._dense == dense:
            return
        if self._dense is None and any(update.weight != decoded.sizes[update.node_id] for update in decoded.updates):
            LOG.info("\t> %s gets the defence's weights as example counts; a roster declares the true ones", name)
        if dense:
            LOG.info("\t> %s reads or changes the replies, so it gets them dense, after the defence", name)
        else:
            LOG.info("\t> %s does not read the replies' arrays, so the round stays packed", name)
        self._dense = dense


def _attributes(strategy: object) -> dict[str, Any]:
    """Return a strategy's attributes, with copies of its ArrayRecords: Flower empties some as it reads them."""
    return {name: value.copy() if isinstance(value, ArrayRecord) else value for name, value in vars(strategy).items()}


def _reject(screened: Screened, reasons: Mapping[int, str]) -> None:
    screened.rejected += [Rejection(node, Reason.RECORDS, why) for node, why in reasons.items()]
    screened.accepted = [update for update in screened.accepted if update.node_id not in reasons]
