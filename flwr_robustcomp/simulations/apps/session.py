"""Run an unchanged Flower app in this process, with hooks in its server loop.

The ServerApp runs as written. Its call of a strategy's ``start``, or of the legacy `Server.fit`, is intercepted to wrap the
strategy in this plugin, let the simulated attackers alter replies, and capture the evaluation metrics.
"""

from __future__ import annotations

import functools
import math
import numbers
import pkgutil
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp import wire
from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.clients.mods.configured import TABLE, ClientSettings
from flwr_robustcomp.clients.node import is_training
from flwr_robustcomp.component import Component, beside, flatten
from flwr_robustcomp.configured import check_stock, configured_strategy
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.round_record import simulated_record
from flwr_robustcomp.observers.records.sites import Evaluation, site_fields
from flwr_robustcomp.randomness import seed_globals
from flwr_robustcomp.settings import Settings
from flwr_robustcomp.simulations.apps.confinement import Confinement, writable_folders
from flwr_robustcomp.simulations.apps.folder import read_manifest, workspace
from flwr_robustcomp.simulations.apps.nodes import Call, MeteredApp, MissingNodeConfig, mean_metrics, node_evaluation, usage
from flwr_robustcomp.simulations.apps.stock_round import OldRound, TrimmedFirst, evaluation_of
from flwr_robustcomp.simulations.apps.training import AppData, AppRoot
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice, mark
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.attacks.server_copy import Aggregator
from flwr_robustcomp.simulations.engines.grid import InProcessGrid, run_server_app
from flwr_robustcomp.simulations.records.first_round import Probe
from flwr_robustcomp.simulations.scenario import RunConfig, Scenario
from flwr_robustcomp.simulations.scenario.flower_app import PEER, UNCHANGED, FlowerApp
from flwr_robustcomp.simulations.scenario.setup import (
    client_mods,
    knowledge_of,
    make_collusion,
    server_settings,
)
from flwr_robustcomp.strategies import TrustedRoot
from flwr_robustcomp.strategies.flower.builtin import layers_of, start_arguments
from flwr_robustcomp.strategies.old_api.replies import OTHER_METRICS, model_of, request_to
from flwr_robustcomp.strategies.streaming.downloads import kind_of
from flwr_robustcomp.wire.flower import OldApiStrategy
from flwr_robustcomp.wire.flower.server_loops import intercepting_loops
from flwr_robustcomp.wire.old_api_records import SECAGG_REFUSED

_OWN_LOOP = "the app's server loop cannot be entered: it must call start() of its strategy once, or use server_fn"
_MINIMA = (
    "min_available_nodes",
    "min_train_nodes",
    "min_evaluate_nodes",
    "min_available_clients",
    "min_fit_clients",
    "min_evaluate_clients",
)


class AppError(ConfigurationError):
    """The app raised an exception."""


class Stop(BaseException):
    """Ends an app's run early; the app's ``except Exception`` cannot catch it. ``raise Stop from error`` reports an error."""


