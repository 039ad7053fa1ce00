"""Runs a strategy of Flower's old API inside this package's `Server`, optionally behind a Byzantine defence."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp.errors import WireError
from flwr_robustcomp.flower import ClientManager, ClientProxy, FitRes, OldApiStrategy, Parameters, Scalar
from flwr_robustcomp.flower.old_strategies import OldFedAvg
from flwr_robustcomp.protocol.old_api_records import WEIGHT_KEY, numbers_of
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import SAMPLING, is_optimiser
from flwr_robustcomp.strategies.flower.dense_replies import readable
from flwr_robustcomp.strategies.flower.handing_over import aggregate_metrics
from flwr_robustcomp.strategies.flower.twin import flower_class
from flwr_robustcomp.strategies.handed import Handed
from flwr_robustcomp.strategies.hosting import Aggregate, Host
from flwr_robustcomp.strategies.old_api.replies import (
    AvailableClients,
    metrics_of,
    metrics_records,
    model_of,
    node_of,
    parameters_in,
    request_to,
)
from flwr_robustcomp.strategies.old_api.strategy import OldStrategy
from flwr_robustcomp.strategies.protected import Facade
from flwr_robustcomp.strategies.replies.evaluation import Evaluation

__all__ = ["HostedFit", "OldHost", "ProtectedFit"]

_Results = list[tuple[ClientProxy, FitRes]]
_Pairs = list[tuple[int, dict[str, Scalar]]]
"""The example counts and metrics that the old API's aggregation functions take."""


class _LazyParameters(Parameters):
    """Parameters that are decoded when they are first read."""

    def __init__(self, arrays: ArrayRecord) -> None:
        self.tensor_type, self._arrays = "numpy.ndarray", arrays

    @functools.cached_property
    def tensors(self) -> list[bytes]:  # type: ignore[override]
        return parameters_in(self._arrays).tensors

    def __reduce__(self) -> Any:
        return Parameters, (self.tensors, self.tensor_type)


