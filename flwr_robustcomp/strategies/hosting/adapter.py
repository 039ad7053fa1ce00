"""`StrategyAdapter`, which runs the app's strategy inside a `Server`, on a model in dtypes that NumPy has."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import wire
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.defence.round import SkippedRound
from flwr_robustcomp.defence.sums import is_finite_model
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import in_words, printable
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.flower.builtin import (
    flower_class,
    is_finite_state,
    is_optimiser,
    is_overridden,
    layers_of,
    sampling_of,
)
from flwr_robustcomp.strategies.flower.dense_replies import attachments_of, refuse_updates, warn_of_updates
from flwr_robustcomp.strategies.flower.guards import FLOWERS_MEAN, Guard, check_leniently, conform, fill_in_numbers, incomplete
from flwr_robustcomp.strategies.flower.hooks import Hooks, with_further, with_names_of
from flwr_robustcomp.strategies.flower.private import is_private, leave_out
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.nodes.ledger import Ledger
from flwr_robustcomp.strategies.post_processing import NextModel, in_dtype_of
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import median_metrics, medians
from flwr_robustcomp.strategies.replies.receiver import models_in
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.wire.flower import LOG, private_copy, with_content
from flwr_robustcomp.wire.flower.strategies import CHECK, has_check, shortcut
from flwr_robustcomp.wire.npy import record_of

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.hosting.decoded_replies import DecodedReplies


class _Widened(wire.LazyArray):
    """A bfloat16 Array, ``narrow``, that becomes float32 each time it is read."""

    def __init__(self, narrow: Array) -> None:
        tensor = wire.view_dense(narrow)
        super().__init__(tensor, tensor.float)
        self.narrow = narrow

    def __deepcopy__(self, memo: dict[int, object]) -> _Widened:
        """Stay lazy: the bytes are immutable."""
        return copy.copy(self)


def widened(model: ArrayRecord) -> ArrayRecord:
    """Return a model whose bfloat16 arrays read as float32; the same record if it has none. No array is converted yet."""
    wide = {name: _Widened(array) for name, array in _bfloat16_arrays(model).items()}
    if not wide:
        return model
    return record_of({**model, **wide}.items())


def narrowed(messages: Iterable[Message], model: ArrayRecord, key: str) -> list[Message]:
    """Undo `widened` in the messages that a strategy has made of ``model``, and leave the strategy's own records as they are.

    A node's model, or each that it may choose, gets bfloat16 in the arrays that have it in ``model``.
    In further records, only the copies of widened arrays do. Records and contents that were shared stay shared.
    """
    given = list(messages)
    if not _bfloat16_arrays(model):
        return given
    records: dict[tuple[int, bool], ArrayRecord] = {}
    contents: dict[int, RecordDict] = {}
    for message in given:
        if id(message.content) in contents:
            continue
        content = RecordDict(dict(message.content))
        models = models_in(message, key)
        for name, record in message.content.array_records.items():
            is_model = any(record is each for each in models)
            if (id(record), is_model) not in records:
                records[id(record), is_model] = _narrowed_record(record, model if is_model else {})
            content[name] = records[id(record), is_model]
        contents[id(message.content)] = content
    return [with_content(message, contents[id(message.content)]) for message in given]


def in_common_dtypes(messages: Sequence[Message], model: ArrayRecord, key: str) -> list[Message]:
    """If the nodes get different models, give these the dtypes of ``model``. Flower's mean turns a counter into a float."""
    sent = {id(record): record for message in messages for record in models_in(message, key)}
    if len(sent) < 2:
        return list(messages)
    converted = {identity: _in_dtypes_of(model, record) for identity, record in sent.items()}
    if all(converted[identity] is record for identity, record in sent.items()):
        return list(messages)
    contents = ({name: converted.get(id(record), record) for name, record in message.content.items()} for message in messages)
    return [with_content(message, RecordDict(content)) for message, content in zip(messages, contents, strict=True)]


