"""`OldStrategy`, the one adapter from Flower's old API to this package's server, and its preset `DecompressedFit`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Literal, Self, cast

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors import Choice, Compressor
from flwr_robustcomp.compressors.packing import Granularity, Packing
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.decompressed import NoDefence, Undefended, are_updates
from flwr_robustcomp.strategies.old_api.adapter import OldAdapter, OldCall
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
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.protected import Facade, server_of
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.wire import bundle
from flwr_robustcomp.wire.downlink.records import HEADER
from flwr_robustcomp.wire.flower import (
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
from flwr_robustcomp.wire.flower.callers import old_servers_rounds
from flwr_robustcomp.wire.offer import RESEARCH_RECORD

ConfigFn = Callable[[int], dict[str, Scalar]]
EvaluateFn = Callable[[int, list[Any], dict[str, Scalar]], tuple[float, dict[str, Scalar]] | None]

_ROUND = "server-round"


class OldStrategy(Facade, OldApiStrategy):
    """Adapt a strategy of this package to Flower's old API: ``flwr.server.ServerApp(server_fn=...)`` and its clients.

    Parameters
    ----------
    strategy : CompressedStrategy or Decompressed
        For example `RobustCompressed`, the result of `Settings.make_strategy`, or a subclass. It holds the sampling options.
        Its attributes, such as ``reports`` and ``ledger``, can be read on the adapter.
    initial_parameters : Parameters
        The first model. A run without it is refused, because Flower would take that of one random client.
    evaluate_fn, on_fit_config_fn, on_evaluate_config_fn : callable, optional
        As for the old FedAvg.

    Raises
    ------
    ConfigurationError
        If the strategy does not read compressed replies.

    Notes
    -----
    The strategy aggregates the metrics, by default as medians rather than weighted means. Non-numeric metrics are not
    aggregated. `Checkpointed` needs the new API's server.

    Examples
    --------
    >>> from flwr_robustcomp import Drive, NormThreshold, OldStrategy
    >>> strategy = OldStrategy(NormThreshold(compressor=Drive(), trim=1, fraction_train=0.5))
    >>> strategy.fraction_train
    0.5
    """

    _asked: Mapping[str, Mapping[int, Message]] = {"train": {}, "evaluate": {}}  # the latest requests, by kind and node

    def __init__(
        self,
        strategy: Strategy,
        *,
        initial_parameters: Parameters | None = None,
        evaluate_fn: EvaluateFn | None = None,
        on_fit_config_fn: ConfigFn | None = None,
        on_evaluate_config_fn: ConfigFn | None = None,
    ) -> None:
        allowed = "a strategy of flwr_robustcomp (DecompressedFit is for those of flwr.server.strategy)"
        require(isinstance(server_of(strategy), CompressedStrategy), "strategy", strategy, allowed)
        self.initial_parameters = initial_parameters
        self.evaluate_fn = evaluate_fn
        self.on_fit_config_fn = on_fit_config_fn
        self.on_evaluate_config_fn = on_evaluate_config_fn
        vars(self).update(strategy=strategy, defence=server_of(strategy))

    @classmethod
    def around(cls, adapter: OldAdapter, defence: CompressedStrategy) -> Self:
        """Return the app's own strategy of the old API behind a defence, as `Protected` does for the new API."""
        wrapped = cls.__new__(cls)
        wrapped._wrap(adapter, defence)
        return wrapped

    def _adopt(self, strategy: Any) -> None:
        if self._hosts:
            super()._adopt(strategy)
        else:
            self.defence = cast("CompressedStrategy", server_of(strategy))

    @property
    def _hosts(self) -> bool:
        """Whether ``strategy`` is the app's, of the old API. It then has the first model, the configs and the evaluation."""
        return isinstance(self.strategy, OldApiStrategy)

    @property
    def _packed(self) -> Any:
        """The strategy of the new API that gets the calls of a round."""
        return self.defence if self._hosts else self.strategy

    @property
    def _call(self) -> OldCall:
        """The call that the app's strategy sees; without one, a new call that nobody reads."""
        return cast("OldCall", self._adapter.old_call) if self._hosts else OldCall()

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters:
        """Return the first model, and log the configuration.

        Raises
        ------
        ConfigurationError
            If there is no first model, ``policy.keep_best`` is set and the server does not tell its last round, or
            `Arrivals` say when a round ends.
        """
        _check_arrivals(self.defence.arrivals)
        metric = self.defence.history.policy.keep_best
        allowed = "empty unless Flower's Server.fit runs the rounds of the old API, as it does with server_fn"
        require(not metric or old_servers_rounds() is not None, "policy.keep_best", metric, allowed)
        self._packed.summary()
        parameters: Parameters | None = (
            self.strategy.initialize_parameters(client_manager) if self._hosts else self.initial_parameters
        )
        if parameters is None:
            raise ConfigurationError(
                "pass initial_parameters=ndarrays_to_parameters(weights) to your strategy, "
                "or else one random client would set the whole first model"
            )
        return parameters

    def evaluate(self, server_round: int, parameters: Parameters) -> tuple[float, dict[str, Scalar]] | None:
        """Evaluate on the server, if there is a function for it. The last round's evaluation is that of the best model."""
        history = self.defence.history
        model = model_of(parameters) if server_round or history.policy.keep_best else None
        with history.guarding(model):
            evaluation = self._evaluated(server_round, parameters)
        if evaluation is not None:
            history.evaluated(server_round, {"loss": evaluation[0], **evaluation[1]}, model=model)
        best = history.progress.best
        if best is not None and server_round == old_servers_rounds():
            vars(self)["_last_model"] = parameters
            if best.by_server:
                return self._hand_on_best(server_round) or evaluation
        return evaluation

    def _hand_on_best(self, server_round: int) -> tuple[float, dict[str, Scalar]] | None:
        """After the last verdict, make the best model the server's own, and return the app's evaluation of it if it differs.

        The old API returns no model. An app reads it from the server, or saves it in its evaluation.
        """
        parameters = vars(self).pop("_last_model", None)
        if parameters is None:
            return None
        progress = self.defence.history.progress
        progress.log_best()
        best = progress.best
        if best is None or best.arrays is None or best.round_ == server_round:
            return None
        parameters.tensors = parameters_in(best.arrays).tensors
        return self._evaluated(server_round, parameters)

    def _evaluated(self, server_round: int, parameters: Parameters) -> tuple[float, dict[str, Scalar]] | None:
        if self._hosts:
            return self.strategy.evaluate(server_round, parameters)  # type: ignore[no-any-return]
        if self.evaluate_fn is None:
            return None
        return self.evaluate_fn(server_round, parameters_to_ndarrays(parameters), {})

    def _config(self, kind: str, server_round: int) -> dict[str, Scalar]:
        if self._hosts:
            return {}
        function = self.on_fit_config_fn if kind == "train" else self.on_evaluate_config_fn
        return {} if function is None else function(server_round)

    def configure_fit(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, FitIns]]:
        """Sample clients through the wrapped strategy, and return their training instructions."""
        refuse_secure_aggregation()
        return self._ask("train", server_round, parameters, client_manager)

    def aggregate_fit(
        self, server_round: int, results: list[tuple[ClientProxy, FitRes]], failures: list[Any]
    ) -> tuple[Parameters | None, dict[str, Scalar]]:
        """Let the wrapped strategy validate, filter and aggregate the results; return the new model, if any, and metrics."""
        (arrays, metrics), hosted_metrics = self._aggregate("train", server_round, results, failures)
        if server_round == old_servers_rounds():
            history = self.defence.history
            history.log_findings()
            with history.guarding():
                history.check_trained(history.reports[-server_round:])
        return (None if arrays is None else parameters_in(arrays)), {**hosted_metrics, **scalars_of(metrics)}

    def configure_evaluate(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, EvaluateIns]]:
        """Sample clients through the wrapped strategy, and return their evaluation instructions."""
        instructions = self._ask("evaluate", server_round, parameters, client_manager)
        if not instructions:
            self._hand_on_best(server_round)
        return instructions

    def aggregate_evaluate(
        self, server_round: int, results: list[tuple[ClientProxy, EvaluateRes]], failures: list[Any]
    ) -> tuple[float | None, dict[str, Scalar]]:
        """Aggregate the evaluation results through the wrapped strategy; its ``loss`` metric is returned as the loss."""
        summary, hosted_metrics = self._aggregate("evaluate", server_round, results, failures)
        self._hand_on_best(server_round)
        metrics = scalars_of(summary)
        loss = metrics.pop("loss", None)
        return (loss if isinstance(loss, int | float) else None), {**metrics, **hosted_metrics}

    def _aggregate(
        self, kind: str, server_round: int, results: list[Any], failures: list[Any]
    ) -> tuple[Any, dict[str, Scalar]]:
        """Call ``aggregate_train`` or ``aggregate_evaluate``, by ``kind``; return (its result, old-API metrics).

        Those metrics come from a wrapped strategy of the old API, and are empty if there is none.
        """
        call = self._call
        call.results = list(results)
        call.failures = list(failures)
        call.metrics = None
        try:
            aggregate = getattr(self._packed, f"aggregate_{kind}")
            return aggregate(server_round, self._replies(kind, self._asked[kind], results, failures)), dict(call.metrics or {})
        finally:
            call.results = []

    def _replies(self, kind: str, requests: Mapping[int, Message], results: list[Any], failures: list[Any]) -> list[Message]:
        if kind == "train":
            return trained(requests, results, failures, self.defence.receiver.expected)
        return evaluations(requests, results, failures)

    def _ask(
        self, kind: str, server_round: int, parameters: Parameters, manager: ClientManager
    ) -> list[tuple[ClientProxy, Any]]:
        """Call ``configure_<kind>``, remember its messages, and return them as (client, instruction) pairs."""
        call = self._call
        call.manager = manager
        call.proxies = {}
        config = self._config(kind, server_round)
        grid = _OldGrid(self, kind, server_round, parameters, manager)
        configure = getattr(self._packed, f"configure_{kind}")
        messages = list(configure(server_round, model_of(parameters), ConfigRecord(dict(config)), grid))
        self._asked = {**self._asked, kind: {message.metadata.dst_node_id: message for message in messages}}
        if messages and not call.proxies:
            grid.proxies = {node_of(proxy): proxy for proxy in grid.all().values()}
            grid.config = config
        else:
            grid.proxies = call.proxies
        return grid.instructions(messages)


