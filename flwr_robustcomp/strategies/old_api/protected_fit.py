"""`Protected` for the strategies of Flower's old API."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import WireError, in_words, where
from flwr_robustcomp.flower import (
    LOG,
    ClientManager,
    ClientProxy,
    EvaluateIns,
    EvaluateRes,
    FitIns,
    FitRes,
    OldApiStrategy,
    Parameters,
    Scalar,
)
from flwr_robustcomp.flower.old_strategies import OldFedAvg
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.defended import Defended
from flwr_robustcomp.strategies.flower.builtin import layers_of
from flwr_robustcomp.strategies.flower.dense_replies import in_model_dtypes, warn_of_updates
from flwr_robustcomp.strategies.flower.private import is_private
from flwr_robustcomp.strategies.hosting import Facade, WayLog, inherited
from flwr_robustcomp.strategies.old_api.decompressed_fit import DecompressedFit, aggregated, as_sent, attributes_of, restore
from flwr_robustcomp.strategies.old_api.replies import AvailableClients, model_of, node_of, parameters_of, request_to
from flwr_robustcomp.strategies.old_api.strategy import OldStrategy
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.running import Combined, judged

__all__ = ["ProtectedFit"]

_Results = list[tuple[ClientProxy, FitRes]]


class ProtectedFit(Facade, OldApiStrategy):
    """As `Protected`, for a strategy of ``flwr.server.strategy``. Rejected replies are among its ``failures``."""

    _host: _Host
    _training: OldStrategy
    _evaluation: DecompressedFit

    def __init__(self, strategy: OldApiStrategy, defence: CompressedStrategy, *, differences: bool = False) -> None:
        defence._host = host = _Host(strategy, defence, differences)
        evaluation = DecompressedFit(strategy, compressor=defence.packing)
        evaluation.history = defence.history
        vars(self).update(
            strategy=strategy, defence=defence, _host=host, _training=OldStrategy(defence), _evaluation=evaluation
        )

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters | None:
        """Return the strategy's initial parameters; log the defence's settings."""
        self.defence.summary()
        return self._evaluation.initialize_parameters(client_manager)

    def evaluate(self, server_round: int, parameters: Parameters) -> tuple[float, dict[str, Scalar]] | None:
        """Evaluate on the server as the strategy does."""
        return self._evaluation.evaluate(server_round, parameters)

    def configure_fit(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, FitIns]]:
        """Return the strategy's instructions, with the defence's offer in their config."""
        self._host.parameters, self._host.manager = parameters, client_manager
        asked = self._training.configure_fit(server_round, parameters, client_manager)
        instructions = self._host.instructions
        return [
            (proxy, replace(instructions[node_of(proxy)], config={**instructions[node_of(proxy)].config, **offer.config}))
            for proxy, offer in asked
        ]

    def aggregate_fit(
        self, server_round: int, results: _Results, failures: list[Any]
    ) -> tuple[Parameters | None, dict[str, Scalar]]:
        """Defend, and let the strategy aggregate."""
        host = self._host
        host.results, host.failures, host.metrics = results, failures, {}
        parameters, metrics = self._training.aggregate_fit(server_round, results, failures)
        host.results = []
        return parameters, {**host.metrics, **metrics}

    def configure_evaluate(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, EvaluateIns]]:
        """Return the strategy's instructions."""
        return self._evaluation.configure_evaluate(server_round, parameters, client_manager)

    def aggregate_evaluate(
        self, server_round: int, results: list[tuple[ClientProxy, EvaluateRes]], failures: list[Any]
    ) -> tuple[float | None, dict[str, Scalar]]:
        """Screen, and let the strategy aggregate."""
        return self._evaluation.aggregate_evaluate(server_round, results, failures)


class _LazyParameters(Parameters):
    """Parameters that are decoded when they are first read."""

    def __init__(self, read: Callable[[], Mapping[str, Tensor]]) -> None:
        self.tensor_type, self._read = "numpy.ndarray", read

    @functools.cached_property
    def tensors(self) -> list[bytes]:  # type: ignore[override]
        return parameters_of(self._read().values()).tensors

    def __reduce__(self) -> Any:
        return Parameters, (self.tensors, self.tensor_type)