def _in_dtypes_of(model: ArrayRecord, record: ArrayRecord) -> ArrayRecord:
    widened_arrays = [
        name
        for name, array in record.items()
        if name in model and array.dtype != model[name].dtype and array.dtype in ("float32", "float64")
    ]
    if not widened_arrays:
        return record
    arrays = {name: in_dtype_of(wire.view_dense(model[name]), wire.view_dense(record[name])) for name in widened_arrays}
    return record_of({**record, **wire.to_arrays(arrays)}.items())


def _bfloat16_arrays(model: ArrayRecord) -> dict[str, Array]:
    return {name: array for name, array in model.items() if array.dtype == "bfloat16"}


def _narrowed_record(record: ArrayRecord, originals: Mapping[str, Array]) -> ArrayRecord:
    return record_of((name, _narrowed_array(array, originals.get(name))) for name, array in record.items())


def _narrowed_array(array: Array, original: Array | None) -> Array:
    """Round an array as its ``original`` is. If they are then equal, return that: the downlink knows it by its identity."""
    if isinstance(array, _Widened):
        return array.narrow
    if original is None:
        return array
    if original.dtype == "bfloat16" and array.dtype in ("float32", "float64"):
        array = wire.to_array(wire.view_dense(array).bfloat16())
    return original if array == original else array


Aggregate = tuple[ArrayRecord | None, Any]
"""The return value of a strategy's ``aggregate_train``: arrays and metrics."""

NO_RESULT = "the inner strategy gave no result"


@dataclass(frozen=True)
class Combined:
    """The result of aggregation: the next model, or the reason why the round is skipped.

    ``quorum`` is false if the skipped round counts towards the limit of consecutive failures that aborts the run. ``failed``
    is set if the app's strategy has raised an exception, or computed values that are not finite.
    """

    model: NextModel | None = None
    metrics: Mapping[str, Any] | None = None
    skipped: str | None = None
    quorum: bool = True
    failed: bool = False


