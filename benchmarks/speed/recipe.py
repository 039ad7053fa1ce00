"""The default recipe on trained updates, beside Flower's dense strategies: the server's round and the client's exchange.

Both sides have an empty run config.
"""

from __future__ import annotations

import copy
import itertools
import logging
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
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
from flwr_robustcomp import Arraywise, CompressionMod, Drive, NonZeros, Settings, TrustedRoot, configured_strategy, wire
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.flower import addressed, private_copy
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.run import quiet_flower
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5
from flwr_robustcomp.strategies.robust_compressed import DEFENCE

__all__ = ["both_ways", "client", "compared", "costly", "prepare_round", "prepare_server", "scaling", "server", "server_step"]

Weights = dict[str, Tensor]


class _Subclass(FedAvg):
    """A strategy with an `aggregate_train` of its own, which therefore gets dense replies."""

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        return super().aggregate_train(server_round, replies)


_PACKED_STAGES = DEFENCE.replace("+coordinate-limit", "")
_UPLINK = {"robustcomp.downlink": "dense"}  # so that nodes without a state can answer two rounds
_STRATEGIES = {
    "default": lambda: configured_strategy(FedAvg(), _UPLINK),
    "0.5.0": lambda: configured_strategy(FedAvg(), _UPLINK | {"robustcomp.strategy.filters": CHAIN_OF_0_5}),
    "packed": lambda: configured_strategy(FedAvg(), _UPLINK | {"robustcomp.strategy.filters": _PACKED_STAGES}),
    "drive": lambda: Settings.from_run_config({"robustcomp.compressor": "drive"}).make_strategy(),
    "subclass": lambda: configured_strategy(_Subclass(), _UPLINK),
    "FedAvg": FedAvg,
    "FedTrimmedAvg": FedTrimmedAvg,
}
_FEDERATIONS = {"mlp-1000": 200, "resnet18": 20, "minilm": 20}
_QUICK = {"mlp-100": 20}
_COSTLY = {"exact arrays": Arraywise(), "drive": Drive(), "non-zeros of drive": NonZeros(Drive())}
REPETITIONS = 5


def server(quick: bool) -> Section:
    """Measure `aggregate_train` of the default and of Flower's strategies."""
    tables = []
    for model, nodes in (_QUICK if quick else _FEDERATIONS).items():
        cases = {"default": {}, "default, two threads": {"threads": 2}, "without coordinate-limit": {"strategy": "packed"}}
        others = ("0.5.0", "subclass", "root", "drive", "FedAvg", "FedTrimmedAvg")
        cases |= {name: {"strategy": name} for name in others}
        tables.append(_compared(f"{model}, {nodes} replies", "server", cases, model=model, nodes=nodes))
    return _section("The server's round, on one thread unless stated", tables)