class Session:
    """Runs a Flower app in this process with a scenario's attack and defence, and passes each round's record to `on_round`.

    Attributes
    ----------
    stock, plugin : Strategy or None
        The app's own strategy, and the plugin's that replaces it; None until the server loop starts.
    server : CompressedStrategy or None
        The plugin's inner strategy, which exchanges the messages.
    rounds, dimension : int
        The app's number of rounds, and the number of coordinates in its model.
    probe : Probe or None
        Set it to take the run's fingerprint.
    """

    def __init__(self, app: FlowerApp, scenario: Scenario, **strategy_options: Any) -> None:
        self.app, self.scenario, self.workspace = app, scenario, workspace(app)
        self._given = app.revealed()
        self.stock: Any = None
        self.plugin: Any = None
        self.server: Any = None
        self.rounds = self.dimension = 0
        self.probe: Probe | None = None
        self._trained: list[Mapping[str, Any]] = []
        self._evaluated: dict[int, Evaluation] = {}
        self._options, self._mods = strategy_options, client_mods(scenario)
        self._collusion = make_collusion(scenario) if scenario.byzantine else None
        self._attackers = AppData(app, scenario.byzantine_partitions)
        if self._collusion is not None and self._collusion.needs_oracle:
            self._mods.append(self._attackers)
        self._root = None if scenario.root_partition is None else AppRoot(app, scenario.root_partition, scenario.seed)
        if self._root is not None:
            self._mods.append(self._root)
        self._inside = ExitStack()
        self._metrics: dict[str, float | None] = {}
        self._cpu_mark = 0.0

    def on_round(self, record: RoundRecord, calls: Sequence[Call]) -> None:
        """Override to receive each round's record. Metrics are keyed ``server.NAME``, ``nodes.NAME`` or ``train.NAME``."""

    def on_message(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Act as the outermost client mod: pass the message on, and collect the reply's metrics."""
        if self.stock is None and is_training(message):
            masked = any("secagg" in name for name in message.content)
            raise Stop from ConfigurationError(SECAGG_REFUSED if masked else _OWN_LOOP)
        reply = call_next(message, context)
        if is_training(message) and reply.has_content():
            records: list[Mapping[str, Any]] = [
                *reply.content.metric_records.values(),
                reply.content.config_records.get(OTHER_METRICS, {}),
            ]
            self._trained.append({name: value for record in records for name, value in record.items()})
        if self.stock is not None and kind_of(message.metadata) == "evaluate" and reply.has_content():
            evaluation = node_evaluation(reply.content, self.weight_key, self.app.metric.partition(".")[2])
            if evaluation.examples > 0:  # a client of the old API that cannot evaluate replies with a loss of 0 on no examples
                self._evaluated[self.grid.partition_of[context.node_id]] = evaluation
        return reply

    @property
    def weight_key(self) -> str:
        """The name of the metric in which a node reports its number of examples."""
        core = layers_of(self.stock)[-1]
        return "num_examples" if isinstance(core, OldApiStrategy) else getattr(core, "weighted_by_key", "num-examples")

    def run(self) -> None:
        """Run the app to its end, or until `Stop`. It runs in a thread of its own, and so does `on_round`."""
        with (
            self.workspace.fresh(),
            writable_folders(self.workspace.temporary, self.workspace.folder) as folders,
            intercepting_loops(self._start, self._fit),
            self._inside,
        ):
            self._inside.enter_context(self.workspace.entered())
            self.confinement = Confinement(folders)
            try:
                self.confinement.run(self._serve)
            except Stop as stop:
                if stop.__cause__ is not None:
                    raise stop.__cause__ from stop.__cause__.__cause__
            except ConfigurationError:
                raise
            except (Exception, SystemExit) as error:
                raise self.failure(error) from error
        if self.stock is None:
            raise ConfigurationError(_OWN_LOOP)

    def frames_of(self, error: BaseException) -> list[traceback.FrameSummary]:
        """Return the frames of an exception's traceback that lie in the app's code."""
        frames = traceback.extract_tb(error.__traceback__)
        return [frame for frame in frames if Path(frame.filename).is_relative_to(self.workspace.folder)]

    def failure(self, error: BaseException, where: str = "") -> AppError:
        """Return an `AppError` that describes an exception in one line, with its innermost location in the app's code.

        ``where`` is a phrase to include, such as " on every node in round 3".
        """
        folder = self.workspace.folder
        if frames := self.frames_of(error):
            where += f" at {Path(frames[-1].filename).relative_to(folder)}:{frames[-1].lineno}"
        text = printable(" ".join(str(error).replace(str(folder), self.app.path).split()), 400)
        if isinstance(error, MissingNodeConfig):
            example = shell_command("--node-config", f'{error.args[0]}="...{{partition-id}}..."')
            return AppError(f"the app reads {text} from its node config{where}: give {example}, or one for each node")
        if isinstance(error, ModuleNotFoundError):
            return AppError(f"the app lacks a dependency{where}: {text}; install it beside robustcomp")
        by_itself = self.scenario.strategy.name == UNCHANGED and not self.scenario.byzantine
        return AppError(f"the app fails{' by itself' if by_itself else ''}{where}: {type(error).__name__}: {text}")

    def _serve(self) -> None:
        scenario, manifest = self.scenario, read_manifest(self.workspace.folder, self._given.run_config)
        config = dict(manifest.run_config)
        if scenario.strategy.name != UNCHANGED:
            config = _with_settings(config, server_settings(scenario))
        for key in ("robustcomp.policy.keep_best", "robustcomp.policy.keep-best"):
            require(not config.get(key), key, config.get(key), "empty in a trial, which compares the last models")
        if type(app_seed := config.get("seed")) is int:
            config["seed"] = app_seed + scenario.seed
        seed_globals(scenario.seed, "import")
        server_app, client_app = map(pkgutil.resolve_name, (manifest.server, manifest.client))
        self._nodes = MeteredApp(client_app, [self.on_message, *self._mods], scenario.seed, self._given.config_of)
        self._attackers.client_app = self._nodes.unmetered
        seed_globals(scenario.seed, "model")  # again, since libraries draw numbers on their first import only
        with InProcessGrid(self._nodes, scenario.nodes, run_config=config) as self.grid:
            run_server_app(server_app, self.grid)

    def _replace(self, stock: Any, rounds: int) -> Any:
        """Return the app's strategy (``stock``) with the plugin applied, or as it is if the scenario runs the app unchanged."""
        if self.stock is not None:
            raise ConfigurationError(_OWN_LOOP)
        check_stock(stock)
        needed = max(getattr(layers_of(stock)[-1], name, 0) for name in _MINIMA)
        require(self.scenario.nodes >= needed, "nodes", self.scenario.nodes, f"at least the {needed} that the app waits for")
        require(rounds >= 1, "the app's number of rounds", rounds, "at least 1")
        self.stock, self.rounds = stock, rounds
        if self.scenario.strategy.name == UNCHANGED:
            return stock
        if self._root is not None:
            self._options["root"] = self._trusted(self._root)
        self.plugin = configured_strategy(stock, self.grid.run_config, **self._options)
        self.server = self.plugin.defence
        self.server.history.hand_over.only_measures = True
        if "seed" not in self.scenario.strategy.params:
            self.server.draw_from(self.scenario.seed)
        return self.plugin

    def _trusted(self, root: AppRoot) -> TrustedRoot:
        """Return the server's root. Its failure ends a run without attack, because the server's warning would go unseen."""
        root.client_app = self._nodes.unmetered

        def train(server_round: int, arrays: ArrayRecord) -> ArrayRecord:  # copies of the server share a plain function
            try:
                return root.train(server_round, arrays)
            except Exception as error:
                if self.scenario.byzantine:
                    raise
                raise Stop from self.failure(error, f" to train as the server's root in round {server_round}")

        return TrustedRoot(train, reply=self.app.reply)

    def _adversary(self, grid: Grid, server: Aggregator) -> ColludingGrid | None:
        scenario = self.scenario
        if (collusion := self._collusion) is None:
            return None
        knowledge = {}
        if self.plugin is not None:
            fraction, least = self.server.fraction_train, self.server.min_train_nodes
            knowledge = knowledge_of(self.server, max(int(fraction * scenario.nodes), least))
        knowledge |= {"server": server, "data": self._attackers.objective}
        return ColludingGrid(
            grid, collusion, adversary=scenario.adversary, seed=scenario.seed, reply=self.app.reply, **knowledge
        )

    def _note(self, source: str, metrics: object) -> None:
        for name, value in metrics.items() if isinstance(metrics, Mapping) else ():
            number = value.item() if getattr(value, "shape", None) == () else value
            if isinstance(number, numbers.Real) and not name.startswith("robustcomp"):
                self._metrics[f"{source}.{name}"] = float(number) if math.isfinite(number) else None

    def _off_the_clock(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Call ``function``, such as the app's central evaluation, without counting its CPU time as the server's."""
        began = time.process_time()
        result = function(*args, **options)
        self._cpu_mark += time.process_time() - began
        return result

    def _note_model(self, server_round: int, arrays: object) -> None:
        if self.probe is not None and isinstance(arrays, ArrayRecord):
            self._off_the_clock(self.probe.add, server_round, arrays)

    def _end_round(self, server_round: int) -> None:
        calls, self._nodes.calls = self._nodes.calls, []
        self._note("train", mean_metrics(self._trained, self.weight_key, self.app.metric))
        self._trained.clear()
        if self._root is not None:
            self._root.request = None
        record: RoundRecord = {"round": server_round, **self._metrics, **site_fields(self._evaluated)}
        self._metrics.clear()
        self._evaluated.clear()
        if server_round:
            server_cpu = time.process_time() - self._cpu_mark - sum(call.cpu for call in calls)
            record["kept"] = sum(call.kind == "train" and call.error is None for call in calls)
            if self.server is not None and self.server.reports:
                report, attackers = self.server.reports[-1], self.scenario.byzantine_partitions
                record |= simulated_record(report, self.grid.partition_of, attackers, rooted=self._root is not None)
            record |= usage(calls, server_cpu)
        self._inside.close()  # restore the working directory and the output for `on_round`
        try:
            self.confinement.raise_refusal()
            self.on_round(record, calls)
        except Exception as error:
            raise Stop from error
        finally:
            self._inside.enter_context(self.workspace.entered())
        seed_globals(self.scenario.seed, "sample", round_=server_round)
        self._nodes.round, self._cpu_mark = server_round + 1, time.process_time()

    @property
    def _is_peer(self) -> bool:
        return self.scenario.strategy.name == UNCHANGED and self.scenario.strategy.params == PEER

    def _start(self, stock: Strategy, start: Callable[..., Result], /, *args: Any, **options: Any) -> Result:
        """Run a strategy's ``start`` with hooks that apply the plugin, simulate the attack, and record each round.

        A round is recorded when ``configure_train`` is called for the next one, or when ``start`` returns.
        """
        named = start_arguments(start, args, options)
        strategy = self._replace(stock, _rounds_of(start, named))
        configure, aggregate, sum_up = strategy.configure_train, strategy.aggregate_train, strategy.aggregate_evaluate
        evaluate_fn, begun = named.get("evaluate_fn"), 0

        def configure_train(server_round: int, arrays: ArrayRecord, *args: Any, **options: Any) -> Any:
            nonlocal begun
            if begun == self.rounds:
                raise Stop from ConfigurationError(f"the app must train once in each of its {self.rounds} rounds, got more")
            self.dimension = sum(math.prod(array.shape) for array in arrays.values())
            self._note_model(begun, arrays)
            self._end_round(begun)
            begun += 1
            return configure(server_round, arrays, *args, **options)

        def aggregate_evaluate(*args: Any, **options: Any) -> Any:
            self._note("nodes", metrics := sum_up(*args, **options))
            return metrics

        def evaluate(*args: Any, **options: Any) -> Any:
            self._note("server", metrics := self._off_the_clock(cast("Any", evaluate_fn), *args, **options))
            if metrics:
                self._attackers.central = functools.partial(_with_arrays, cast("Any", evaluate_fn), args, options)
            return metrics

        strategy.configure_train, strategy.aggregate_evaluate = configure_train, aggregate_evaluate
        if self._is_peer:
            strategy.aggregate_train = TrimmedFirst(aggregate)
        for name, value in named.items():
            if isinstance(value, Grid):
                named[name] = self._adversary(value, strategy) or value
            elif name == "evaluate_fn" and value is not None:
                named[name] = evaluate
        result: Result = strategy.start(*[*named.values()][: len(args)], **{name: named[name] for name in options})
        if not begun:
            raise ConfigurationError(f"{type(stock).__name__}.start must build its requests with configure_train")
        self._note_model(begun, getattr(result, "arrays", None))
        self._end_round(begun)
        return result

    def _fit(self, server: Any, fit: Callable[..., Any], num_rounds: int, timeout: float | None) -> Any:
        """Run `Server.fit` of Flower's legacy API, with hooks that apply the plugin, attack, and record each round."""
        strategy = server.strategy = self._replace(server.strategy, num_rounds)
        server.set_max_workers(1)
        server.client_manager().partition_of = self.grid.partition_of  # so that the plugin waits for no further nodes
        central, federated, aggregate = strategy.evaluate, server.evaluate_round, strategy.aggregate_fit
        own_central, this_round = self.stock.evaluate, OldRound(self.stock, self.server, trims=self._is_peer)

        def evaluate(server_round: int, parameters: Any) -> Any:
            if result := self._off_the_clock(central, server_round, parameters):
                self._note("server", {"loss": result[0], **result[1]})
                self._attackers.central = functools.partial(evaluation_of, own_central, server_round)
            if server_round <= 1:
                self._note_model(server_round, model_of(parameters))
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
            if self.plugin is None and (adversary or self._is_peer):
                replies = [_as_message(proxy.node_id, result.parameters) for proxy, result in results]
                this_round.results, this_round.failures = results, failures
                results = this_round.with_models_of(collude(server_round, replies) if adversary else replies)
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

        adversary: Any = self._adversary(self.grid, this_round)
        if adversary and self.plugin is not None:
            aggregate_train = self.server.aggregate_train
            self.server.aggregate_train = lambda number, replies: aggregate_train(number, collude(number, replies))
        strategy.evaluate, server.evaluate_round, strategy.aggregate_fit = evaluate, evaluate_round, aggregate_fit
        return fit(num_rounds, timeout)


def _with_settings(config: RunConfig, settings: Settings) -> RunConfig:
    """Return an app's run config with those of the settings that are not the default."""
    defaults = dict(ClientSettings())
    defaults["downlink"] = ClientSettings(compressor=settings.compressor).downlink
    table = {name: value for name, value in settings if value != defaults[name]}
    for name, value in table.items():
        if isinstance(value, Component):
            table[name] = value.model_dump() if value.params else value.name
    if "compressor" in table:
        config = {key: value for key, value in config.items() if key != f"{TABLE}.bits"}
    return config | beside(config, flatten({TABLE: table}))


def _rounds_of(start: Callable[..., Any], named: Mapping[str, Any]) -> int:
    """Return the number of rounds that a call of ``start`` requests, from its arguments or their defaults."""
    defaults = {name: parameter.default for name, parameter in signature_of(start).parameters.items()}
    counts = {name: value for name, value in (defaults | dict(named)).items() if "rounds" in name and type(value) is int}
    if "num_rounds" not in counts and len(counts) != 1:
        raise ConfigurationError("the app must pass num_rounds to start(), so that the trial knows its length")
    return counts.get("num_rounds", next(iter(counts.values())))


def _with_arrays(function: Callable[..., Any], args: Sequence[Any], options: Mapping[str, Any], arrays: ArrayRecord) -> Any:
    """Repeat a call of the app's ``evaluate_fn`` with another model."""

    def replaced(value: object) -> object:
        return arrays if isinstance(value, ArrayRecord) else value

    return function(*map(replaced, args), **{name: replaced(value) for name, value in options.items()})


def _as_message(node: int, parameters: Any) -> Message:
    return Message(RecordDict({"arrays": model_of(parameters)}), reply_to=request_to(node, 0, "train"))
