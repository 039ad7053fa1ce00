"""One run of an unchanged app.

The app's ServerApp runs as written. When it starts Flower's loop (`Strategy.start`, or `Server.fit` of the old API), the
session swaps the strategy exactly as the trial's diff does, puts the adversary on the wire, and listens to the evaluation.
"""

from __future__ import annotations

import inspect
import math
import numbers
import pkgutil
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp import wire
from flwr_robustcomp.clients.node import is_training
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.flower.apps import OldServer
from flwr_robustcomp.randomness import seed_globals
from flwr_robustcomp.records.record import RoundRecord
from flwr_robustcomp.records.round_record import simulated_record
from flwr_robustcomp.simulations.apps.folder import read_manifest, workspace
from flwr_robustcomp.simulations.apps.nodes import Call, MeteredApp, usage
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice, mark
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.engines.grid import run_server_app
from flwr_robustcomp.simulations.engines.in_process_grid import InProcessGrid
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED, FlowerApp
from flwr_robustcomp.simulations.scenario.setup import (
    app_settings,
    client_mods,
    knowledge_of,
    make_collusion,
)
from flwr_robustcomp.stock import check_stock, configured_strategy
from flwr_robustcomp.strategies.old_api.replies import model_of, parameters_of, request_to

__all__ = ["AppError", "Session", "Stop"]

_START, _FIT = Strategy.start, OldServer.fit
_OWN_LOOP = "the app's server loop cannot be entered: it must call start() of a stock strategy once, or use server_fn"


class AppError(ConfigurationError):
    """The app raised an exception."""


class Stop(BaseException):
    """Ends a session, past the app's ``except Exception``. `Session.run` raises its cause, if it has one."""


