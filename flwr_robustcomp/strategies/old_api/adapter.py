"""`OldAdapter`, which runs the app's strategy of Flower's old API inside a `Server`."""

from __future__ import annotations

import functools
from collections import UserList
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp.errors import WireError
from flwr_robustcomp.strategies.flower.builtin import SAMPLING
from flwr_robustcomp.strategies.flower.guards import Guard
from flwr_robustcomp.strategies.flower.hooks import Hooks, with_further
from flwr_robustcomp.strategies.hosting import NO_RESULT, Aggregate, Combined, StrategyAdapter
from flwr_robustcomp.strategies.hosting.decoded_replies import DecodedReplies
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.old_api.replies import (
    OTHER_METRICS,
    AvailableClients,
    metrics_of,
    metrics_records,
    model_of,
    node_of,
    parameters_in,
    request_to,
    scalars_of,
)
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.wire.flower import ClientProxy, FitRes, Parameters, Scalar
from flwr_robustcomp.wire.flower.strategies import OldFedAvg
from flwr_robustcomp.wire.npy import each_stored, record_of
from flwr_robustcomp.wire.old_api_records import WEIGHT_KEY, numbers_of

_FIT_METRICS = "fit_metrics_aggregation_fn"

_Pairs = list[tuple[int, dict[str, Scalar]]]
"""The example counts and metrics that the old API's aggregation functions take."""


@dataclass
class OldCall:
    """What only the old API has, of the call in progress."""

    # The arguments, for a hosted strategy
    manager: Any = None
    results: list[Any] = field(default_factory=list)
    failures: list[Any] = field(default_factory=list)
    # Its answers
    proxies: dict[int, ClientProxy] = field(default_factory=dict)  # the sampled clients, by node
    metrics: Mapping[str, Any] | None = None  # which need not be numbers


class _LazyTensors(UserList[bytes]):
    """The ``tensors`` of a result. A loop decodes them one by one, and any other use decodes and keeps them all."""

    def __init__(self, tensors: Iterable[bytes] | ArrayRecord = ()) -> None:
        self._source = tensors

    @functools.cached_property
    def data(self) -> list[bytes]:  # type: ignore[override]
        return list(iter(self))

    def __iter__(self) -> Iterator[bytes]:
        source = vars(self).get("data", self._source)
        return each_stored(source) if isinstance(source, ArrayRecord) else iter(source)

    def __len__(self) -> int:
        return len(vars(self).get("data", self._source))

    def __copy__(self) -> Any:
        return list(self)

    copy = __copy__

    def __reduce__(self) -> Any:
        return list, (list(self),)