class OldHost(Host):
    """Lets this package's round loop (`Server`) drive a user's strategy of Flower's old API, ``flwr.server.strategy``.

    The `call` dictionary carries what only the old API has. `OldStrategy` puts the client ``manager`` and a round's ``results``
    and ``failures`` there, and reads back the strategy's ``metrics``, which need not be numbers.
    """

    method: ClassVar[str] = "aggregate_fit"
    base: ClassVar[type] = OldFedAvg

    def sampling(self) -> dict[str, Any]:
        """Return the strategy's sampling options; all zero under `DecompressedFit`, so that only the strategy awaits nodes."""
        return super().sampling() if self.wrapper is None else dict.fromkeys(SAMPLING, 0)

    def _configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        core, parameters = self.core, parameters_in(arrays)
        if is_optimiser(core):  # else it would continue from its last result, before `Finish` corrected it
            model = [array.numpy() for array in readable(arrays).values()]
            vars(core).update(
                {"current_weights": model} if "current_weights" in vars(core) else {"initial_parameters": parameters}
            )

        def available(nodes: Iterable[int], needed: int) -> list[int]:
            return self._ledger.available(server_round, nodes, max(needed, len(list(grid.get_node_ids()))))

        clients = AvailableClients(self.call["manager"], available)
        return self._messages("train", server_round, self.strategy.configure_fit(server_round, parameters, clients), config)

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        """Call the strategy's ``configure_evaluate``, and return its instructions as messages."""
        asked = self.strategy.configure_evaluate(server_round, parameters_in(arrays), self.call["manager"])
        return self._messages("evaluate", server_round, asked, config)

    def _messages(self, kind: str, server_round: int, asked: Any, config: ConfigRecord) -> list[Message]:
        self.call["proxies"] = {node_of(proxy): proxy for proxy, _ in asked or ()}
        distinct = {id(ins.parameters): ins.parameters for _, ins in asked or ()}
        models = {identity: model_of(parameters) for identity, parameters in distinct.items()}
        messages = []
        for proxy, ins in asked or ():
            messages.append(request_to(node_of(proxy), server_round, kind, models[id(ins.parameters)]))
            messages[-1].content["config"] = ConfigRecord({**ins.config, **config})
        return messages

    def _aggregate(self, server_round: int, handed: Handed) -> Aggregate:
        sent = {node_of(proxy): result for proxy, result in self.call["results"]}
        status, names = next(iter(sent.values())).status, list(handed.decoded.expected.model)
        lazy = {node: _LazyParameters(reply.content.array_records[handed.key]) for node, reply in handed.replies.items()}
        sizes = {node: reply.content["metrics"][WEIGHT_KEY] for node, reply in handed.replies.items()}
        results: _Results = [
            (self.call["proxies"][node], FitRes(status, lazy[node], sizes[node], metrics_of(reply.content, sent.get(node))))  # type: ignore[arg-type]
            for node, reply in handed.replies.items()
        ]
        given = [(result.num_examples, dict(result.metrics)) for _, result in results]
        faults = [
            WireError(f"node {r.node_id} ({r.reason}): {r.detail}")
            for r in handed.decoded.screened.rejected
            if r.node_id in sent
        ]
        averaged: _Pairs = []  # the pairs that a single result with their mean stands for

        def record_of(parameters: Parameters | None) -> ArrayRecord | None:
            model = None if parameters is None else model_of(parameters)
            return ArrayRecord(dict(zip(names, model.values(), strict=True))) if model and len(model) == len(names) else model

        def sum_up(pairs: _Pairs) -> dict[str, Scalar]:
            if (pairs := averaged or pairs) == given:
                screened = handed.decoded.screened
                updates = (*screened.accepted, *screened.abstentions)
                pairs = [(sent[u.node_id].num_examples, metrics_of(u.message.content, sent[u.node_id])) for u in updates]
            return _summed_up(self.core.fit_metrics_aggregation_fn, pairs, "fit_metrics_aggregation_fn")

        def inherited(flowers: Callable[..., Any], server_round: int, results: _Results, failures: list[Any]) -> Any:
            if failures and not self.core.accept_failures:
                return None, {}
            pairs = [(result.num_examples, result.metrics) for _, result in results]
            handed.untouched = sorted(node_of(proxy) for proxy, _ in results) == sorted(lazy) and all(
                result.parameters is lazy[node := node_of(proxy)]
                and "tensors" not in vars(lazy[node])
                and result.num_examples == sizes[node]
                for proxy, result in results
            )

            def run(mean: ArrayRecord | None) -> Aggregate:
                averaged[:] = pairs if mean else ()
                single = mean and [(results[0][0], FitRes(status, parameters_in(mean), 1, {}))]
                parameters, metrics = flowers(server_round, single or results, failures)
                return record_of(parameters), metrics

            arrays, metrics = self._inherited(
                handed, run, lambda: sum_up(pairs) if self.core.fit_metrics_aggregation_fn else {}
            )
            return None if arrays is None else parameters_in(arrays), metrics

        has_function = getattr(self.core, "fit_metrics_aggregation_fn", None)
        hooks = {(flower_class(type(self.core)), self.method): inherited}
        strategy = self._twin({"fit_metrics_aggregation_fn": has_function and sum_up}, hooks)
        failures = [] if self.private else [*self.call["failures"], *faults]
        parameters, self.call["metrics"] = strategy.aggregate_fit(server_round, results, failures)
        return record_of(parameters), {}

    def _evaluate(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        contents = {reply.node_id: reply.message.content for reply in accepted if "loss" in reply.metrics}
        results = [
            (proxy, replace(result, metrics=metrics_of(contents[node_of(proxy)], result)))
            for proxy, result in self.call["results"]
            if node_of(proxy) in contents
        ]
        results = results if any(result.num_examples for _, result in results) else []  # their mean would divide by zero
        lost = [WireError("an evaluation was rejected")] * (len(self.call["results"]) - len(results))
        function = getattr(self.core, name := "evaluate_metrics_aggregation_fn", None)
        strategy = self._twin({name: function and functools.partial(_summed_up, function, name=name)}, {})
        loss, summary = strategy.aggregate_evaluate(server_round, results, [*self.call["failures"], *lost])
        self.call["metrics"] = {**(summary or {}), "robustcomp.evaluated": len(results)}
        return numbers_of({**(summary or {}), "loss": None if loss is None else float(loss)})


def _summed_up(function: Callable[[_Pairs], Mapping[str, Scalar]], pairs: _Pairs, name: str) -> dict[str, Scalar]:
    """Call the app's metrics function on (examples, metrics) pairs so that no client can crash it; logs call it ``name``."""
    returned: dict[str, Scalar] = {}

    def on_contents(contents: list[RecordDict], weight_key: str) -> MetricRecord:
        given = [(content["metrics"][weight_key], dict(content["sent"])) for content in contents]
        returned.update(function(given) or {})  # type: ignore[arg-type]
        return numbers_of(returned)

    contents = [RecordDict({**metrics_records(metrics, size), "sent": ConfigRecord(dict(metrics))}) for size, metrics in pairs]
    numbers = aggregate_metrics(on_contents, contents, WEIGHT_KEY, name)
    return returned | {key: value for key, value in numbers.items() if key not in returned and not isinstance(value, list)}


class HostedFit(OldStrategy):
    """Base class of this package's wrappers for old-API strategies. The wrapped strategy builds the configs and evaluates."""

    strategy: Any

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters | None:
        """Return the strategy's initial parameters."""
        parameters: Parameters | None = self.strategy.initialize_parameters(client_manager)
        return parameters

    def _evaluated(self, server_round: int, parameters: Parameters) -> Any:
        return self.strategy.evaluate(server_round, parameters)

    def _config(self, kind: str, server_round: int) -> dict[str, Scalar]:
        return {}


class ProtectedFit(Facade, HostedFit):
    """Adds a Byzantine defence to an old-API strategy, like `Protected`. That strategy sees rejected replies as failures."""

    def __init__(self, strategy: OldApiStrategy, defence: CompressedStrategy, *, differences: bool = False) -> None:
        self._stand_for(OldHost(strategy, defence.ledger, differences=differences), defence)
        defence._server.transport.evaluation.weight_required = True
        vars(self)["_asked"] = {"train": {}, "evaluate": {}}

    @property
    def _packed(self) -> CompressedStrategy:
        return self.defence

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters | None:
        """Return the strategy's initial parameters; log the defence's settings."""
        self.defence.summary()
        return super().initialize_parameters(client_manager)
