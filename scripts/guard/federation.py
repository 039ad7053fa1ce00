"""A traced federation in one process. Of the package it uses only what the manual shows, so it runs on other commits too."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import NDArrays, ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, Settings, configured_mod, configured_strategy
from flwr_robustcomp.simulations import ClockedGrid, InProcessGrid, run_server_app
from scripts.guard.task import NODES, State, Task
from scripts.guard.trace import Trace

ROUNDS = 8


@dataclass(frozen=True)
class Run:
    """A finished run: its reports, and the nodes' ids in the order of their partitions."""

    reports: list[Any]
    nodes: list[int]


class _TracedApp(ClientApp):
    """A ClientApp that records its messages as they travel, outside all mods."""

    def __init__(self, trace: Trace, **options: Any) -> None:
        super().__init__(**options)
        self.trace = trace
        self.node_ids: dict[int, int] = {}

    def __call__(self, message: Message, context: Context) -> Message:
        partition = int(context.node_config["partition-id"])
        self.node_ids[partition] = context.node_id
        self.trace.add_message("downlink", partition, message)
        reply = super().__call__(message, context)
        self.trace.add_message("uplink", partition, reply)
        return reply

    def finished(self, reports: list[Any]) -> Run:
        for report in reports:
            self.trace.add_report(report.round_, "report", report)
        return Run(list(reports), [node for _, node in sorted(self.node_ids.items())])


def federate(
    trace: Trace,
    task: Task,
    strategy: Any = None,
    settings: dict[str, Any] | None = None,
    *,
    rounds: int = ROUNDS,
    mods: tuple[Any, ...] = (),
    seconds: Callable[[int, int], float] | None = None,
    checkpoints: str | None = None,
    alone: bool = False,
    **options: Any,
) -> Run:
    """Train under the manual's two lines.

    Parameters
    ----------
    strategy : Strategy, optional
        The app's strategy; by default FedAvg, with evaluation on all nodes.
    settings : dict, optional
        The keys of the run config, without "robustcomp.".
    mods : tuple
        The mods that follow `configured_mod`.
    seconds : callable, optional
        The delay of each reply on a virtual clock, as for `ClockedGrid`.
    checkpoints : str, optional
        The folder of `Checkpointed`.
    alone : bool
        Whether the settings' own strategy runs, without one of the app's.
    **options
        For `configured_strategy`.
    """
    app = _TracedApp(trace, mods=[configured_mod, *mods])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        state = message.content["arrays"].to_torch_state_dict()
        trained, metrics = task.train(state, context.node_config["partition-id"], message.content["config"]["server-round"])
        return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": MetricRecord(metrics)}), reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        metrics = task.evaluate(message.content["arrays"].to_torch_state_dict(), context.node_config["partition-id"])
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    run_config = _run_config(settings or {})
    grid = InProcessGrid(app, NODES, run_config=run_config)
    if seconds is not None:
        grid = ClockedGrid(grid, seconds)
    if alone:
        configured = Settings.from_run_config(run_config).make_strategy(**options)
    else:
        configured = configured_strategy(strategy or FedAvg(), run_config, **options)
    outermost = configured if checkpoints is None else Checkpointed(configured, checkpoints)
    result = outermost.start(grid, task.first_model(), num_rounds=rounds, evaluate_fn=trace.add_model)
    for number, metrics in result.train_metrics_clientapp.items():
        trace.add_report(number, "train metrics", metrics)
    for number, metrics in result.evaluate_metrics_clientapp.items():
        trace.add_report(number, "evaluation metrics", metrics)
    trace.add_result(result.arrays)
    return app.finished(configured.reports)


def federate_in_old_api(trace: Trace, task: Task) -> Run:
    """Train `NumPyClient`s under the old API's FedAvg."""
    first = task.first_model()

    def named(arrays: NDArrays) -> State:
        return {name: torch.tensor(array) for name, array in zip(first, arrays, strict=True)}

    class Client(NumPyClient):
        def __init__(self, context: Context) -> None:
            self.partition = int(context.node_config["partition-id"])

        def fit(self, parameters: NDArrays, config: dict[str, Any]) -> tuple[NDArrays, int, dict[str, Any]]:
            trained, metrics = task.train(named(parameters), self.partition, config["round"])
            return [tensor.numpy() for tensor in trained.values()], metrics.pop("num-examples"), metrics

        def evaluate(self, parameters: NDArrays, config: dict[str, Any]) -> tuple[float, int, dict[str, Any]]:
            metrics = task.evaluate(named(parameters), self.partition)
            return metrics["loss"], metrics["num-examples"], {}

    stock = OldFedAvg(
        min_available_clients=NODES,
        min_fit_clients=NODES,
        initial_parameters=ndarrays_to_parameters(first.to_numpy_ndarrays()),
        on_fit_config_fn=lambda number: {"round": number},
        evaluate_fn=lambda number, arrays, _: trace.add_model(number, ArrayRecord(arrays)),
    )
    run_config = _run_config({})
    strategy = configured_strategy(stock, run_config)
    server = ServerApp(server_fn=lambda _: ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=ROUNDS)))
    app = _TracedApp(trace, client_fn=lambda context: Client(context).to_client(), mods=[configured_mod])
    run_server_app(server, InProcessGrid(app, NODES, run_config=run_config))
    return app.finished(strategy.reports)


def _run_config(settings: dict[str, Any]) -> dict[str, Any]:
    seed = {} if "strategy.name" in settings else {"strategy.seed": 0}  # only the default strategy draws
    return {f"robustcomp.{key}": value for key, value in {**seed, **settings}.items()}