class StrategyAdapter:
    """Runs the app's strategy (Message API), which samples, builds the messages, and aggregates updates and metrics.

    The strategy's class decides how a round is aggregated. Flower's own means and optimisers get the defence's mean, computed
    on the compressed updates. Any other ``aggregate_train`` is called with dense replies (`DenseAggregation`). It
    runs on the app's object, once a round, behind the `Guard`. If it passes all replies on to Flower's mean,
    that is computed on the compressed updates too.

    Attributes
    ----------
    wrapper : str or None
        The name of the class that decompresses for an undefended strategy, such as `Decompressed`; None with a defence.
    differences : bool
        Whether the nodes reply with updates instead of weights.
    assumes_weights : bool
        Whether no setting says what the nodes reply with.
    replaced : bool
        Whether the defence's rule or server step replaces Flower's aggregation.
    decodes_replies : bool
        Whether the strategy has read single replies in the last round, and so is likely to do it again.
    """

    method: ClassVar[str] = "aggregate_train"
    base: ClassVar[type] = FedAvg
    zeroes_integers: ClassVar[bool] = False  # whether the mean of an integer array is 0
    has_named_arrays: ClassVar[bool] = True
    decodes_replies = False

    def __init__(
        self,
        strategy: Any,
        ledger: Ledger,
        *,
        wrapper: str | None = None,
        differences: bool = False,
        assumes_weights: bool = False,
        replaced: bool = False,
    ) -> None:
        self.wrapper = wrapper
        self.differences = differences
        self.assumes_weights = assumes_weights
        self.replaced = replaced
        self._further: tuple[Sequence[Any], Mapping[str, Any]] = ((), {})
        self.guard = Guard()
        self._ledger = ledger
        self._nodes = 0
        self._warned: set[str] = set()
        self.adopt(strategy)

    def adopt(self, strategy: Any) -> None:
        """Run ``strategy`` from now on."""
        self.strategy = strategy
        if self.private:  # the noise and the accountant count on a fixed number of sampled nodes
            self._ledger.policy = replaced(self._ledger.policy, quarantine_after=None)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the arguments of the call in progress, which may hold a Grid."""
        return {name: value for name, value in vars(self).items() if name != "old_call"} | {"_further": ((), {})}

    @property
    def core(self) -> Any:
        """The innermost strategy, with all wrappers removed."""
        return layers_of(self.strategy)[-1]

    @property
    def nodes(self) -> int:
        """The largest number of connected nodes so far. It is counted only if the strategy `has_own_code`."""
        return self._nodes

    @property
    def private(self) -> bool:
        """Whether the strategy is wrapped for differential privacy."""
        return is_private(self.strategy)

    @property
    def has_own_code(self) -> bool:
        """Whether the app overrides the training aggregation method, in the strategy or in one of its wrappers."""
        return any(is_overridden(layer, self.method, CHECK) for layer in layers_of(self.strategy))

    @property
    def keeps_iterate(self) -> bool:
        """Whether the strategy is an optimiser whose iterate may differ from the model, as a look-ahead's does."""
        return is_optimiser(self.core) and self.has_own_code and not self.private

    @property
    def may_sum(self) -> bool:
        """Whether the app's custom aggregation might treat the replies' arrays as increments to sum, as SCAFFOLD does."""
        return self.has_own_code and not (self.differences or self.replaced or self.private)

    @property
    def evaluation_is_weighted(self) -> bool:
        """Whether evaluation replies need example counts. Without a defence, Flower's mean is replaced by medians."""
        function = getattr(self.core, "evaluate_metrics_aggr_fn", None)
        overrides = any(is_overridden(layer, "aggregate_evaluate") for layer in layers_of(self.strategy))
        if self.wrapper:
            return overrides or function is not FLOWERS_MEAN
        return not overrides and function is not median_metrics

    @property
    def stays_packed(self) -> bool:
        """Whether the defence's mean is all that the strategy needs of the updates."""
        return self.replaced or (self.averages and self.strategy is self.core and not self.has_own_code)

    @property
    def averages(self) -> bool:
        """Whether Flower's part of the strategy sees the replies only through their weighted mean."""
        inherited = getattr(flower_class(self.core), self.method)
        return not self.private and (inherited is getattr(self.base, self.method) or is_optimiser(self.core))

    def sampling(self) -> dict[str, Any]:
        """Return the strategy's current sampling options and record keys, by their names in Flower's Message API."""
        return {"min_train_nodes": 1, "min_available_nodes": 1} | sampling_of(self.core)

    @contextmanager
    def passing(self, args: Sequence[Any], options: Mapping[str, Any]) -> Iterator[None]:
        """Return a context in which the strategy's method also gets these arguments, which its own ``start`` has passed."""
        self._further = (args, options)
        try:
            yield
        finally:
            self._further = ((), {})

    def _run(self, method: str, *args: Any) -> Any:
        further, options = self._further
        return getattr(self.strategy, method)(*args, *further, **options)

    def train_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Return the training messages that the app's strategy builds."""
        messages = self._configure_train(server_round, arrays, config, grid)
        if self.has_own_code:
            self._nodes = max(self._nodes, len(list(grid.get_node_ids())))
        return messages

    def _restarts_optimiser(self, server_round: int) -> bool:
        return is_optimiser(self.core) and (server_round == 1 or not self.keeps_iterate)

    def _configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Call ``configure_train`` with the model in NumPy-compatible dtypes; the messages get the original dtypes back."""
        given = widened(arrays)
        if self._restarts_optimiser(server_round) and isinstance(self.core.current_arrays, ArrayRecord):
            self.core.current_arrays = given  # or FedAvgM would continue from its last result, before `PostProcessor`
        messages = narrowed(self._run("configure_train", server_round, given, config, grid), arrays, self._model_key)
        return in_common_dtypes(messages, arrays, self._model_key)

    @property
    def _model_key(self) -> str:
        return str(self.sampling().get("arrayrecord_key", "arrays"))

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Return the evaluation messages that the app's strategy builds."""
        return narrowed(self._run("configure_evaluate", server_round, widened(arrays), config, grid), arrays, self._model_key)

    def screen(self, validated: ValidatedReplies, expected: RoundRequest, trim: int, roster: Roster, *, warn: bool) -> None:
        """Reject replies whose metrics would break the app's strategy, and clip outlying non-model arrays, in place.

        Clipping assumes ``trim`` attackers. With ``warn``, raise or log if clients seem to send updates in place of weights.
        """
        leave_out(validated, self.strategy)
        if warn and self.assumes_weights:
            refuse_updates(validated.accepted, expected)
        if warn and not self.differences and (self.wrapper or self.has_own_code):
            warn_of_updates(validated.accepted, expected, self.wrapper)
        if trim and self.has_own_code and not self.private and expected.has_model:
            from flwr_robustcomp.strategies.hosting.dense_aggregation import reject_spoilt  # noqa: PLC0415 - likewise
            from flwr_robustcomp.strategies.replies.attachments import clip_further_arrays  # noqa: PLC0415 - for own code

            contents = [private_copy(update.message.content) for update in validated.accepted]
            trusted = [index for index, update in enumerate(validated.accepted) if roster[update.node_id].trusted]
            # Of several models, the strategy returns only one for the server to check.
            changed, faulty = clip_further_arrays(contents, trim, trusted, None if expected.personal else expected.model)
            validated.accepted = [
                replace(update, message=with_content(update.message, content))
                for update, content in zip(validated.accepted, contents, strict=True)
            ]
            validated.reject(Reason.RECORDS, {validated.accepted[index].node_id: why for index, why in faulty.items()})
            reject_spoilt(validated, expected, trim)
            self.warn_once("further records", changed)
        is_at_risk = self.has_own_code or self.guard.is_wary(self.method)
        if is_at_risk and not self.private:  # under privacy, all replies get one form
            self._reject_odd(validated, expected, trim, roster)

    def _reject_odd(self, validated: ValidatedReplies, expected: RoundRequest, trim: int, roster: Roster) -> None:
        """Reject the replies that the strategy's code may fail on (`Guard`), in place. Each group may have its own form."""
        for replies in (validated.accepted, validated.without_model):
            contents = [attachments_of(update, expected.weight_key) for update in replies]
            odd = {}
            if self.has_own_code and not expected.personal:
                lacking = incomplete(contents, trim)
                for index in lacking:
                    fill_in_numbers(replies[index].message.content, contents)
                    filled = attachments_of(replies[index], expected.weight_key)
                    node = replies[index].node_id
                    if filled != contents[index] and self.is_news(f"the metrics of {node}"):
                        LOG.info("\t> node %d %s. The median stands in for each missing number", node, lacking[index])
                    contents[index] = filled
                matrices = {tuple(array.shape) for array in expected.model.values() if array.ndim > 1}
                odd = incomplete(contents, trim, matrices)
            odd = self.guard.suspects_to_leave_out(self.method, contents) | odd
            reasons = {replies[index].node_id: f"its records differ from most: it {how}" for index, how in odd.items()}
            validated.reject(Reason.RECORDS, {node: why for node, why in reasons.items() if not roster[node].trusted})

    def attempt(self, combine: Callable[[], Combined], expected: RoundRequest, given: Sequence[Update]) -> Combined:
        """Aggregate the ``given`` replies, once. If a node makes that fail, the strategy gets its attributes back."""
        before = [(layer, attributes_of(layer)) for layer in layers_of(self.strategy)]
        contents = (attachments_of(update, expected.weight_key) for update in given)
        try:
            with np.errstate(over="ignore", invalid="ignore"):  # overflow is detected afterwards
                combined = combine()
        except SkippedRound as skipped:
            return Combined(skipped=str(skipped))
        except Exception as error:  # noqa: BLE001 - the app's code, on what clients chose to send
            all_came = len(given) >= len(expected.nodes)
            self.guard.raise_if_own(self.method, error, layers_of(self.strategy), list(contents), all_came=all_came)
            combined = Combined(skipped=f"the inner strategy raised {in_words(error)}", quorum=False, failed=True)
        else:
            if combined.failed and self.has_own_code:
                self.guard.blame_nodes(self.method, list(contents))
        if combined.failed:
            for layer, attributes in before:
                vars(layer).clear()
                vars(layer).update(attributes)
        return combined

    def combine_packed(self, defended: KeptUpdates) -> Combined:
        """Do what a stock mean or optimiser does, from the defence's mean."""
        if self.replaced or not is_optimiser(self.core):
            model: NextModel | None = defended.mean()
        else:
            optimised = wire.float_tensors(self.optimise(self.core, defended))
            model = defended.post_processor(optimised.items(), defended.buffers)
        return self.checked(defended, model, self._metrics(defended))

    def aggregate(self, server_round: int, decoded_replies: DecodedReplies) -> Aggregate:
        """Call the strategy's ``aggregate_train``."""

        def sum_up(contents: Sequence[RecordDict], key: str | None = None, *args: Any, **options: Any) -> Mapping[str, Any]:
            function = with_further(self.core.train_metrics_aggr_fn, args, options)
            return self._metrics(decoded_replies.decoded, functools.partial(decoded_replies.as_sent, contents), key, function)

        replies = list(decoded_replies.replies.values())
        replies.extend(decoded_replies.without_model())
        if self.wrapper is None:
            replies.extend(decoded_replies.errors())
        with self._hooks({"train_metrics_aggr_fn": sum_up}, replies), shortcut(decoded_replies.mean):
            result: Aggregate = self._run(self.method, server_round, replies)
        return result

    def aggregate_without_model(self, server_round: int, messages: Sequence[Message]) -> Combined:
        """Call the strategy's ``aggregate_train`` on the replies to messages without a model."""

        def sum_up(contents: Sequence[RecordDict], key: str, *args: Any, **options: Any) -> Mapping[str, Any]:
            function = with_further(self.core.train_metrics_aggr_fn, args, options)
            return self.guard.metrics("train_metrics_aggr_fn", function, contents, key)

        replies = [reply if reply.has_error() else with_content(reply, private_copy(reply.content)) for reply in messages]
        with self._hooks({"train_metrics_aggr_fn": sum_up}):
            arrays, metrics = self._run(self.method, server_round, replies)
        if not arrays:
            return Combined(None, metrics or {}, "the nodes were sent no model")
        if not is_finite_model(wire.float_tensors(arrays)):
            return Combined(None, metrics or {}, "the inner strategy's result is not finite", failed=True)
        return Combined(NextModel(arrays, None), metrics or {})

    def optimise(self, optimiser: Any, defended: KeptUpdates) -> ArrayRecord:
        """Let a stock optimiser take its step, on a single reply that holds the defence's mean."""
        content = RecordDict({"arrays": defended.unfinished_mean(), "metrics": MetricRecord({optimiser.weighted_by_key: 1})})
        reply = with_content(defended.validated.accepted[0].message, content)
        hooks: dict[str, Callable[..., Any]] = {"train_metrics_aggr_fn": lambda *_: None}
        if has_check():
            hooks[CHECK] = lambda replies, **_: (replies, [])
        with Hooks(optimiser, hooks):
            arrays: ArrayRecord = optimiser.aggregate_train(defended.post_processor.round_.number, [reply])[0]
        return arrays

    def _metrics(
        self, decoded: AcceptedUpdates, chosen: Any = None, key: str | None = None, function: Any = None
    ) -> Mapping[str, Any]:
        """Call the strategy's metrics function on what the nodes sent. ``chosen`` supplies the replies that it has picked."""
        function = function or self.core.train_metrics_aggr_fn
        key = key or decoded.expected.weight_key
        if function is FLOWERS_MEAN and self.wrapper is not None:
            return median_metrics(decoded.as_sent(bare=True), key)  # of all, not of Krum's choice
        if function is FLOWERS_MEAN and chosen is None:
            return self.guard.mean([update.metrics for update in decoded.replied], key)
        read_replies = chosen or decoded.as_sent
        sent = read_replies(bare=function in (FLOWERS_MEAN, median_metrics))
        return self.guard.metrics("train_metrics_aggr_fn", function, sent, key)

    def _hooks(self, functions: Mapping[str, Callable[..., Any]], replies: Sequence[Message] = ()) -> Hooks:
        """Return a context in which a FedAvg has these metrics functions, and accepts the ``replies`` even if they differ."""
        core = self.core
        if not isinstance(core, self.base):
            return Hooks(core, {})
        functions = {name: with_names_of(getattr(core, name, None), function) for name, function in functions.items()}
        if replies and not conform(replies, self.core.weighted_by_key) and has_check():
            functions = {**functions, CHECK: functools.partial(check_leniently, self.core)}
        return Hooks(core, functions)

    def checked(self, decoded: AcceptedUpdates, model: NextModel | None, metrics: Mapping[str, Any]) -> Combined:
        """Return the round's result; it has failed if the model (then None) or the strategy's state is not finite."""
        if model is not None and is_finite_state(self.core, decoded.expected.model):
            return Combined(model, metrics)
        if model is None:
            what = "the inner strategy's result"
        else:
            what = "what the inner strategy carries to the next round"
        return Combined(None, metrics, f"{what} is not finite", failed=True)

    def sum_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        """Call the strategy's ``aggregate_evaluate``. If a node makes an override fail, return the metrics' medians."""
        layers = layers_of(self.strategy)
        evaluate = functools.partial(self._evaluate, server_round)
        if not accepted:
            return MetricRecord()
        if not any(is_overridden(layer, "aggregate_evaluate", CHECK) for layer in layers):
            return evaluate(accepted)
        result = self.guard.call("aggregate_evaluate", evaluate, accepted, [each.message.content for each in accepted], layers)
        return medians([reply.metrics for reply in accepted], self._weight_key) if result is None else result

    @property
    def _weight_key(self) -> str:
        return str(self.sampling().get("weighted_by_key", "num-examples"))

    def _evaluate(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        def sum_up(contents: Sequence[RecordDict], weight_key: str, *args: Any, **options: Any) -> MetricRecord:
            function = with_further(self.core.evaluate_metrics_aggr_fn, args, options)
            if function is FLOWERS_MEAN and self.wrapper is not None:
                function = median_metrics
            return self.guard.metrics("evaluate_metrics_aggr_fn", function, contents, weight_key)

        replies = [with_content(reply.message, private_copy(reply.message.content)) for reply in accepted]
        with self._hooks({"evaluate_metrics_aggr_fn": sum_up}, replies):
            result = MetricRecord(dict(self._run("aggregate_evaluate", server_round, replies) or {}))
        sent = [reply.message.content for reply in accepted]
        return self.guard.bounded(result, sent, self._weight_key)  # an override's own means

    def is_news(self, topic: str) -> bool:
        """Whether this is the first call with this topic of the log."""
        is_first = topic not in self._warned
        self._warned.add(topic)
        return is_first

    def warn_once(self, what: str, names: set[str]) -> None:
        """Warn once a run that the named metrics or records (``what``) had outliers."""
        if names and self.is_news(what):
            shown = listed([repr(printable(name, 64)) for name in sorted(names)])
            text = "\t> outliers in these %s are clipped or removed for %s: %s. Trust a node in the roster to exempt it"
            LOG.warning(text, what, type(self.strategy).__name__, shown)


def attributes_of(strategy: object) -> dict[str, Any]:
    """Return a strategy's attributes, with copies of its ArrayRecords: Flower empties some as it reads them."""
    return {name: value.copy() if isinstance(value, ArrayRecord) else value for name, value in vars(strategy).items()}