class _OldGrid(AvailableClients):
    """Presents a ClientManager as a minimal Grid for one round: node ids and `send_and_receive`."""

    proxies: Mapping[int, ClientProxy]  # by node, once the strategy has sampled
    config: Mapping[str, Scalar] | None = None  # the app's, unless a hosted strategy has put one into each message

    def __init__(self, adapter: OldStrategy, kind: str, server_round: int, model: Parameters, manager: ClientManager) -> None:
        super().__init__(manager, lambda nodes, _needed: nodes)
        self._adapter = adapter
        self._kind = kind
        self._round = server_round
        self._model = model
        self._bundle: OneSlot[Parameters] = OneSlot()

    def instructions(self, messages: Sequence[Message]) -> list[tuple[ClientProxy, Any]]:
        """Convert messages to (client, instruction) pairs, skipping clients that have disconnected."""
        kind = FitIns if self._kind == "train" else EvaluateIns
        asked = [(self.proxies.get(message.metadata.dst_node_id), message.content) for message in messages]
        return [
            (proxy, kind(self._parameters(content), self._config(content))) for proxy, content in asked if proxy is not None
        ]

    def _parameters(self, content: RecordDict) -> Parameters:
        arrays = next(iter(content.array_records.values()), None)
        if arrays is None:
            return self._model
        if HEADER not in content:
            return parameters_in(arrays)
        return self._bundle.get([arrays], None, lambda: Parameters([bundle.join(bundle.entries_of(arrays))], bundle.STYPE))

    def _config(self, content: RecordDict) -> dict[str, Any]:
        # Clients of the old API keep no replica, and no state for a research algorithm.
        records = [record for name, record in content.config_records.items() if name not in (RESEARCH_RECORD, HEADER)]
        config = {name: value for record in records for name, value in record.items()}
        if _ROUND not in (content["config"] if self.config is None else self.config):
            config.pop(_ROUND, None)  # the new API's; an old client may take no key that it does not know
        return config

    def send_and_receive(self, messages: Sequence[Message], *, timeout: float | None) -> list[Message]:
        """Resend the model to clients that could not decode it; return their replies, which replace their recorded failures."""
        method = "fit" if self._kind == "train" else self._kind
        call = self._adapter._call
        with ThreadPoolExecutor() as pool:
            asked = [(p, pool.submit(getattr(p, method), ins, timeout, self._round)) for p, ins in self.instructions(messages)]
        came = [(proxy, future.result()) for proxy, future in asked if future.exception() is None]
        results = [pair for pair in came if pair[1].status.code == Code.OK]
        failures = [*filter(None, (future.exception() for _, future in asked)), *(p for p in came if p not in results)]
        replaced = [failure for failure in call.failures if isinstance(failure, BaseException)][: len(asked)]
        call.failures = [failure for failure in call.failures if failure not in replaced] + failures
        call.results += results
        return self._adapter._replies(self._kind, {sent.metadata.dst_node_id: sent for sent in messages}, results, failures)


