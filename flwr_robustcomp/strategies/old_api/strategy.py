"""`OldStrategy`, the one adapter from Flower's old API to the strategies of this package."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

from flwr.app import ConfigRecord, Message
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp.downlink.records import HEADER
from flwr_robustcomp.errors import require
from flwr_robustcomp.estimates import ESTIMATE
from flwr_robustcomp.flower import (
    ClientManager,
    ClientProxy,
    Code,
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
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.wire import bundle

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
        return self._ask("train", server_round, parameters, client_manager)

    def aggregate_fit(
        self, server_round: int, results: list[tuple[ClientProxy, FitRes]], failures: list[Any]
    ) -> tuple[Parameters | None, dict[str, Scalar]]:
        """Let the strategy screen, filter and aggregate."""
        (arrays, metrics), own = self._aggregate("train", server_round, results, failures)
        return (None if arrays is None else parameters_in(arrays)), {**own, **scalars_of(metrics)}

    def configure_evaluate(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, EvaluateIns]]:
        """Ask as the strategy does."""
        return self._ask("evaluate", server_round, parameters, client_manager)

    def aggregate_evaluate(
        self, server_round: int, results: list[tuple[ClientProxy, EvaluateRes]], failures: list[Any]
    ) -> tuple[float | None, dict[str, Scalar]]:
        """Let the strategy sum up; the loss is one of its metrics."""
        summary, own = self._aggregate("evaluate", server_round, results, failures)
        loss = (metrics := scalars_of(summary)).pop("loss", None)
        return (loss if isinstance(loss, int | float) else None), {**metrics, **own}

    def _aggregate(
        self, kind: str, server_round: int, results: list[Any], failures: list[Any]
    ) -> tuple[Any, dict[str, Scalar]]:
        """Return what the strategy makes of the results, and the metrics of a hosted one."""
        (call := self._call).update(results=list(results), failures=list(failures), metrics={})
        vars(self)["_open"] = call  # for `send_again`
        try:
            aggregate = getattr(self._packed, f"aggregate_{kind}")
            return aggregate(server_round, self._replies(kind, self._asked[kind], results, failures)), call["metrics"] or {}
        finally:
            del call["results"], vars(self)["_open"]

    def _replies(self, kind: str, requests: Mapping[int, Message], results: list[Any], failures: list[Any]) -> list[Message]:
        if kind == "train":
            return trained(requests, results, failures, self._packed.receiver.expected)
        return evaluations(requests, results, failures)

    def _ask(
        self, kind: str, server_round: int, parameters: Parameters, manager: ClientManager
    ) -> list[tuple[ClientProxy, Any]]:
        """Return who is asked, and its instruction; remember the messages that the strategy would send."""
        model, config = model_of(parameters), self._config(kind, server_round)
        (call := self._call).update(manager=manager, proxies=None)
        models = {id(model): parameters}

        def instruction(message: Message) -> Any:
            content = message.content
            if id(sent := next(iter(content.array_records.values()), model)) not in models:
                bundled = HEADER in content and Parameters([bundle.join(bundle.entries_of(sent))], bundle.STYPE)
                models[id(sent)] = bundled or parameters_in(sent)
            # Clients of the old API keep neither an estimate nor a replica.
            configs = [record for name, record in content.config_records.items() if name not in (ESTIMATE, HEADER)]
            node_config: dict[str, Any] = {name: x for record in configs for name, x in record.items()}
            if _ROUND not in (content["config"] if hosted else config):
                node_config.pop(_ROUND, None)  # the new API's; an old client may take no key that it does not know
            return (FitIns if kind == "train" else EvaluateIns)(models[id(sent)], node_config)

        def send_again(messages: Sequence[Message], *, timeout: float | None) -> list[Message]:
            """Ask the clients that could not unpack; the outcomes take the place of their failures, which name no client."""
            requests, method = {m.metadata.dst_node_id: m for m in messages}, "fit" if kind == "train" else kind
            with ThreadPoolExecutor() as pool:
                asked = {
                    n: pool.submit(getattr(by_node[n], method), instruction(m), timeout, server_round)
                    for n, m in requests.items()
                }
            came = [(by_node[node], future.result()) for node, future in asked.items() if future.exception() is None]
            results = [pair for pair in came if pair[1].status.code == Code.OK]
            failures = [
                *filter(None, (future.exception() for future in asked.values())),
                *(p for p in came if p not in results),
            ]
            raised = [failure for failure in self._open["failures"] if isinstance(failure, BaseException)][: len(asked)]
            self._open["failures"] = [failure for failure in self._open["failures"] if failure not in raised] + failures
            self._open["results"] += results
            return self._replies(kind, requests, results, failures)

        clients = AvailableClients(manager, lambda nodes, _needed: nodes)
        vars(clients)["send_and_receive"] = send_again  # strategies use no more of a Grid than this and the node ids
        configure = getattr(self._packed, f"configure_{kind}")
        messages = list(configure(server_round, model, ConfigRecord(dict(config)), clients))
        self._asked[kind] = {message.metadata.dst_node_id: message for message in messages}
        hosted = call["proxies"] is not None
        by_node = call["proxies"] if hosted else {node_of(proxy): proxy for proxy in clients.all().values()}
        present = [message for message in messages if message.metadata.dst_node_id in by_node]  # some may have left meanwhile
        return [(by_node[message.metadata.dst_node_id], instruction(message)) for message in present]