class Session:
    """Runs an app under a scenario, and hands every round to `on_round`.

    Attributes
    ----------
    stock, plugin : Strategy or None
        The app's strategy and its replacement, once the loop has started.
    rounds, dimension : int
        The rounds that the app asks for, and the size of its model.
    """

    def __init__(self, app: FlowerApp, scenario: Scenario, **strategy_options: Any) -> None:
        self.app, self.scenario, self.workspace = app, scenario, workspace(app)
        self.stock: Any = None
        self.plugin: Any = None
        self.rounds = self.dimension = 0
        self._options, self._mods = strategy_options, client_mods(scenario)
        self._inside = ExitStack()
        self._metrics: dict[str, float | None] = {}
        self._cpu_mark = 0.0

    def on_round(self, record: RoundRecord, calls: Sequence[Call]) -> None:
        """Take a round, 0 included. Its metrics are named ``server.NAME`` and ``nodes.NAME``."""

    def on_message(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Pass a message to a node, as the outermost mod."""
        if self.stock is None and is_training(message):
            raise Stop from ConfigurationError(_OWN_LOOP)
        return call_next(message, context)

    def run(self) -> None:
        """Run the app to its end, or until `Stop`."""
        with (
            self.workspace.fresh(),
            patch.object(Strategy, "start", lambda *args, **options: self._start(*args, **options)),
            patch.object(OldServer, "fit", lambda *args, **options: self._fit(*args, **options)),
            self._inside,
        ):
            self._inside.enter_context(self.workspace.entered())
            try:
                self._serve()
            except Stop as stop:
                if stop.__cause__ is not None:
                    raise stop.__cause__ from stop.__cause__.__cause__
            except ConfigurationError:
                raise
            except (Exception, SystemExit) as error:
                raise self.failure(error) from error
        if self.stock is None:
            raise ConfigurationError(_OWN_LOOP)

    def failure(self, error: BaseException, where: str = "") -> AppError:
        """Describe an exception in one line, with the last place in the app's code that it passed."""
        folder = self.workspace.folder
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename).is_relative_to(folder)]
        if frames:
            where += f" at {Path(frames[-1].filename).relative_to(folder)}:{frames[-1].lineno}"
        text = printable(" ".join(str(error).replace(str(folder), self.app.path).split()), 400)
        if isinstance(error, ModuleNotFoundError):
            return AppError(f"the app lacks a dependency{where}: {text}; install it beside robustcomp")
        by_itself = self.scenario.strategy.name == UNCHANGED and not self.scenario.byzantine
        return AppError(f"the app fails{' by itself' if by_itself else ''}{where}: {type(error).__name__}: {text}")

    def _serve(self) -> None:
        scenario, manifest = self.scenario, read_manifest(self.workspace.folder, self.app.run_config)
        config = manifest.run_config | app_settings(scenario)
        if type(app_seed := config.get("seed")) is int:
            config["seed"] = app_seed + scenario.seed
        seed_globals(scenario.seed, "import")
        server_app, client_app = map(pkgutil.resolve_name, (manifest.server, manifest.client))
        self._nodes = MeteredApp(client_app, [self.on_message, *self._mods], scenario.seed)
        seed_globals(scenario.seed, "model")  # again, since libraries draw numbers on their first import only
        with InProcessGrid(self._nodes, scenario.nodes, run_config=config) as self.grid:
            run_server_app(server_app, self.grid)

    def _replace(self, stock: Any, rounds: int) -> Any:
        """Return the strategy to run in place of the app's."""
        if self.stock is not None:
            raise ConfigurationError(_OWN_LOOP)
        if type(stock).__module__.startswith("flwr_robustcomp."):
            raise ConfigurationError("the app uses flwr_robustcomp already: give the version with a stock strategy")
        check_stock(stock)
        needed = max(value for name, value in vars(stock).items() if name.startswith("min_"))
        require(self.scenario.nodes >= needed, "nodes", self.scenario.nodes, f"at least the {needed} that the app waits for")
        require(rounds >= 1, "the app's number of rounds", rounds, "at least 1")
        self.stock, self.rounds = stock, rounds
        if self.scenario.strategy.name == UNCHANGED:
            return stock
        self.plugin = configured_strategy(stock, self.grid.run_config, **self._options)
        if "seed" not in self.scenario.strategy.params:
            self.plugin.draw_from(self.scenario.seed)
        return self.plugin

    def _adversary(self, grid: Grid) -> ColludingGrid | None:
        scenario = self.scenario
        if not scenario.byzantine or (collusion := make_collusion(scenario)) is None:
            return None
        knowledge = {}
        if self.plugin is not None:
            fraction, least = self.plugin.fraction_train, self.plugin.min_train_nodes
            knowledge = knowledge_of(self.plugin, max(int(fraction * scenario.nodes), least))
        return ColludingGrid(grid, collusion, adversary=scenario.adversary, seed=scenario.seed, **knowledge)

    def _note(self, source: str, metrics: Mapping[str, Any] | None) -> None:
        for name, value in (metrics or {}).items():
            number = value.item() if getattr(value, "shape", None) == () else value
            if isinstance(number, numbers.Real) and not name.startswith("robustcomp"):
                self._metrics[f"{source}.{name}"] = float(number) if math.isfinite(number) else None

    def _off_the_clock(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call the app's central evaluation, which is no cost of the strategy."""
        began = time.process_time()
        result = function(*args)
        self._cpu_mark += time.process_time() - began
        return result

    def _end_round(self, server_round: int) -> None:
        calls, self._nodes.calls = self._nodes.calls, []
        record: RoundRecord = {"round": server_round, **self._metrics}
        self._metrics.clear()
        if server_round:
            server_cpu = time.process_time() - self._cpu_mark - sum(call.cpu for call in calls)
            record["kept"] = sum(call.kind == "train" and call.error is None for call in calls)
            if self.plugin is not None and self.plugin.reports:
                record |= simulated_record(self.plugin.reports[-1], self.grid.partition_of, self.scenario.byzantine_partitions)
            record |= usage(calls, server_cpu)
        self._inside.close()  # the listener gets its own working directory and terminal back
        try:
            self.on_round(record, calls)
        except Exception as error:
            raise Stop from error
        finally:
            self._inside.enter_context(self.workspace.entered())
        seed_globals(self.scenario.seed, "sample", round_=server_round)
        self._nodes.round, self._cpu_mark = server_round + 1, time.process_time()

    def _start(self, stock: Strategy, /, *args: Any, **options: Any) -> Result:
        """Stand in for `Strategy.start`."""
        bound = inspect.signature(_START).bind(stock, *args, **options)
        bound.apply_defaults()
        arguments = dict(bound.arguments)
        strategy = self._replace(arguments.pop("self"), arguments["num_rounds"])
        evaluate_fn, aggregate = arguments["evaluate_fn"], strategy.aggregate_evaluate

        def aggregate_evaluate(*args: Any) -> Any:
            self._note("nodes", metrics := aggregate(*args))
            return metrics

        def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
            self.dimension = sum(math.prod(array.shape) for array in arrays.values())
            metrics = self._off_the_clock(evaluate_fn, server_round, arrays) if evaluate_fn else None
            self._note("server", metrics)
            self._end_round(server_round)
            return metrics

        strategy.aggregate_evaluate = aggregate_evaluate
        arguments |= {"grid": self._adversary(arguments["grid"]) or arguments["grid"], "evaluate_fn": evaluate}
        with patch.object(Strategy, "start", _START):
            result: Result = strategy.start(**arguments)
        return result

    def _fit(self, server: Any, num_rounds: int, timeout: float | None) -> Any:
        """Stand in for `Server.fit` of the old API."""
        strategy = server.strategy = self._replace(server.strategy, num_rounds)
        server.set_max_workers(1)
        central, federated, aggregate = strategy.evaluate, server.evaluate_round, strategy.aggregate_fit

        def evaluate(server_round: int, parameters: Any) -> Any:
            if result := self._off_the_clock(central, server_round, parameters):
                self._note("server", {"loss": result[0], **result[1]})
            if server_round == 0:
                self.dimension = sum(tensor.numel() for tensor in wire.shared_tensors(model_of(parameters)).values())
                self._end_round(0)
            return result

        def evaluate_round(server_round: int, timeout: float | None) -> Any:
            if result := federated(server_round, timeout):
                self._note("nodes", {"loss": result[0], **result[1]})
            self._end_round(server_round)
            return result

        def aggregate_fit(server_round: int, results: list[Any], failures: list[Any]) -> Any:
            results.sort(key=lambda result: result[0].node_id)  # Flower collects them in a set
            if adversary and self.plugin is None:
                replies = [_as_message(proxy.node_id, result.parameters) for proxy, result in results]
                for (_, result), reply in zip(results, collude(server_round, replies), strict=True):
                    result.parameters = parameters_of(wire.from_arrays(reply.content.array_records["arrays"]).values())
            return aggregate(server_round, results, failures)

        def collude(server_round: int, replies: list[Message]) -> list[Message]:
            # The old loop sends each message alone, so no Grid sees a whole round.
            config = ConfigRecord({"server-round": server_round})
            content = RecordDict({"arrays": model_of(server.parameters), "config": config})
            accomplice = next(mod for mod in self._mods if isinstance(mod, Accomplice))
            for reply in filter(Message.has_content, replies):
                partition = self.grid.partition_of[reply.metadata.src_node_id]
                if accomplice.lies(partition, server_round, self.scenario.seed):
                    mark(reply, partition)
            adversary.collude([Message(content, reply.metadata.src_node_id, "train") for reply in replies], replies)
            return replies

        adversary: Any = self._adversary(self.grid)
        if adversary and self.plugin is not None:
            aggregate_train = strategy.strategy.aggregate_train
            strategy.strategy.aggregate_train = lambda number, replies: aggregate_train(number, collude(number, replies))
        strategy.evaluate, server.evaluate_round, strategy.aggregate_fit = evaluate, evaluate_round, aggregate_fit
        return _FIT(server, num_rounds, timeout)


def _as_message(node: int, parameters: Any) -> Message:
    return Message(RecordDict({"arrays": model_of(parameters)}), reply_to=request_to(node, 0, "train"))