def costly(quick: bool) -> Section:
    """Measure rounds in which some nodes send the costliest well-formed replies that we know."""
    tables = []
    for model, nodes in (_QUICK if quick else {"mlp-1000": 200, "resnet18": 20}).items():
        cases: dict[str, dict[str, Any]] = {"clean": {}} | {kind: {"odd": nodes // 5, "kind": kind} for kind in _COSTLY}
        tables.append(_compared(f"{model}, {nodes} replies", "server", cases, model=model, nodes=nodes))
    return _section("Costly replies from a fifth of the nodes, one thread", tables)


def scaling(quick: bool) -> Section:
    """Measure the server with ten times the coordinates, and with ten times the nodes."""
    hidden = 10 if quick else 1000
    cases = {"base": {}, "ten times the coordinates": {"model": f"mlp-{10 * hidden}"}, "ten times the nodes": {"nodes": 200}}
    table = _compared(f"mlp-{hidden}, 20 replies", "server", cases, model=f"mlp-{hidden}", nodes=20)
    return _section("Scaling, one thread", [table])


def client(quick: bool) -> Section:
    """Measure a ClientApp that loads the model and replies with trained weights, without and with the mod."""
    return _section("The client's exchange, one thread; memory includes the state that it has kept", _rounds(quick, "client"))


def both_ways(quick: bool) -> Section:
    """Measure a server that aggregates five replies and packs the next model."""
    return _section("The server's round with the downlink, one thread", _rounds(quick, "server"))


def _rounds(quick: bool, timed: str) -> list[Table]:
    drive = {"robustcomp.compressor": "drive", "robustcomp.downlink": "replica"}
    cases = {"default": {"table": {}}, "drive with replica": {"table": drive}, "FedAvg": {"table": None}}
    return [_compared(model, "round", cases, model=model, timed=timed) for model in (_QUICK if quick else _FEDERATIONS)]


def _section(title: str, tables: Sequence[Table]) -> Section:
    method = f"Images: {trained.image_source()}. Medians of {REPETITIONS} repetitions by turns, a process for each case."
    return Section(title, method, tables)


def _compared(title: str, side: str, cases: Mapping[str, Mapping[str, Any]], **shared: Any) -> Table:
    for arguments in ({**shared, **case} for case in cases.values()):
        trained.train(arguments["model"], arguments.get("nodes", 5))
    return compared(title, f"{__name__}:prepare_{side}", cases, **shared)


def compared(title: str, prepare: str, cases: Mapping[str, Mapping[str, Any]], **shared: Any) -> Table:
    """Time the cases by turns, each in a process that has called the function ``prepare`` with its arguments."""
    measured: dict[str, list[Measurement]] = {name: [] for name in cases}
    with ExitStack() as stack:
        workers = {name: stack.enter_context(Worker(prepare, **{**shared, **case})) for name, case in cases.items()}
        for worker in workers.values():
            worker.measure()  # warm up
        for _ in range(REPETITIONS):
            for name, worker in workers.items():
                measured[name].append(worker.measure())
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
    """Prepare a server's round on the updates that `trained.train` has left."""
    return server_step(trained.weights(model), partial(trained.weights, model), nodes, strategy, **options)


def server_step(
    start: Weights, of_node: Callable[[int], Weights], nodes: int, strategy: str, threads: int = 1, odd: int = 0, kind: str = ""
) -> Step:
    """Collect the replies of a round, ``odd`` of them of a costly ``kind``; the step is `aggregate_train`."""
    torch.set_num_threads(1)
    server_ = _rooted(start, map(of_node, range(nodes))) if strategy == "root" else _STRATEGIES[strategy]()
    layout, arrays, grid = Layout.of(start), ArrayRecord(start), InProcessGrid(ClientApp(), nodes)

    def answer(node: int, request: Message) -> Message:
        local = of_node(node)
        if strategy.startswith("Fed"):
            return _reply(request, local)
        mod = CompressionMod(_COSTLY[kind] if node < odd else Arraywise())
        reply = mod(request, _context(), lambda message, _: _reply(message, local))
        if node < odd and kind == "exact arrays":
            q = server_.receiver.expected.spans[0].compressor.sparing(range(len(layout.compressed)))
            reply.content["arrays"][wire.MODEL_ARRAY] = wire.pack(q.compress(layout.flatten(start) - layout.flatten(local)), q)
        return reply

    def collect(server_round: int) -> list[Message]:
        requests = server_.configure_train(server_round, arrays, ConfigRecord(), grid)
        return [answer(node, request) for node, request in enumerate(requests)]

    with quiet_flower():
        if not strategy.startswith("Fed"):  # so that there is a round to judge in hindsight
            server_.aggregate_train(1, collect(1))
        replies = collect(2)
    sent = statistics.mean(_bytes(reply.content) for reply in replies)
    threadpool_limits(threads)
    torch.set_num_threads(threads)

    def arm() -> Callable[[], tuple[int, float, int]]:
        copies = [copy.copy(reply) for reply in replies]
        for reply in copies:  # FedTrimmedAvg takes the arrays out of the replies that it is given
            reply.content = private_copy(reply.content)

        def aggregate() -> tuple[int, float, int]:
            with quiet_flower():
                result, _ = server_.aggregate_train(2, copies)
            if result is None or (strategy == "default" and server_.reports[-1].rejected):
                raise RuntimeError(f"{strategy} did not take all replies")
            return layout.dim, sent, 0

        return aggregate

    return arm


def prepare_round(model: str, table: dict[str, str] | None, timed: str) -> Step:
    """Prepare rounds of five nodes, of which one side is timed; without a table they are FedAvg's.

    The server's step is to aggregate and to pack the next model. A client's is an exchange without the training.
    """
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

    def ask(arrays: ArrayRecord) -> tuple[int, int, int]:
        sent = server_.configure_train(next(rounds), arrays, ConfigRecord(), grid)
        requests[:] = sorted(sent, key=lambda message: message.metadata.dst_node_id)
        return d, _bytes(requests[0].content), 0

    def answer(node: int, context: Context) -> Message:
        return app(addressed(requests[node].content.copy(), requests[node].metadata), context)

    def arm_server() -> Callable[[], tuple[int, int, int]]:
        replies = list(itertools.starmap(answer, enumerate(contexts)))
        return lambda: ask(server_.aggregate_train(round_of(requests[0]), replies)[0])

    def arm_client() -> Callable[[], tuple[int, int, int]]:
        arm_server()()
        context = _context()
        context.state.update(contexts[0].state)
        return lambda: (d, _bytes(answer(0, context).content), _bytes(contexts[0].state))

    logging.getLogger("flwr").setLevel(logging.ERROR)
    ask(ArrayRecord(start))
    return arm_server if timed == "server" else arm_client


def _context() -> Context:
    return Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config={})


def _reply(request: Message, state: Weights) -> Message:
    return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": MetricRecord({"num-examples": 96})}), reply_to=request)


def _bytes(content: RecordDict) -> int:
    return sum(len(array.data) for record in content.array_records.values() for array in record.values())