def _check_arrivals(arrivals: Arrivals) -> None:
    """Refuse what would have no effect. The old API's server collects the replies itself, and waits for all."""
    for name in ("deadline", "surplus", "late", "asynchronous", "straggler_factor", "require_download_limits"):
        value = getattr(arrivals, name)
        allowed = "left out with the old API, where ServerConfig(round_timeout=...) ends a round"
        require(value in (None, getattr(Arrivals, name)), f"arrivals.{name}", value, allowed)


class DecompressedFit(Undefended, OldStrategy):
    """Screen and decompress replies for any strategy of ``flwr.server.strategy``; the old API's `Decompressed`.

    For each valid reply, the inner strategy gets an ordinary ``FitRes``: the global model minus ``step_size`` times the
    client's decompressed update.

    Parameters
    ----------
    strategy : flwr.server.strategy.Strategy
        FedAvg, FedProx, FedMedian, FedAdam, a wrapper for differential privacy, or a class of your own.
    compressor, granularity, uncompressed, step_size, on_round, policy, reply
        As for `Decompressed`. The old API names arrays ``"0"``, ``"1"``, ...; batch statistics are recognised.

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
    The inner strategy sees rejected replies as failures, so with ``accept_failures=False`` they leave the model unchanged. A
    missing metric does not end the run. FedAvg still weights by reported example counts. Other attributes are forwarded.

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
        packing = Packing.of(compressor, granularity, uncompressed)
        defence = NoDefence(compressor=packing, step_size=step_size, on_round=on_round, policy=policy)
        self._wrap(OldAdapter(strategy, defence.ledger, wrapper="DecompressedFit", differences=are_updates(reply)), defence)
