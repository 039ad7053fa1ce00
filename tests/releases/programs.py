"""Small programs that each meet one change of the changelog, run by whichever release is imported.

A program's options are the upgrade steps. It returns what its user would see.
"""

import contextlib
import gzip
import importlib
import json
import os
import random
import sys
import tempfile
import types
import uuid
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAvg, FedAvgM

import flwr_robustcomp as ours
from flwr_robustcomp import clients, simulations

if __package__:
    from tests.releases.stored import BASE, curve, fingerprint, run_config
else:
    from stored import BASE, curve, fingerprint, run_config

NODES = 7
MEAN = 'compressor = "identity"\nstrategy = "norm-threshold"\n'
"""A server that every release runs alike."""


def run(name, options):
    """Run a program in an empty folder. A refusal is a result too."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        try:
            return json.loads(json.dumps(globals()[name](**options)))
        except ours.ConfigurationError as error:
            return {"refused": str(error)}


def _noise(*seed, shape):
    return np.random.RandomState(seed).normal(size=shape)


SMALL = {"w": _noise(0, shape=40)}
LARGE = {"w": _noise(0, shape=(128, 160)), "other": _noise(1, shape=(128, 160))}


def _record(model):
    return ArrayRecord({name: Array(x) for name, x in model.items()})


def _values(arrays):
    return fingerprint(*arrays.to_numpy_ndarrays())


def _shrink(model, node):
    return model | {"w": 0.8 * model["w"] + 0.05 * _noise(2, node, shape=model["w"].shape)}


def _app(fit=_shrink, metrics=lambda node: {"num-examples": 1, "accuracy": 0.5}, mods=(ours.configured_mod,)):
    app = ClientApp(mods=list(mods))

    def reply(message, context, **records):
        sent = MetricRecord(metrics(context.node_config["partition-id"]))
        return Message(RecordDict({**records, "metrics": sent}), reply_to=message)

    @app.train()
    def train(message, context):
        model = {name: w.numpy() for name, w in message.content["arrays"].items()}
        return reply(message, context, arrays=_record(fit(model, context.node_config["partition-id"])))

    app.evaluate()(reply)
    return app


def _grid(table, app=None, nodes=NODES):
    return simulations.InProcessGrid(app or _app(), nodes, run_config=run_config(table))


def _strategy(table, **options):
    return ours.Settings.from_run_config(run_config(table)).make_strategy(**{"fraction_evaluate": 0.0} | options)


def _train(table, app=None, model=SMALL, rounds=1, **options):
    return _strategy(table, **options).start(_grid(table, app), _record(model), rounds)


def _train_old(cls, table, fit, model, rounds):
    class Client(NumPyClient):
        def __init__(self, context):
            self.node = context.node_config["partition-id"]

        def fit(self, weights, config):
            trained, metrics = fit(dict(zip(model, weights, strict=True)), self.node)
            return list(trained.values()), 1, metrics

    grid = _grid(table, ClientApp(lambda context: Client(context).to_client(), mods=[ours.configured_mod]))
    start = ndarrays_to_parameters(list(model.values()))
    inner = cls(initial_parameters=start, min_fit_clients=NODES, min_available_clients=NODES, fraction_evaluate=0.0)
    (manager := SimpleClientManager()).partition_of = grid.partition_of  # nobody waits for further nodes
    server = Server(client_manager=manager, strategy=ours.configured_strategy(inner, run_config(table)))
    simulations.run_server_app(ServerApp(server_fn=lambda _: ServerAppComponents(server, ServerConfig(rounds))), grid)
    return server.strategy


def _ask(app, model=SMALL, kind="train", table=MEAN, **node_config):
    """Return the reply of a node that has just started."""
    content = RecordDict({"arrays": _record(model), "config": ConfigRecord({"server-round": 1})})
    with _grid(table):  # it gives this process an identity
        return app(Message(content, 7, kind), Context(1, 7, {"partition-id": 0} | node_config, RecordDict(), run_config(table)))


class _Deployed(simulations.InProcessGrid):
    """A Grid that strategies take for a deployment. Nodes take their ``seconds`` on a clock that only sleeping moves."""

    wait_for_any = None

    def __init__(self, table, seconds, app=None):
        super().__init__(app or _app(), len(seconds), run_config=run_config(table))
        self.seconds, self.now, self.due = seconds, 0.0, {}

    def sleep(self, seconds):
        self.now += max(seconds, 0.25)

    def clock(self):
        return mock.patch.multiple("time", monotonic=lambda: self.now, sleep=self.sleep)

    def push_messages(self, messages):
        ids = list(super().push_messages(messages := list(messages)))
        for key, message in zip(ids, messages, strict=True):
            self.due[key] = self.now + self.seconds[self.partition_of[message.metadata.dst_node_id]]
        return ids

    def pull_messages(self, message_ids):
        return super().pull_messages([key for key in message_ids if self.due[key] <= self.now])


# -- the app's strategy -----------------------------------------------------------------------------------------------------


def saving(table="", *, in_evaluate_fn=False):
    saved = []

    class Saving(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            save(server_round, arrays)
            return arrays, metrics

    def save(server_round, arrays):
        saved[:] = *_values(arrays), arrays["steps"].dtype

    strategy = ours.configured_strategy((FedAvg if in_evaluate_fn else Saving)(), run_config(table))
    strategy.start(_grid(""), _record(SMALL | {"steps": np.arange(3)}), 1, evaluate_fn=save if in_evaluate_fn else None)
    return saved


def outlying_metric(*, in_function=False, trusted=False):
    seen = {}

    class Logging(FedAvg):
        def aggregate_train(self, server_round, replies):
            seen["override"] = max(reply.content["metrics"]["loss"] for reply in replies)
            return super().aggregate_train(server_round, replies)

    def function(contents, key):
        seen["function"] = max(content["metrics"]["loss"] for content in contents)
        return MetricRecord()

    options = {"roster": {"partition-0": {"trusted": True}}} if trusted else {}
    app = _app(lambda model, node: _shrink(model, 0), lambda node: {"num-examples": 1, "loss": 1.0 if node else 91.0})
    ours.configured_strategy(Logging(train_metrics_aggr_fn=function), {}, **options).start(_grid("", app), _record(SMALL), 2)
    return seen["function" if in_function else "override"]


def second_run(*, new_object=False):
    table, first = 'compressor = "identity"\nstrategy.trim = 0', FedAvgM(server_momentum=0.5)
    for inner in (first, FedAvgM(server_momentum=0.5) if new_object else first):
        result = ours.configured_strategy(inner, run_config(table)).start(_grid(table), _record(SMALL), 2)
    return _values(result.arrays)


def old_api_metrics(*, from_all=False):
    class Summing(old.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            self.loss = sum(result.metrics["loss"] for _, result in results)
            return super().aggregate_fit(server_round, results, failures)

    def fit(model, node):
        return _shrink(model, node), {"loss": 1.0} if node or from_all else {}

    strategy = _train_old(Summing, "strategy.trim = 0", fit, SMALL, 1)
    return strategy.loss, len(strategy.reports[0].rejected)


def claimed_counts(*, function=True):
    app = _app(metrics=lambda node: {"num-examples": 1 if node else 1000, "loss": float(node)})
    options = {"train_metrics_aggr_fn": lambda *arguments: FedAvg().train_metrics_aggr_fn(*arguments)} if function else {}
    return _train(MEAN, app, **options).train_metrics_clientapp[1]["loss"]


def training_metric(name="loss", senders=NODES):
    """The last two nodes are trimmed, so three senders are a majority of the kept nodes only."""
    app = _app(lambda model, node: {"w": model["w"] + node}, lambda node: {name: 2.0} if node < senders else {})
    return (
        _train('compressor = "identity"\nstrategy = { name = "norm-threshold", trim = 2 }', app)
        .train_metrics_clientapp[1]
        .get(name)
    )


def dashboard(series=("accuracy",)):
    shown = []

    class Dashboard(importlib.import_module("flwr_robustcomp.observers").Observer):
        def evaluated(self, server_round, metrics, seconds):
            shown.extend(metrics[name] for name in series if name in metrics)

    strategy = _strategy(MEAN, fraction_evaluate=1.0, on_round=Dashboard())
    strategy.start(_grid(MEAN), _record(SMALL), 1, evaluate_fn=lambda *_: MetricRecord({"accuracy": 0.9}))
    return shown


def own_loop(**options):
    grid = (strategy := _strategy(MEAN)).begin(_grid(MEAN), 60, **options)
    return isinstance(grid.send_and_receive(strategy.configure_train(1, _record(SMALL), ConfigRecord(), grid)), list)


def wrapped(*, begin=False):
    class Wrapper(FedAvg):
        def configure_train(self, *arguments):
            return strategy.configure_train(*arguments)

        def aggregate_train(self, *arguments):
            return strategy.aggregate_train(*arguments)

    strategy, grid = _strategy(MEAN + "arrivals.deadline = 600"), _grid(MEAN)
    return _values(Wrapper(fraction_evaluate=0.0).start(strategy.begin(grid) if begin else grid, _record(SMALL), 2).arrays)


def resumed_draws(*, by_round=False):
    def evaluate(server_round, arrays):
        if by_round:
            random.seed(server_round)
        return MetricRecord({"draw": random.random()})

    def draw(folder, rounds):
        random.seed(0)
        result = ours.Checkpointed(_strategy(MEAN), folder).start(_grid(MEAN), _record(SMALL), rounds, evaluate_fn=evaluate)
        return result.evaluate_metrics_serverapp[rounds]["draw"]

    draw("stopped", 1)
    return draw("stopped", 2) == draw("whole", 2)


# -- who counts -------------------------------------------------------------------------------------------------------------


def rooted(table="", checkpoint=None, rounds=3):
    strategy = _strategy(table, root=lambda server_round, arrays: _shrink({"w": arrays["w"].numpy()}, NODES))
    strategy = ours.Checkpointed(strategy, checkpoint) if checkpoint else strategy
    return _values(strategy.start(_grid(table), _record(SMALL), rounds).arrays)


def skipping(phase, *, raises=True):
    class Unwanted(Exception):
        pass

    class Skipping(FedAvg):
        def skips(self, *now):
            if now == (phase, 2) and raises:
                raise Unwanted
            return now == (phase, 2)

        def aggregate_train(self, server_round, replies):
            return (None, None) if self.skips("train", server_round) else super().aggregate_train(server_round, replies)

        def aggregate_evaluate(self, server_round, replies):
            return None if self.skips("evaluate", server_round) else super().aggregate_evaluate(server_round, replies)

    table = 'compressor = "identity"\nstrategy.trim = 0'
    try:
        result = ours.configured_strategy(Skipping(), run_config(table)).start(_grid(table), _record(SMALL), 3)
    except Unwanted:
        return "stopped"
    return [*_values(result.arrays), *result.evaluate_metrics_clientapp]


def stopping(*, own_class=False):
    class Converged(Exception):
        pass

    class Stopping(FedAvg):
        def aggregate_train(self, server_round, replies):
            raise Converged if own_class else RuntimeError

    table = 'compressor = "identity"'
    try:
        ours.configured_strategy(Stopping(), run_config(table)).start(_grid(table), _record(SMALL), 2)
    except (Converged, RuntimeError):
        return "stopped"
    return "went on"


def best_round(metric="loss_seg"):
    strategy = _strategy(f'policy.keep_best = "{metric}"')
    result = strategy.start(_grid(""), _record(SMALL), 3, evaluate_fn=lambda i, _: MetricRecord({"loss_seg": abs(i - 2)}))
    return result.best_round


def recorded_direction(**options):
    recorder = importlib.import_module("flwr_robustcomp.observers").Recorder("records", metric="loss", **options)
    _train("", on_round=recorder)
    recorder.close()
    return '"higher"' in Path("records/cells.jsonl").read_text()


def skipping_stage(error="ConfigurationError"):
    strategies = importlib.import_module("flwr_robustcomp.strategies")

    class Skipping(strategies.Stage):
        name = "skipping"

        def __call__(self, survivors, state):
            raise (getattr(ours, error, None) or getattr(strategies, error))("not this round")

    strategy = ours.RobustCompressed(compressor=ours.Identity(), filters=[Skipping()], fraction_evaluate=0.0)
    try:
        strategy.start(_grid('compressor = "identity"'), _record(SMALL), 1)
    except RuntimeError:
        return "stopped"
    return bool(strategy.reports[0].skipped)


def repeatable(table=""):
    first, second = (_strategy(table).start(_grid(table, nodes=40), _record(SMALL), 3) for _ in range(2))
    return _values(first.arrays) == _values(second.arrays)


def lone_trainer(*, trusted=False):
    def fit(model, node):
        return _shrink(model, node) | {"other": model["other"] + (1e-4 if node == 0 else 0)}

    grid = _grid(table := 'compressor = "identity"', _app(fit))
    roster = {node: {"trusted": trusted and partition == 0} for node, partition in grid.partition_of.items()}
    strategy = _strategy(table, **{"roster": roster} if trusted else {})
    return np.mean(strategy.start(grid, _record(LARGE), 1).arrays["other"].numpy() - LARGE["other"])


def no_examples(count=0):
    first = {} if count is None else {"num-examples": count}
    return _values(_train(MEAN, _app(metrics=lambda node: {"num-examples": 1} if node else first)).arrays)


def fewer_than_five(**options):
    reports = []
    with contextlib.suppress(ours.ConfigurationError):  # 0.2.0 refuses so small a sample
        _train("", fraction_train=0.5, on_round=reports.append, **options)
    return any(len(report.kept) + len(report.trimmed) < 5 for report in reports)


def straggler(table=""):
    """Return how many nodes count in the end. One is too slow for eight rounds, and then within the straggler limit."""

    def recover(report):
        grid.seconds[0] = 61 if report.round_ < 8 else 30

    with (grid := _Deployed(MEAN, [61, 1, 1, 1, 1])).clock():
        (strategy := _strategy(MEAN + table, on_round=recover)).start(grid, _record(SMALL), 11)
    return len(strategy.reports[-1].kept)


def push_and_pull(table=""):
    with (nodes := _Deployed(MEAN, [100, 1, 1])).clock():
        grid = (strategy := _strategy(MEAN + table)).begin(nodes)
        for number in (1, 2):
            pending = set(grid.push_messages(strategy.configure_train(number, _record(SMALL), ConfigRecord(), grid)))
            replies = []
            while pending := pending - {reply.metadata.reply_to_message_id for reply in replies}:
                nodes.sleep(1)
                replies += grid.pull_messages(pending)
            strategy.aggregate_train(number, replies)
    return [reply.has_error() for reply in replies]


def slow_evaluation(table=""):
    with (grid := _Deployed("", [1] * NODES)).clock():

        def slow_down(report):
            grid.seconds[4:] = [100] * 3

        result = _strategy(f"strategy.trim = 2\n{table}", fraction_evaluate=1.0, on_round=slow_down).start(
            grid, _record(SMALL), 1
        )
    return result.evaluate_metrics_clientapp.get(1, {}).get("accuracy")


def stand_ins(*, spent=False):
    app = _app(lambda model, node: {"w": (0.5 if node else 0.9) * model["w"]})
    with (grid := _Deployed(MEAN, [9, 1, 1], app)).clock():
        (strategy := _strategy(MEAN + "arrivals.asynchronous = true")).start(grid, _record(SMALL), 4)
    return [len([*report.kept, *(report.spent if spent else ())]) for report in strategy.reports]


# -- what travels -----------------------------------------------------------------------------------------------------------


def frozen_array(table="", *, old_api=False, checkpoint=None, rounds=3):
    """Return whether it is exact at node 0 in round 3, which is that node's first under the new API."""
    exact = {}

    class Joining(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = super().configure_train(server_round, arrays, config, grid)
            return [message for message in messages if server_round == 3 or grid.partition_of[message.metadata.dst_node_id]]

    def fit(model, node):
        exact[node] = np.array_equal(model["other"], LARGE["other"])
        return _shrink(model, node)

    if old_api:
        _train_old(old.FedAvg, table, lambda model, node: (fit(model, node), {}), LARGE, rounds)
        return exact[0]
    strategy = ours.configured_strategy(Joining(fraction_evaluate=0.0), run_config(table))
    strategy = ours.Checkpointed(strategy, checkpoint) if checkpoint else strategy
    strategy.start(_grid(table, _app(fit)), _record(LARGE), rounds)
    return exact.get(0)


def dense_model(table="", *, constructed=False, downlink=False):
    settings = ours.Settings.from_run_config(run_config(table))
    options = {"downlink": settings.make_downlink()} if downlink else {}
    strategy = ours.RobustCompressed(compressor=settings.make_packing(), **options) if constructed else settings.make_strategy()
    strategy.start(_grid(table), _record(LARGE), 3)
    return strategy.reports[-1].bytes_sent >= NODES * sum(w.nbytes for w in LARGE.values())


def few_sampled(table=""):
    table = f'compressor = "drive"\nstrategy = "norm-threshold"\n{table}'
    app = _app(lambda model, node: _shrink(model, 0))
    return _values(_train(table, app, {"w": LARGE["w"]}, fraction_train=0.15, min_train_nodes=1).arrays)


def second_start(*, last_model=False):
    """Return the second training's step. Every update is the same, so only a residual can change it."""
    table = 'compressor = { name = "top-k", k = 9 }\nerror_feedback = true\nstrategy = "norm-threshold"'
    grid = _grid(table, _app(lambda model, node: {"w": model["w"] - _noise(3, shape=40)}))
    last = (strategy := _strategy(table)).start(grid, _record(SMALL), 1).arrays
    start = last if last_model else _record({"w": _noise(4, shape=40)})
    return fingerprint(start["w"].numpy() - strategy.start(grid, start, 1).arrays["w"].numpy())


def other_mod(*, after=False):
    names = []

    def transmitted(message):
        message.content = RecordDict({key: r.sent() if hasattr(r, "sent") else r for key, r in message.content.items()})
        return message

    def deliver(message, context, call_next):
        return transmitted(call_next(transmitted(message), context))

    def mod(message, context, call_next):
        names[:] = message.content["arrays"]
        return call_next(message, context)

    app = _app(mods=[deliver, ours.configured_mod, mod] if after else [deliver, mod, ours.configured_mod])
    _strategy("").start(_Deployed("", [0] * 5, app), _record(SMALL | {str(i): np.ones(3) for i in range(3)}), 3)
    return names


# -- nodes ------------------------------------------------------------------------------------------------------------------


def files_in_home(**node_config):
    command = ["flwr-clientapp", "--runtime-api-address", "127.0.0.1:1"]  # it only names the folder
    Path("state").mkdir()
    node_config = {key: str(Path(name).absolute()) for key, name in node_config.items()}
    with mock.patch.object(sys, "argv", command), mock.patch.dict(os.environ, FLWR_HOME="home"):
        _ask(_app(), {"w": _noise(0, shape=2**18)}, table='compressor = "l1-sign"\nerror_feedback = true', **node_config)
    return Path("home/robustcomp-state").exists()


def page(**options):
    def fit(model, node):
        return {"w": 0.9 * model["w"] + (torch.rand(()).item() if node == 0 else 0)}

    torch.manual_seed(0)
    return _values(_train(MEAN, _app(fit, mods=[ours.configured_mod, clients.PAGE(1e-9, **options)]), rounds=2).arrays)


def _privacy():
    return [ours.configured_mod, clients.LocalPrivacy(epsilon=8.0, replies=1, clipping_norm=1.0)]


def private_restart(*, delete=False):
    for _ in range(2):
        reply = _ask(_app(mods=_privacy()), **{"robustcomp.state_folder": str(Path.cwd())})
        for path in Path().glob("*privacy-spent*") if delete else ():
            path.unlink()
    return reply.has_content()


def private_evaluation(*, arrays=True):
    def attach(message, context, call_next):
        reply = call_next(message, context)
        reply.content.update({"scores": _record({"scores": np.ones(3)})} if arrays else {})
        return reply

    return _ask(_app(mods=[*_privacy(), attach]), kind="evaluate").content["metrics"]["accuracy"]


# -- files, settings and direct calls ---------------------------------------------------------------------------------------


def large_roster(*, compressed=True):
    text = b"#" * 3 * 2**20 + b"\n[7]\nexamples = 5\n"
    Path("roster.toml").write_bytes(gzip.compress(text) if compressed else text)
    return importlib.import_module("flwr_robustcomp.roster").load_roster("roster.toml")[7].examples


def short_rows(*, filled=False):
    header = ",".join(f"c{i}" for i in range(1100))
    Path("wide.csv").write_text(header + ("\n1,2" + "," * 1098 * filled) * 1000)
    return len(importlib.import_module("flwr_robustcomp._internal.tables").read_table(Path("wide.csv"), expect=["c0"]).rows)


def images(shape, *, compressed=True, **further):
    (x := np.zeros(shape, np.uint8))[0] = np.random.RandomState(0).randint(256, size=shape[1:])
    y = np.arange(len(x)) % 2
    (np.savez_compressed if compressed else np.savez)("data.npz", x_train=x, y_train=y, x_test=x[:2], y_test=y[:2], **further)
    read = importlib.import_module("flwr_robustcomp.simulations.problems.folder").read_folder(Path())
    return *read.train.pixels.shape, *fingerprint(read.test.pixels)


def taken_folder(out="first"):
    for folder, nodes in (("first", 5), (out, 6)):
        Path("a.toml").write_text(
            f'nodes = {nodes}\nrounds = 1\nproblem = {{ name = "least-squares", samples = 30, dimension = 2 }}'
        )
        with mock.patch.object(sys, "argv", ["robustcomp", "run", "a.toml", "--out", folder]):
            try:
                status = importlib.import_module("flwr_robustcomp.cli").main()
            except SystemExit as end:
                status = end.code
    return status or 0


def recommended(**strategy):
    """Return the errors of a small scenario with the strategy that `reproduce --recommended` runs."""
    settings = importlib.import_module("flwr_robustcomp.simulations.paper.figures").recommended_strategy(2, 0.1)
    fields = BASE | {"nodes": 10, "compressor": "l1-sign", "strategy": settings | strategy}
    return curve(simulations.run_scenario(simulations.Scenario.parse(fields)))


def sketch_seed(table=""):
    return _strategy(f'strategy.name = "robust-compressed"\nstrategy.sketch = 4096\ncompressor = "l1-sign"\n{table}').seed


def config_key(key="robustcomp-compressor"):
    return ours.Settings.from_run_config(run_config(MEAN) | {key: "identity"}).make_compressor().name


def signs(table=""):
    table = f'compressor.name = "sign"\nerror_feedback = false\nstrategy = "majority-vote"\n{table}'
    return _values(_train(table, _app(lambda model, node: {"w": model["w"].clip(0)})).arrays)


def low_rank(*, identity=False):
    q = ours.LowRank(1, **{"vectors": ours.Identity()} if identity else {})
    return list(q.compress(torch.arange(3.0)).body)


def cover(**options):
    theory = importlib.import_module("flwr_robustcomp.theory.coverage")
    return theory.cover(ours.Sign(), 0.99, nodes=100, byzantine=1, trim=1, theorem=1, **options).obstacles


def new_site(table=""):
    """Return the model after a site with long updates has joined sites that only repeat themselves."""

    def fit(model, node):
        return {"w": model["w"] + (0.01 if node else 0.03) * _noise(3, node, shape=model["w"].shape)}

    return _values(
        _train(f'compressor = "identity"\nstrategy.seed = 0\n{table}', _app(fit), {"w": LARGE["w"]}, rounds=4).arrays
    )


def _attacked_by(transform):
    """Return the errors of a scenario in which one node has an attack of the user's own."""

    def attack(self, x, rng):
        return transform(x) if x.any() else x  # a scenario first tries it on zeros

    module = types.ModuleType(f"attack_{uuid.uuid4().hex}")  # a process builds each scenario's app once
    module.Own = type("Own", (clients.UpdateAttack,), {"name": "own", "transform": attack})
    fields = BASE | {"attack": f"{module.__name__}:Own", "byzantine": 1, "compressor": "identity", "strategy": "fed-avg"}
    sys.modules[module.__name__] = module
    try:
        return curve(simulations.run_scenario(simulations.Scenario.parse(fields)))
    except getattr(ours.errors, "NodeError", ()):
        return "failed"
    finally:
        del sys.modules[module.__name__]


def silent_attack(*, nan=False):
    return _attacked_by(lambda x: x * np.nan if nan else int("silent"))


def drawing_attack(*, own_generator=False):
    source = np.random.RandomState() if own_generator else np.random
    source.seed(5)
    return _attacked_by(lambda x: x * source.uniform(-1, 1))


def fixed_rate(key="bits"):
    """Return whether a layer that is made of its own steps still travels below one bit in the last round."""
    table = f"{key} = 0.25"
    model = {"w": _noise(0, shape=(256, 512)).astype(np.float32)}

    def fit(model, node):
        return {"w": (0.9 * model["w"] + 0.1 * _noise(2, node, shape=model["w"].shape)).astype(np.float32)}

    strategy = _strategy(table)
    strategy.start(_grid(table, _app(fit)), _record(model), 3)
    return 8 * strategy.reports[-1].bytes_received < NODES * model["w"].size


def reversing_site(table="", checkpoint=None, rounds=6):
    """Return whether a site that reverses its update has weight at the end. Each site has an optimum of its own."""

    def fit(model, node):
        gradient = model["w"] - _noise(4, node, shape=model["w"].shape)
        return {"w": model["w"] - (0.1 if node else -0.1) * gradient}

    table = f'compressor = "identity"\nstrategy.seed = 0\n{table}'
    strategy = _strategy(table)
    runner = ours.Checkpointed(strategy, checkpoint) if checkpoint else strategy
    runner.start(_grid(table, _app(fit)), _record({"w": np.zeros(2000)}), rounds)
    return len(strategy.reports[-1].trimmed) == 0


def resumable(table, checkpoint, rounds):
    ours.Checkpointed(_strategy(table), checkpoint).start(_grid(table), _record(LARGE), rounds)


def aggregated_new_site(*, whole_models=False):
    """Return the weight of a site with long updates on a trained model, where the other sites have label skew."""
    angles = np.linspace(0, 2 * np.pi, 10, endpoint=False)
    lasting = np.c_[np.cos(angles), np.sin(angles)] @ _noise(7, shape=(2, 2000)) + 2 * _noise(5, shape=(10, 2000))
    model = np.full(2000, 1000.0)
    aggregate = ours.Aggregator(seed=0)
    for round_ in range(4):
        updates = lasting + _noise(6, round_, shape=lasting.shape)
        updates[0] *= 2
        if whole_models:
            aggregate(model - updates, model=model)
        else:
            aggregate(updates)
    return aggregate.weights[0]


def drawing_callback(*, seeds_itself=False):
    drawn = []

    def on_round(*arguments):
        if seeds_itself:
            torch.manual_seed(5)
        drawn.append(torch.rand(1).item())

    torch.manual_seed(5)
    _train(MEAN, on_round=on_round)
    return drawn
