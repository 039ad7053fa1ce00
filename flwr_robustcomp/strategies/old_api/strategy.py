"""`OldStrategy`, the one adapter from Flower's old API to the strategies of this package."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from flwr.app import ConfigRecord, Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp.errors import require
from flwr_robustcomp.estimates import ESTIMATE
from flwr_robustcomp.flower import (
    ClientManager,
    ClientProxy,
    EvaluateIns,
    EvaluateRes,
    FitIns,
    FitRes,
    OldApiStrategy,
    Parameters,
    Scalar,
    parameters_to_ndarrays,
)
from flwr_robustcomp.strategies.old_api.replies import (
    AvailableClients,
    evaluations,
    model_of,
    node_of,
    parameters_in,
    refuse_secure_aggregation,
    scalars_of,
    trained,
)
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver, same_model

__all__ = ["OldStrategy"]

ConfigFn = Callable[[int], dict[str, Scalar]]
EvaluateFn = Callable[[int, list[Any], dict[str, Scalar]], tuple[float, dict[str, Scalar]] | None]

_ROUND = "server-round"


class OldStrategy(OldApiStrategy):
    """Let a strategy of the new API work for ``flwr.server.ServerApp(server_fn=...)`` and its old clients.

    Parameters
    ----------
    strategy : CompressedStrategy or Decompressed
        `NormThreshold`, `RobustCompressed`, ..., what `Settings.make_strategy` returns, or a descendant of your own.
        Sampling is set there: ``fraction_train``, ``min_available_nodes``, ...
    initial_parameters : Parameters, optional
        As for FedAvg of the old API. Without it Flower takes those of a random client, whoever that is.
    evaluate_fn : callable, optional
        As for FedAvg of the old API: round, arrays and config to loss and metrics, on the server.
    on_fit_config_fn, on_evaluate_config_fn : callable, optional
        As for FedAvg of the old API: round to the ``config`` of ``fit`` and of ``evaluate``.

    Attributes
    ----------
    strategy : Strategy
        The strategy; its other attributes, ``reports`` and ``ledger`` among them, are this one's too.

    Raises
    ------
    ConfigurationError
        If the strategy does not read packed replies.

    Notes
    -----
    Metrics of a round are the strategy's: medians over the clients by default, not means weighted by claimed examples. Metrics
    that are no numbers are not aggregated. Checkpoints (`Checkpointed`) need the new API's server.

    Examples
    --------
    >>> from flwr_robustcomp import Drive, NormThreshold, OldStrategy
    >>> strategy = OldStrategy(NormThreshold(compressor=Drive(), trim=1, fraction_train=0.5))
    >>> strategy.fraction_train
    0.5
    """

    def __init__(
        self,
        strategy: Strategy,
        *,
        initial_parameters: Parameters | None = None,
        evaluate_fn: EvaluateFn | None = None,
        on_fit_config_fn: ConfigFn | None = None,
        on_evaluate_config_fn: ConfigFn | None = None,
    ) -> None:
        receiver = getattr(strategy, "receiver", None)
        allowed = "a strategy of flwr_robustcomp (DecompressedFit is for those of flwr.server.strategy)"
        require(isinstance(receiver, UpdateReceiver), "strategy", strategy, allowed)
        self.strategy = strategy
        self.initial_parameters = initial_parameters
        self.evaluate_fn = evaluate_fn
        self.on_fit_config_fn = on_fit_config_fn
        self.on_evaluate_config_fn = on_evaluate_config_fn
        self._asked: dict[str, dict[int, Message]] = {"train": {}, "evaluate": {}}

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the strategy's."""
        if name == "strategy" or name.startswith("__"):  # not yet set, while a copy is made
            raise AttributeError(name)
        return getattr(self.strategy, name)

    @property
    def _packed(self) -> Any:
        """The `PackedStrategy` that runs the rounds."""
        return self.strategy

    @property
    def _call(self) -> dict[str, Any]:
        """Where a hosted strategy of the old API finds what messages cannot hold (`OldHost`)."""
        host = getattr(getattr(self._packed, "_server", None), "host", None)
        return {} if host is None else cast("dict[str, Any]", host.call)

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters | None:
        """Return the initial parameters; log the configuration."""
        self.strategy.summary()
        return self.initial_parameters

    def evaluate(self, server_round: int, parameters: Parameters) -> tuple[float, dict[str, Scalar]] | None:
        """Evaluate on the server, if there is a function for it."""
        evaluation = self._evaluated(server_round, parameters)
        self._packed.history.evaluated(server_round, None if evaluation is None else {"loss": evaluation[0], **evaluation[1]})
        return evaluation

    def _evaluated(self, server_round: int, parameters: Parameters) -> tuple[float, dict[str, Scalar]] | None:
        return None if self.evaluate_fn is None else self.evaluate_fn(server_round, parameters_to_ndarrays(parameters), {})

    def _config(self, kind: str, server_round: int) -> dict[str, Scalar]:
        function = self.on_fit_config_fn if kind == "train" else self.on_evaluate_config_fn
        return {} if function is None else function(server_round)

    def configure_fit(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, FitIns]]:
        """Ask as the strategy does."""
        refuse_secure_aggregation()
        asked = self._ask("train", server_round, parameters, client_manager)
        return [(proxy, FitIns(model, config)) for proxy, model, config in asked]

    def aggregate_fit(
        self, server_round: int, results: list[tuple[ClientProxy, FitRes]], failures: list[Any]
    ) -> tuple[Parameters | None, dict[str, Scalar]]:
        """Let the strategy screen, filter and aggregate."""
        (call := self._call).update(results=results, failures=failures, metrics={})
        replies = trained(self._asked["train"], results, failures, self._packed.receiver.expected)
        arrays, metrics = self._packed.aggregate_train(server_round, replies)
        del call["results"]
        return (None if arrays is None else parameters_in(arrays)), {**(call["metrics"] or {}), **scalars_of(metrics)}

    def configure_evaluate(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, EvaluateIns]]:
        """Ask as the strategy does."""
        asked = self._ask("evaluate", server_round, parameters, client_manager)
        return [(proxy, EvaluateIns(model, config)) for proxy, model, config in asked]

    def aggregate_evaluate(
        self, server_round: int, results: list[tuple[ClientProxy, EvaluateRes]], failures: list[Any]
    ) -> tuple[float | None, dict[str, Scalar]]:
        """Let the strategy sum up; the loss is one of its metrics."""
        (call := self._call).update(results=results, failures=failures, metrics={})
        replies = evaluations(self._asked["evaluate"], results, failures)
        metrics = scalars_of(self._packed.aggregate_evaluate(server_round, replies))
        loss = metrics.pop("loss", None)
        return (loss if isinstance(loss, int | float) else None), {**metrics, **(call["metrics"] or {})}

    def _ask(
        self, kind: str, server_round: int, parameters: Parameters, manager: ClientManager
    ) -> list[tuple[ClientProxy, Parameters, dict[str, Scalar]]]:
        """Return who is asked, with which model and config; remember the messages that the strategy would send."""
        model, config = model_of(parameters), self._config(kind, server_round)
        (call := self._call).update(manager=manager, proxies=None)
        clients = AvailableClients(manager, lambda nodes, _needed: nodes)
        configure = self._packed.configure_train if kind == "train" else self._packed.configure_evaluate
        # Of a Grid strategies use no more than the node ids when they sample.
        messages = list(configure(server_round, model, ConfigRecord(dict(config)), cast(Grid, clients)))
        self._asked[kind] = {message.metadata.dst_node_id: message for message in messages}
        hosted = call["proxies"] is not None
        by_node = call["proxies"] if hosted else {node_of(proxy): proxy for proxy in clients.all().values()}
        asked = []
        for message in messages:
            if (proxy := by_node.get(message.metadata.dst_node_id)) is not None:  # it may have left meanwhile
                sent = next(iter(message.content.array_records.values()), model)
                # Clients of the old API keep no estimate: they send whole updates.
                configs = [record for name, record in message.content.config_records.items() if name != ESTIMATE]
                node_config = {name: x for record in configs for name, x in record.items()}
                if _ROUND not in (message.content["config"] if hosted else config):
                    node_config.pop(_ROUND, None)  # the new API's; an old client may take no key that it does not know
                same = parameters if same_model(sent, model) else parameters_in(sent)
                asked.append((proxy, same, cast(dict[str, Scalar], node_config)))
        return asked