class OldAdapter(StrategyAdapter):
    """Lets this package's round loop (`Server`) drive a user's strategy of Flower's old API, ``flwr.server.strategy``."""

    method: ClassVar[str] = "aggregate_fit"
    base: ClassVar[type] = OldFedAvg
    zeroes_integers: ClassVar[bool] = True  # FedAvg casts each reply's weight to the array's dtype
    has_named_arrays: ClassVar[bool] = False
    evaluation_is_weighted = True

    @functools.cached_property
    def old_call(self) -> OldCall:
        """The arguments and results that `Server` cannot carry between `OldStrategy` and this adapter."""
        return OldCall()

    def sampling(self) -> dict[str, Any]:
        """Return the strategy's sampling options; all zero under `DecompressedFit`, so that only the strategy awaits nodes."""
        return super().sampling() if self.wrapper is None else dict.fromkeys(SAMPLING, 0)

    def _configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        core = self.core
        parameters = parameters_in(arrays)
        if self._restarts_optimiser(server_round):  # else it would continue from its last result, before post-processing
            model = [array.numpy() for array in arrays.values()]
            vars(core).update(
                {"current_weights": model} if "current_weights" in vars(core) else {"initial_parameters": parameters}
            )

        def available(nodes: Iterable[int], needed: int) -> list[int]:
            return self._ledger.available(server_round, nodes, max(needed, len(list(grid.get_node_ids()))))

        clients = AvailableClients(self.old_call.manager, available)
        return self._messages("train", server_round, self.strategy.configure_fit(server_round, parameters, clients), config)

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Call the strategy's ``configure_evaluate``, and return its instructions as messages."""
        asked = self.strategy.configure_evaluate(server_round, parameters_in(arrays), self.old_call.manager)
        return self._messages("evaluate", server_round, asked, config)

    def _messages(self, kind: str, server_round: int, asked: Any, config: ConfigRecord) -> list[Message]:
        self.old_call.proxies = {node_of(proxy): proxy for proxy, _ in asked or ()}
        distinct = {id(ins.parameters): ins.parameters for _, ins in asked or ()}
        models = {identity: model_of(parameters) for identity, parameters in distinct.items()}
        messages = []
        for proxy, ins in asked or ():
            messages.append(request_to(node_of(proxy), server_round, kind, models[id(ins.parameters)]))
            messages[-1].content["config"] = ConfigRecord({**ins.config, **config})
        return messages

    def combine_packed(self, defended: KeptUpdates) -> Combined:
        """Do what a stock mean or optimiser does, which may accept no failures."""
        if self._failures(defended) and not self.core.accept_failures:
            return Combined(None, {}, NO_RESULT, quorum=False)
        combined = super().combine_packed(defended)
        self.old_call.metrics = combined.metrics
        return replace(combined, metrics={})

    def aggregate(self, server_round: int, decoded_replies: DecodedReplies) -> Aggregate:
        """Call the strategy's ``aggregate_fit``."""
        sent = self._sent()
        results = []
        for node, reply in decoded_replies.replies.items():
            tensors: Any = _LazyTensors(reply.content.array_records[decoded_replies.key])
            size: Any = reply.content["metrics"][WEIGHT_KEY]
            result = FitRes(self._status, Parameters(tensors, "numpy.ndarray"), size, metrics_of(reply.content, sent.get(node)))
            results.append((self.old_call.proxies[node], result))
        given = [(result.num_examples, dict(result.metrics)) for _, result in results]

        def sum_up(pairs: _Pairs, *args: Any, **options: Any) -> Mapping[str, Any]:
            function = with_further(getattr(self.core, _FIT_METRICS), args, options)
            return self._metrics(decoded_replies.decoded, None if pairs == given else pairs, function=function)

        with self._hooks({_FIT_METRICS: sum_up} if getattr(self.core, _FIT_METRICS, None) else {}):
            failures = self._failures(decoded_replies.decoded)
            parameters, self.old_call.metrics = self.strategy.aggregate_fit(server_round, results, failures)
        return None if parameters is None else _named(parameters, decoded_replies.decoded), {}

    def optimise(self, optimiser: Any, defended: KeptUpdates) -> ArrayRecord:
        """Let a stock optimiser take its step, on a single result that holds the defence's mean."""
        result = FitRes(self._status, parameters_in(defended.unfinished_mean()), 1, {})
        with Hooks(optimiser, {_FIT_METRICS: lambda pairs: {}}):
            return _named(optimiser.aggregate_fit(defended.post_processor.round_.number, [(None, result)], [])[0], defended)

    def _metrics(
        self, decoded: AcceptedUpdates, chosen: _Pairs | None = None, key: str | None = None, function: Any = None
    ) -> Mapping[str, Any]:
        function = function or getattr(self.core, _FIT_METRICS)
        if not function:
            return {}
        if chosen is None:
            sent = self._sent()
            validated = decoded.validated
            updates = (*validated.accepted, *validated.abstentions)
            chosen = [(sent[u.node_id].num_examples, metrics_of(u.message.content, sent[u.node_id])) for u in updates]
        return _summed_up(function, chosen, _FIT_METRICS, self.guard)

    def _sent(self) -> dict[int, FitRes]:
        return {node_of(proxy): result for proxy, result in self.old_call.results}

    @property
    def _status(self) -> Any:
        return self.old_call.results[0][1].status

    def _failures(self, decoded: AcceptedUpdates) -> list[Any]:
        """Return Flower's failures and one for each rejected result; none under differential privacy, where all nodes count."""
        sent = self._sent()
        faults = [
            WireError(f"node {r.node_id} ({r.reason}): {r.detail}") for r in decoded.validated.rejected if r.node_id in sent
        ]
        return [] if self.private else [*self.old_call.failures, *faults]

    def _evaluate(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        contents = {reply.node_id: reply.message.content for reply in accepted if "loss" in reply.metrics}
        results = [
            (proxy, replace(result, metrics=metrics_of(contents[node_of(proxy)], result)))
            for proxy, result in self.old_call.results
            if node_of(proxy) in contents
        ]
        results = results if any(result.num_examples for _, result in results) else []  # their mean would divide by zero
        lost = [WireError("an evaluation was rejected")] * (len(self.old_call.results) - len(results))
        name = "evaluate_metrics_aggregation_fn"
        function = getattr(self.core, name, None)
        with self._hooks({name: functools.partial(_summed_up, function, name=name, guard=self.guard)} if function else {}):
            loss, summary = self.strategy.aggregate_evaluate(server_round, results, [*self.old_call.failures, *lost])
        given = [(result.num_examples, result.metrics) for _, result in results]
        summary = _updated(summary or {}, self.guard.bounded(numbers_of(summary or {}), _contents(given), WEIGHT_KEY))
        self.old_call.metrics = {**summary, "robustcomp.evaluated": len(results)}
        figures = numbers_of({**summary, "loss": None if loss is None else float(loss)})
        return self.guard.bounded(figures, list(contents.values()), WEIGHT_KEY)


def _named(parameters: Parameters, decoded: AcceptedUpdates) -> ArrayRecord:
    """Convert a strategy's result to an ArrayRecord, with the names of the model if it has as many arrays."""
    model = model_of(parameters)
    names = decoded.expected.model
    if len(model) == len(names):
        return record_of(zip(names, model.values(), strict=True))
    return model


def _summed_up(function: Callable[[_Pairs], Mapping[str, Scalar]], pairs: _Pairs, name: str, guard: Guard) -> dict[str, Scalar]:
    """Call the app's metrics function on (examples, metrics) pairs so that no client can crash it; logs call it ``name``."""
    returned: dict[str, Scalar] = {}

    @functools.wraps(function)  # `ends_run` asks whose code it is
    def on_contents(contents: list[RecordDict], weight_key: str) -> MetricRecord:
        given = [(content["metrics"][weight_key], dict(content["sent"])) for content in contents]
        returned.update(function(given) or {})  # type: ignore[arg-type]
        return numbers_of(returned)

    return _updated(returned, guard.metrics(name, on_contents, _contents(pairs), WEIGHT_KEY))


def _contents(pairs: _Pairs) -> list[RecordDict]:
    return [RecordDict({**metrics_records(metrics, size), "sent": ConfigRecord(dict(metrics))}) for size, metrics in pairs]


def _updated(returned: Mapping[str, Scalar], numbers: MetricRecord) -> dict[str, Scalar]:
    """Return the app's metrics with the ``numbers`` that are new or differ. The others keep their types."""
    return {**returned, **{name: value for name, value in scalars_of(numbers).items() if returned.get(name) != value}}


def metrics_functions_of(strategy: Any) -> dict[str, Any]:
    """Return the metrics functions of the old API's FedAvg as the options of the new one."""
    return {
        "train_metrics_aggr_fn": functools.partial(_old_metrics, strategy.fit_metrics_aggregation_fn),
        "evaluate_metrics_aggr_fn": functools.partial(_old_evaluation, strategy.evaluate_metrics_aggregation_fn),
    }


def _examples_and_metrics(replies: list[RecordDict], weight_key: str) -> list[tuple[int, dict[str, Any]]]:
    """Return the (examples, metrics) pairs that the old API's aggregation functions take."""
    metrics: list[dict[str, Any]] = [{**reply.get(OTHER_METRICS, {}), **reply["metrics"]} for reply in replies]
    return [(values.pop(weight_key), values) for values in metrics]


def _old_metrics(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    if not aggregate:
        return MetricRecord()
    return numbers_of(aggregate(_examples_and_metrics(replies, weight_key)))


def _old_evaluation(aggregate: Any, replies: list[RecordDict], weight_key: str) -> MetricRecord:
    pairs = _examples_and_metrics(replies, weight_key)
    metrics = _old_metrics(aggregate, replies, weight_key)
    metrics["loss"] = sum(examples * values["loss"] for examples, values in pairs) / sum(examples for examples, _ in pairs)
    return metrics