class _Host:
    """Implements `Host`. The old API's objects do not pass through the defence, so `ProtectedFit` leaves them here."""

    parameters: Parameters
    manager: ClientManager
    results: _Results
    failures: list[Any]
    metrics: dict[str, Scalar]

    def __init__(self, strategy: OldApiStrategy, defence: CompressedStrategy, differences: bool) -> None:
        self._strategy, self._core, self._differences = strategy, layers_of(strategy)[-1], differences
        self._defence = defence
        self.name = type(strategy).__name__
        self._ways = WayLog(self.name)
        self.instructions: dict[int, FitIns] = {}

    def train_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        clients = AvailableClients(self.manager, lambda nodes, _: set(nodes).intersection(grid.get_node_ids()))
        asked = self._strategy.configure_fit(server_round, self.parameters, clients) or ()
        self.instructions = {node_of(proxy): ins for proxy, ins in asked}
        distinct = {id(ins.parameters): ins.parameters for ins in self.instructions.values()}
        models = {identity: model_of(sent) for identity, sent in distinct.items()}
        messages = [
            request_to(node, server_round, "train", models[id(ins.parameters)]) for node, ins in self.instructions.items()
        ]
        for message in messages:
            message.content["config"] = config
        return messages

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        return []  # evaluation does not pass through the defence

    def sum_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        return MetricRecord()

    def screen(self, screened: Screened) -> None:
        if not self._differences and not self._defence.reports:
            warn_of_updates(screened.accepted, self._defence.receiver.expected)

    def combine(self, server_round: int, defended: Defended) -> Combined:
        defended.private, defended.differences = is_private(self._strategy), self._differences
        results, expected = self._results(defended), defended.expected
        heard = {node_of(proxy) for proxy, _ in self.results}  # the others are failures already
        faults = [
            WireError(f"node {r.node_id} ({r.reason}): {r.detail}") for r in defended.screened.rejected if r.node_id in heard
        ]
        given = {node_of(proxy): result.parameters for proxy, result in results}
        before = attributes_of(self._strategy)
        try:
            with (
                inherited(self._core, OldFedAvg, "aggregate_fit", functools.partial(self._mean, defended, given)),
                np.errstate(over="ignore", invalid="ignore"),  # what overflows is found afterwards
            ):
                parameters, metrics = aggregated(
                    self._strategy, "aggregate_fit", server_round, results, [*self.failures, *faults]
                )
        except Exception as error:
            if not faults and all(report.skipped is not None for report in self._defence.reports):
                raise  # no round has succeeded: nothing says that it is a client's fault
            restore(before)
            LOG.warning("Where the inner strategy raised:\n%s", where(error))
            return Combined(skipped=f"the inner strategy raised {in_words(error)}")
        self.metrics = metrics or {}
        self._ways.note(defended)
        model = None if parameters is None else in_model_dtypes(model_of(parameters), dict(expected.model), defended.changed)
        result = judged(model, {}, expected)
        if model and not result.model:
            restore(before)
        return result

    def _results(self, defended: Defended) -> _Results:
        by_node, results = {node_of(proxy): (proxy, result) for proxy, result in self.results}, []
        for update in defended.updates:
            proxy, result = by_node[update.node_id]
            parameters = _LazyParameters(functools.partial(defended.reply_of, update))
            results.append((proxy, FitRes(result.status, parameters, defended.sizes[update.node_id], as_sent(result.metrics))))
        return results

    def _mean(
        self, defended: Defended, given: Mapping[int, Parameters], server_round: int, results: _Results, failures: list[Any]
    ) -> tuple[Parameters | None, dict[str, Scalar]]:
        """Stand in for ``FedAvg.aggregate_fit``."""
        core: Any = self._core
        unchanged = sorted(node_of(proxy) for proxy, _ in results) == sorted(given) and all(
            result.parameters is given[node_of(proxy)]
            and "tensors" not in vars(result.parameters)
            and result.num_examples == defended.sizes[node_of(proxy)]
            for proxy, result in results
        )
        if not (unchanged and defended.has_mean and (core.accept_failures or not failures)):
            return OldFedAvg.aggregate_fit(core, server_round, results, failures)
        sum_up = core.fit_metrics_aggregation_fn
        metrics = sum_up([(result.num_examples, result.metrics) for _, result in results]) if sum_up else {}
        return parameters_of(wire.shared_tensors(defended.mean).values()), metrics
