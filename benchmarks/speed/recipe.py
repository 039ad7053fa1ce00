"""The default recipe on trained updates, beside Flower's dense strategies: the server's round and the client's exchange.

Both sides have an empty run config.
"""

from __future__ import annotations

import itertools
import logging
import pickle
import statistics
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedTrimmedAvg
from threadpoolctl import threadpool_limits
from torch import Tensor

from benchmarks.harness import trained
from benchmarks.harness.report import Section, Table, milliseconds, times
from benchmarks.harness.worker import Measurement, Step, Worker
from flwr_robustcomp import Arraywise, CompressionMod, Drive, Settings, TrustedRoot, configured_strategy, wire
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.compressors.by_array import PackedArrays
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.wire.flower import addressed

__all__ = [
    "client",
    "compared_runs",
    "costly",
    "prepare_round",
    "prepare_server",
    "scaling",
    "server",
    "server_step",
]

Weights = dict[str, Tensor]


class _Subclass(FedAvg):
    """A strategy with an `aggregate_train` of its own, which therefore gets dense replies."""

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        return super().aggregate_train(server_round, replies)


_UPLINK = {"robustcomp.downlink": "dense"}  # so that nodes without a state can answer two rounds
_AUTO = {"robustcomp.bits": "auto"}
_STRATEGIES = {
    "auto": lambda: configured_strategy(FedAvg(), _UPLINK | _AUTO),
    "default": lambda: configured_strategy(FedAvg(), _UPLINK),
    "strict": lambda: configured_strategy(FedAvg(), _UPLINK | {"robustcomp.strategy.strict": True}),
    "drive": lambda: Settings.from_run_config({"robustcomp.compressor": "drive"}).make_strategy(),
    "subclass": lambda: configured_strategy(_Subclass(), _UPLINK),
    "FedAvg": FedAvg,
    "FedTrimmedAvg": FedTrimmedAvg,
}
_FEDERATIONS = {"mlp-1000": 200, "resnet18": 20, "minilm": 20}
_SERVER_FEDERATIONS = (
    ("mlp-1000", 200),
    ("mlp-1000-non-iid", 200),
    ("mlp-126", 2000),
    ("mlp-126-non-iid", 2000),
    ("resnet18", 20),
    ("minilm", 20),
)
_QUICK = {"mlp-100": 20}
_COSTLY = {"exact arrays": Arraywise(), "drive": Drive()}
REPETITIONS = 5

_FIRST_ROUNDS = 4
"""These are reported apart, because the stages are still gathering their states."""

_ROUNDS = _FIRST_ROUNDS + 8

RUN_METHOD = (
    f"Processor times of a run of {_ROUNDS} rounds, by turns, a process for each case. Where no rounds are named, they are "
    f"means of rounds {_FIRST_ROUNDS + 1} to {_ROUNDS}. Memory is the peak of any round."
)


def server(quick: bool) -> Section:
    """Measure `aggregate_train` of the default and of Flower's strategies."""
    tables = []
    cases = {name: {"strategy": name} for name in ("FedAvg", "default", "auto", "strict")}
    for model, nodes in _QUICK.items() if quick else _SERVER_FEDERATIONS:
        tables.append(_runs(f"{model}, {nodes} replies", cases, model=model, nodes=nodes))
    model, nodes = next(iter(_QUICK.items() if quick else _SERVER_FEDERATIONS))
    others = {name: {"strategy": name} for name in ("default", "subclass", "root", "drive", "FedTrimmedAvg")}
    others["default, two threads"] = {"threads": 2}
    tables.append(_runs(f"Other strategies: {model}, {nodes} replies", others, model=model, nodes=nodes))
    return _section("The server's round, on one thread unless stated", tables, RUN_METHOD)


