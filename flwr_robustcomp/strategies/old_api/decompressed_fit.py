"""Any strategy of Flower's old API over compressed updates."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, cast

import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.errors import WireError, require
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
from flwr_robustcomp.old_api import WEIGHT_KEY
from flwr_robustcomp.packing import Granularity, Packing
from flwr_robustcomp.strategies.core.next_model import is_finite_model, median_delta, step_length
from flwr_robustcomp.strategies.flower.dense_replies import has_form_of, in_model_dtypes, local_models, warn_of_updates
from flwr_robustcomp.strategies.nodes.history import RunHistory
from flwr_robustcomp.strategies.old_api.replies import (
    AvailableClients,
    evaluations,
    model_of,
    node_of,
    parameters_of,
    refuse_secure_aggregation,
    request_to,
    scalars_of,
    trained,
)
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.common import RESERVED, Update, are_finite, common_to_most
from flwr_robustcomp.strategies.replies.evaluation import EvaluationReceiver
from flwr_robustcomp.strategies.replies.metrics import all_finite
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.server_step import check_step_size

__all__ = ["DecompressedFit", "aggregated", "alike", "as_sent", "attributes_of", "restore"]

# Calling a strategy of the old API so that no client's metrics end the run.
#
# Aggregation functions of the user's own expect the same metrics of every client, and raise where one leaves them out.


def aggregated(
    strategy: OldApiStrategy,
    method: Literal["aggregate_evaluate", "aggregate_fit"],
    server_round: int,
    results: Sequence[tuple[ClientProxy, Any]],
    failures: Sequence[Any],
) -> tuple[Any, dict[str, Scalar]]:
    """Let a strategy aggregate; if it raises where the clients' metrics differ in kind, once more with those of most clients.

    The same holds where a minority's NaN or infinity reaches its metrics.

    Parameters
    ----------
    strategy : Strategy
        Of the old API. Before the second call its attributes are what they were before the first.
    method : {"aggregate_fit", "aggregate_evaluate"}
        What to call.
    server_round, results, failures
        What it gets.

    Raises
    ------
    Exception
        The strategy's own, where all clients have the same metrics: these are not the reason then.
    """
    before = attributes_of(strategy)
    aggregate = getattr(strategy, method)
    try:
        first: tuple[Any, dict[str, Scalar]] = aggregate(server_round, list(results), list(failures))
    except Exception as error:
        metrics = alike([result.metrics for _, result in results])
        if metrics is None:
            raise
        problem = f"raised {error!r}"
    else:
        sent = [result.metrics for _, result in results]
        spoilt = not all_finite(first[1] or {}) and len(sent) / 2 < sum(map(all_finite, sent)) < len(sent)
        if not spoilt or (metrics := alike(sent)) is None:
            return first
        problem = "returned NaN or infinity"
    name = type(strategy).__name__
    LOG.warning("%s: %s %s on metrics that differ; called again with those that most report", method, name, problem)
    restore(before)
    like = [(proxy, replace(result, metrics=reported)) for (proxy, result), reported in zip(results, metrics, strict=True)]
    second: tuple[Any, dict[str, Scalar]] = aggregate(server_round, like, list(failures))
    return second


def alike(metrics: Sequence[Mapping[str, Scalar]]) -> list[dict[str, Scalar]] | None:
    """Return the metrics that most clients report, for every client.

    Parameters
    ----------
    metrics : sequence of mapping, m of them
        As the clients sent them.

    Returns
    -------
    list of dict, or None
        A metric counts where more than half of the clients report it as one kind of value: number, text, bytes or truth value.
        A client that lacks it gets the lower median of those who have it; others of its metrics are left out. None if all
        clients are alike as they are.

    Examples
    --------
    >>> alike([{"accuracy": 0.5}, {"accuracy": 0.7}, {"name": "me"}])
    [{'accuracy': 0.5}, {'accuracy': 0.7}, {'accuracy': 0.5}]
    >>> alike([{"accuracy": 0.5}, {"accuracy": 1}]) is None
    True
    """
    forms = [{(name, _kind(value)) for name, value in reported.items()} for reported in metrics]
    agreed = sorted(common_to_most(forms))
    if all(form == set(agreed) for form in forms):
        return None
    values: dict[str, Any] = {
        form[0]: statistics.median_low(
            [reported[form[0]] for reported, reply_forms in zip(metrics, forms, strict=True) if form in reply_forms]
        )
        for form in agreed
    }
    return [
        {name: reported[name] if (name, kind) in form else values[name] for name, kind in agreed}
        for reported, form in zip(metrics, forms, strict=True)
    ]


def _kind(value: Scalar) -> str:
    if isinstance(value, int | float) and not are_finite([value]):
        return "not finite"
    return "number" if isinstance(value, int | float) and not isinstance(value, bool) else type(value).__name__


def attributes_of(strategy: Any) -> list[tuple[Any, dict[str, Any]]]:
    """Return the attributes of a strategy and of the strategies inside of it, for `restore`."""
    attributes: list[tuple[Any, dict[str, Any]]] = []
    while isinstance(strategy, OldApiStrategy) and all(strategy is not known for known, _ in attributes):
        attributes.append((strategy, dict(vars(strategy))))
        strategy = vars(strategy).get("strategy")
    return attributes


def restore(before: Sequence[tuple[Any, dict[str, Any]]]) -> None:
    """Give strategies back the attributes that `attributes_of` returned; what is inside these is as it is."""
    for strategy, attributes in before:
        vars(strategy).clear()
        vars(strategy).update(attributes)


class DecompressedFit(OldApiStrategy):
    """Put screening and decompression before any strategy of ``flwr.server.strategy``; `Decompressed` of the old API.

    The inner strategy gets ordinary ``FitRes``, w_t - gamma Q(x) for each client, and only those that passed screening.

    Parameters
    ----------
    strategy : flwr.server.strategy.Strategy
        FedAvg, FedProx, FedMedian, FedAdam, a wrapper for differential privacy, or a class of your own.
    compressor, granularity, uncompressed
        As for `Decompressed`. Arrays have no names in the old API but their numbers, ``"0"``, ``"1"``, ...; batch
        statistics are recognised (`buffers`).
    step_size, on_round, policy, reply
        As for `Decompressed`.

    Attributes
    ----------
    reports, ledger
        As for `Decompressed`.

    Raises
    ------
    ConfigurationError
        At construction for a bad parameter; in the first round under secure aggregation.

    Notes
    -----
    Rejected replies are failures to the inner strategy: ``accept_failures=False`` and the wrappers for differential privacy
    leave the model as it is then. Other attributes are the inner strategy's.

    *Metrics* reach the inner strategy as they came. If it raises and the clients' metrics
    differ in kind, it is called once more with those that most clients report (`alike`): a client that leaves out a metric
    does not end the run. FedAvg of the old API weights by the examples that clients claim, and so does this.

    Examples
    --------
    >>> from flwr.server.strategy import FedAvg
    >>> from flwr_robustcomp import DecompressedFit, Drive
    >>> strategy = DecompressedFit(FedAvg(fraction_fit=0.5), compressor=Drive())
    >>> strategy.fraction_fit
    0.5
    """

    def __init__(
        self,
        strategy: OldApiStrategy,
        *,
        compressor: Compressor | Choice | Packing,
        step_size: float = 1.0,
        granularity: Granularity | None = None,
        uncompressed: Sequence[str] | None = None,
        on_round: Callable[[RoundReport], None] | None = None,
        policy: Policy | None = None,
        reply: Literal["weights", "update"] = "weights",
    ) -> None:
        require(
            isinstance(strategy, OldApiStrategy),
            "strategy",
            strategy,
            "one of flwr.server.strategy (Decompressed is for those of flwr.serverapp.strategy)",
        )
        check_step_size(step_size)
        require(reply in ("weights", "update"), "reply", reply, "one of weights, update")
        self.strategy = strategy
        self.step_size = step_size
        self._reply = reply
        self.packing = Packing.of(compressor, granularity, uncompressed)
        self.receiver = UpdateReceiver(self.packing, weight_key=WEIGHT_KEY, weight_required=True)
        self._evaluation = EvaluationReceiver(WEIGHT_KEY)
        self.history = RunHistory(on_round, policy)
        self.ledger = self.history.ledger
        self.reports = self.history.reports
        self._asked: dict[str, Any] = {"train": {}, "evaluate": {}}

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the inner strategy's."""
        if name == "strategy" or name.startswith("__"):  # not yet set, while a copy is made
            raise AttributeError(name)
        return getattr(self.strategy, name)

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters | None:
        """Return the inner strategy's initial parameters."""
        return self.strategy.initialize_parameters(client_manager)

    def evaluate(self, server_round: int, parameters: Parameters) -> tuple[float, dict[str, Scalar]] | None:
        """Evaluate on the server as the inner strategy does."""
        evaluation = self.strategy.evaluate(server_round, parameters)
        self.history.evaluated(server_round, None if evaluation is None else {"loss": evaluation[0], **evaluation[1]})
        return evaluation

    def configure_fit(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, FitIns]]:
        """Ask as the inner strategy does, of the nodes that are not left out; remember w_t and who was asked."""
        refuse_secure_aggregation()
        clients = AvailableClients(client_manager, lambda nodes, needed: self.ledger.available(server_round, nodes, needed))
        # Of a Grid the history asks for the nodes alone. The inner strategy waits for clients itself.
        self.history.open(server_round, cast(Grid, clients), needed=0)
        asked = self.strategy.configure_fit(server_round, parameters, clients)
        if asked:
            distinct = {id(ins.parameters): ins.parameters for _, ins in asked}
            models = {identity: model_of(sent) for identity, sent in distinct.items()}
            requests = {
                node_of(proxy): request_to(node_of(proxy), server_round, "train", models[id(ins.parameters)])
                for proxy, ins in asked
            }
            self._asked["train"] = requests
            self.receiver.ask(server_round, model_of(parameters), requests.values())
            if offer := self.receiver.offer:
                asked = [(proxy, replace(ins, config={**ins.config, **offer})) for proxy, ins in asked]
        return asked

    def aggregate_fit(
        self, server_round: int, results: list[tuple[ClientProxy, FitRes]], failures: list[Any]
    ) -> tuple[Parameters | None, dict[str, Scalar]]:
        """Screen, decompress, and let the inner strategy aggregate."""
        screened = self.receiver.screen(trained(self._asked["train"], results, failures, self.receiver.expected))
        updates = screened.accepted
        report = RoundReport(server_round, kept=tuple(u.node_id for u in updates), delta=median_delta(updates))
        why = self.history.policy.shortfall(len(updates), screened.voters)
        if why is not None:
            report = RoundReport(server_round, skipped=why, quorum=False)
            return None, scalars_of(self.history.publish(report, screened))
        heard = {node_of(proxy) for proxy, _ in results}  # the others are failures already
        faults = [WireError(f"node {r.node_id} ({r.reason}): {r.detail}") for r in screened.rejected if r.node_id in heard]
        before = attributes_of(self.strategy)
        parameters: Parameters | None = None
        metrics: dict[str, Scalar] = {}
        if self._reply == "weights" and self.step_size == 1 and not self.reports:
            warn_of_updates(screened.accepted, self.receiver.expected, "DecompressedFit")
        changed: set[str] = set()
        why = "the inner strategy gave no result"
        try:
            with np.errstate(over="ignore", invalid="ignore"):  # what overflows is found below
                dense = self._dense(results, updates, changed)
                parameters, metrics = aggregated(self.strategy, "aggregate_fit", server_round, dense, [*failures, *faults])
        except Exception as error:
            if not screened.rejected:
                raise
            restore(before)  # Bulyan, for one, raises if too few are left; whoever is missing must not end the run
            why = f"the inner strategy raised {error!r} where replies are missing"
        model = None if parameters is None else self._in_model_dtypes(parameters, changed)
        if parameters is None:
            report = replace(report, skipped=why, quorum=bool(self.receiver.expected.personal) and not screened.rejected)
        elif model is None:
            LOG.info("aggregate_fit: the inner strategy gave a model of another form, which is taken as it is")
        elif not is_finite_model(model, self.receiver.model):
            restore(before)  # a step that was not made leaves nothing behind
            report = replace(report, skipped="the inner strategy's result is not finite")
        else:
            report = replace(report, step=step_length(self.receiver.model, model, self.receiver.expected.layout))
            parameters = parameters_of(model.values())
        round_metrics = {**metrics, **scalars_of(self.history.publish(report, screened))}
        return (None if report.skipped else parameters), round_metrics

    def configure_evaluate(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, EvaluateIns]]:
        """Ask as the inner strategy does; remember who was asked."""
        self.history.check()
        asked = self.strategy.configure_evaluate(server_round, parameters, client_manager)
        requests = {node_of(proxy): request_to(node_of(proxy), server_round, "evaluate") for proxy, _ in asked or ()}
        self._asked["evaluate"] = requests
        self._evaluation.ask(requests.values())
        return asked

    def aggregate_evaluate(
        self, server_round: int, results: list[tuple[ClientProxy, EvaluateRes]], failures: list[Any]
    ) -> tuple[float | None, dict[str, Scalar]]:
        """Let the inner strategy sum up the replies that pass screening and tell a finite loss; count both."""
        accepted = self._evaluation.screen(evaluations(self._asked["evaluate"], results, failures))
        metrics = {reply.node_id: reply.metrics for reply in accepted if isinstance(reply.metrics.get("loss"), int | float)}
        screened_results = [
            (proxy, replace(result, metrics=as_sent(result.metrics))) for proxy, result in results if node_of(proxy) in metrics
        ]
        screened_results = (
            screened_results if any(result.num_examples for _, result in screened_results) else []
        )  # their mean would divide by zero
        lost = [WireError("an evaluation was rejected")] * (len(results) - len(screened_results))
        loss, summary = aggregated(self.strategy, "aggregate_evaluate", server_round, screened_results, [*failures, *lost])
        self.history.evaluated(server_round, summary if loss is None else {"loss": loss, **summary}, "nodes")
        return loss, {**summary, **scalars_of(self._evaluation.counts(len(screened_results)))}

    def _dense(
        self, results: list[tuple[ClientProxy, FitRes]], updates: Sequence[Update], changed: set[str]
    ) -> list[tuple[ClientProxy, FitRes]]:
        """Return ordinary results, by ascending node id, of w_t - gamma Q(x)."""
        by_node = {node_of(proxy): (proxy, result) for proxy, result in results}
        models = local_models(updates, self.receiver.expected, self.step_size, changed=changed, reply=self._reply)
        dense = []
        for update, model in zip(updates, models, strict=True):
            proxy, result = by_node[update.node_id]
            parameters = parameters_of(model.values())
            dense.append((proxy, replace(result, parameters=parameters, metrics=as_sent(result.metrics))))
        return dense

    def _in_model_dtypes(self, parameters: Parameters, changed: set[str]) -> dict[str, Tensor] | None:
        """Return the aggregate in the model's dtypes, which means of integers do not have; None if it has another form."""
        model = self.receiver.model
        if len(parameters.tensors) != len(model):
            return None
        arrays = [Array("", (), parameters.tensor_type, tensor) for tensor in parameters.tensors]
        tensors = in_model_dtypes(ArrayRecord(dict(zip(model, arrays, strict=True))), model, changed)
        return tensors if has_form_of(tensors, model) else None


def as_sent(metrics: dict[str, Scalar]) -> dict[str, Scalar]:
    """Return a client's metrics without those that the mod added."""
    return {name: value for name, value in metrics.items() if not name.startswith(RESERVED)}