def costly(quick: bool) -> Section:
    """Measure rounds in which some nodes send the costliest well-formed replies that we know."""
    tables = []
    for model, nodes in (_QUICK if quick else {"mlp-1000": 200, "resnet18": 20}).items():
        cases: dict[str, dict[str, Any]] = {"clean": {}} | {kind: {"odd": nodes // 5, "kind": kind} for kind in _COSTLY}
        tables.append(_runs(f"{model}, {nodes} replies", cases, model=model, nodes=nodes))
    return _section("Costly replies from a fifth of the nodes, one thread", tables, RUN_METHOD)


def scaling(quick: bool) -> Section:
    """Measure the server with ten times the coordinates, and with ten times the nodes."""
    hidden = 10 if quick else 1000
    cases = {"base": {}, "ten times the coordinates": {"model": f"mlp-{10 * hidden}"}, "ten times the nodes": {"nodes": 200}}
    table = _runs(f"mlp-{hidden}, 20 replies", cases, model=f"mlp-{hidden}", nodes=20)
    return _section("Scaling, one thread", [table], RUN_METHOD)


def client(quick: bool) -> Section:
    """Measure a ClientApp that loads the model and replies with trained weights, without and with the mod."""
    drive = {"robustcomp.compressor": "drive", "robustcomp.downlink": "replica"}
    cases = {
        "default": {"table": {}},
        "auto": {"table": _AUTO},
        "drive with replica": {"table": drive},
        "FedAvg": {"table": None},
    }
    tables = [_compared(model, cases, model=model) for model in (_QUICK if quick else _FEDERATIONS)]
    return _section("The client's exchange, one thread; memory includes the state that it has kept", tables)


def _section(title: str, tables: Sequence[Table], method: str = "") -> Section:
    method = method or f"Medians of {REPETITIONS} repetitions by turns, a process for each case."
    return Section(title, f"Images: {trained.image_source()}. {method}", tables)


def _by_turns(
    prepare: str, cases: Mapping[str, Mapping[str, Any]], shared: Mapping[str, Any], count: int
) -> dict[str, list[Measurement]]:
    """Measure each case ``count`` times, in a process that has called the function ``prepare`` with its arguments."""
    measured: dict[str, list[Measurement]] = {name: [] for name in cases}
    with ExitStack() as stack:
        workers = {name: stack.enter_context(Worker(prepare, **{**shared, **case})) for name, case in cases.items()}
        for _ in range(count):
            for name, worker in workers.items():
                measured[name].append(worker.measure())
    return measured


def _runs(title: str, cases: Mapping[str, Mapping[str, Any]], **shared: Any) -> Table:
    for arguments in ({**shared, **case} for case in cases.values()):
        trained.train(arguments["model"], arguments["nodes"])
    return compared_runs(title, f"{__name__}:prepare_server", cases, **shared)


def compared_runs(title: str, prepare: str, cases: Mapping[str, Mapping[str, Any]], **shared: Any) -> Table:
    """Time the rounds of a server's run for each case; ``prepare`` returns a `server_step`."""
    with tempfile.TemporaryDirectory() as folder:
        measured = _by_turns(prepare, cases, {**shared, "folder": folder}, _ROUNDS)
    early = [statistics.mean(run.processor_seconds for run in runs[1:_FIRST_ROUNDS]) for runs in measured.values()]
    later = [statistics.mean(run.processor_seconds for run in runs[_FIRST_ROUNDS:]) for runs in measured.values()]
    rows = []
    for i, (name, runs) in enumerate(measured.items()):
        d, sent, _ = runs[-1].value
        clipped_sums = statistics.mean(run.value[2] for run in runs[_FIRST_ROUNDS:])
        models = max(run.extra_bytes for run in runs[1:]) / (4 * d)  # the first round also imports modules
        durations = milliseconds(later[i]), f"{later[i] / later[0]:.2f}", f"{early[i] / early[0]:.2f}"
        rows.append((name, *durations, f"{clipped_sums:.2f}", f"{models:.2f}", f"{8 * sent / d:.3f}"))
    ratios = ("against the first", f"the same in rounds 2 to {_FIRST_ROUNDS}")
    columns = (
        "case",
        "processor time",
        *ratios,
        "sums with clipped coordinates",
        "extra memory, models",
        "bits per coordinate",
    )
    return Table(title, columns, rows)


def _compared(title: str, cases: Mapping[str, Mapping[str, Any]], **shared: Any) -> Table:
    """Time repetitions of `prepare_round` for each case, after one that warms up."""
    trained.train(shared["model"], 5)
    with_warm_up = _by_turns(f"{__name__}:prepare_round", cases, shared, 1 + REPETITIONS)
    measured = {name: runs[1:] for name, runs in with_warm_up.items()}
    seconds = [statistics.median(run.processor_seconds for run in runs) for runs in measured.values()]
    rows = []
    for (name, runs), took in zip(measured.items(), seconds, strict=True):
        d, sent, kept = runs[0].value
        models = (statistics.median(run.extra_bytes for run in runs) + kept) / (4 * d)
        durations = milliseconds(statistics.median(run.seconds for run in runs)), milliseconds(took), times(took / seconds[0])
        rows.append((name, *durations, f"{models:.2f}", f"{8 * sent / d:.3f}"))
    columns = ("case", "time", "processor time", "against the first", "extra memory, models", "bits per coordinate")
    return Table(title, columns, rows)


def _rooted(start: Weights, models: Iterable[Weights]) -> Any:
    """Return the default with a root that takes no time. It answers with the sum of the updates, so that all are kept."""
    update = {}
    for model in models:
        update = {name: update.get(name, 0) + (start[name] - w) for name, w in model.items()}
    return configured_strategy(FedAvg(), _UPLINK, root=TrustedRoot(lambda *_: update, reply="update"))


def prepare_server(model: str, nodes: int, strategy: str = "default", **options: Any) -> Step:
    """Prepare a server's run on the updates that `trained.train` has left."""
    start, update_of = trained.weights(model), partial(trained.weights, model)
    step_back = {name: start[name] - weights for name, weights in update_of(0).items() if weights.ndim > 1}
    return server_step(model, start, update_of, nodes, strategy, first_offset=step_back, **options)


def server_step(
    name: str,
    start: Weights,
    update_of: Callable[[int], Weights],
    nodes: int,
    strategy: str,
    folder: str,
    threads: int = 1,
    odd: int = 0,
    kind: str = "",
    first_offset: Weights | None = None,
) -> Step:
    """Prepare a run whose step is the next round's `aggregate_train`. ``odd`` replies are of a costly ``kind``.

    Every round starts from one model, and passes each trained model on to the next node, as if that had drawn new batches.
    Round 1 adds ``first_offset`` to all models, so that the stages see a model that has learnt something since.
    Cases with equal replies share them through ``folder``, under the models' ``name``.
    """
    torch.set_num_threads(1)
    server_ = _rooted(start, map(update_of, range(nodes))) if strategy == "root" else _STRATEGIES[strategy]()
    layout, arrays, grid = Layout.of(start), ArrayRecord(start), InProcessGrid(ClientApp(), nodes)

    rounds = itertools.count(1)
    clipped_sums = _counted(PackedArrays, "clipped")

    def in_round(server_round: int, model: Weights) -> Weights:
        if server_round > 1 or first_offset is None:
            return model
        return {name: weights + first_offset.get(name, 0) for name, weights in model.items()}

    first = arrays if first_offset is None else ArrayRecord(in_round(1, start))

    def answer(node: int, request: Message) -> Message:
        local = in_round(round_of(request), update_of((node + round_of(request)) % nodes))
        if strategy.startswith("Fed"):
            return _reply(request, local)
        mod = CompressionMod(_COSTLY[kind] if node < odd else Arraywise())
        reply = mod(request, _context(), lambda message, _: _reply(message, local))
        if node < odd and kind == "exact arrays":
            q = server_.receiver.expected.spans[0].compressor.with_exact(range(len(layout.compressed)))
            update = layout.flatten(in_round(round_of(request), start)) - layout.flatten(local)
            reply.content["arrays"][wire.MODEL_ARRAY] = wire.pack(q.compress(update), q)
        return reply

    def collect(server_round: int) -> list[Message]:
        requests = [*server_.configure_train(server_round, first if server_round == 1 else arrays, ConfigRecord(), grid)]
        requests.sort(key=lambda message: message.metadata.dst_node_id)
        if strategy.startswith("Fed"):
            return [*itertools.starmap(answer, enumerate(requests))]
        replies = f"{name}-{nodes}-{odd}-{kind}-{strategy == 'drive'}-{server_.packing.folds}"
        Path(folder, f"{replies}.{server_round - 1}").unlink(missing_ok=True)
        file = Path(folder, f"{replies}.{server_round}")
        if not file.exists():
            file.write_bytes(pickle.dumps([answer(node, request).content for node, request in enumerate(requests)]))
        contents = pickle.loads(file.read_bytes())
        return [Message(content, reply_to=request) for content, request in zip(contents, requests, strict=True)]

    def arm() -> Callable[[], tuple[int, float, int]]:
        server_round = next(rounds)
        with quiet_flower():
            replies = collect(server_round)
        sent = statistics.mean(_bytes(reply.content) for reply in replies)
        clipped_sums.clear()

        def aggregate() -> tuple[int, float, int]:
            with quiet_flower():
                result, _ = server_.aggregate_train(server_round, replies)
            if result is None or (strategy in ("default", "auto") and server_.reports[-1].rejected):
                raise RuntimeError(f"{strategy} did not take all replies")
            return layout.dim, sent, len(clipped_sums)

        return aggregate

    threadpool_limits(threads)
    torch.set_num_threads(threads)
    return arm


def _counted(cls: type, name: str) -> list[None]:
    """Return a list that grows with each call of a method, for the rest of this process."""
    calls: list[None] = []
    method = getattr(cls, name)

    def counting(*args: Any, **options: Any) -> Any:
        calls.append(None)
        return method(*args, **options)

    setattr(cls, name, counting)
    return calls


def prepare_round(model: str, table: dict[str, str] | None) -> Step:
    """Prepare rounds of five nodes, in which one exchange is timed without the training. Without a table they are FedAvg's."""
    torch.set_num_threads(1)
    settings, start, contexts = Settings.from_run_config(table or {}), trained.weights(model), [_context() for _ in range(5)]
    updates = [{name: w - start[name] for name, w in trained.weights(model, node).items()} for node in range(5)]
    server_ = FedAvg() if table is None else settings.make_strategy()
    app, grid = ClientApp(mods=[] if table is None else [settings.make_mod()]), InProcessGrid(ClientApp(), 5)
    d, turns, rounds, requests = Layout.of(start).dim, itertools.cycle(updates), itertools.count(1), []

    @app.train()
    def train(message: Message, _: Context) -> Message:
        state, update = message.content["arrays"].to_torch_state_dict(), next(turns)
        return _reply(message, {name: w.add_(update[name]) for name, w in state.items()})

    def ask(arrays: ArrayRecord) -> None:
        sent = server_.configure_train(next(rounds), arrays, ConfigRecord(), grid)
        requests[:] = sorted(sent, key=lambda message: message.metadata.dst_node_id)

    def answer(node: int, context: Context) -> Message:
        return app(addressed(requests[node].content.copy(), requests[node].metadata), context)

    def arm() -> Callable[[], tuple[int, int, int]]:
        replies = list(itertools.starmap(answer, enumerate(contexts)))
        ask(server_.aggregate_train(round_of(requests[0]), replies)[0])
        context = _context()
        context.state.update(contexts[0].state)
        return lambda: (d, _bytes(answer(0, context).content), _bytes(contexts[0].state))

    logging.getLogger("flwr").setLevel(logging.ERROR)
    ask(ArrayRecord(start))
    return arm


def _context() -> Context:
    return Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config={})


def _reply(request: Message, state: Weights) -> Message:
    return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": MetricRecord({"num-examples": 96})}), reply_to=request)


def _bytes(content: RecordDict) -> int:
    return sum(len(array.data) for record in content.array_records.values() for array in record.values())
