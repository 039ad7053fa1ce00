"""The default recipe on trained updates, beside Flower's dense strategies: the server's round and the client's exchange.

Both sides come from ``Settings.from_run_config({})``. Every reply is a node's second, so it has a residual in it.
"""

from __future__ import annotations

import copy
import statistics
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedTrimmedAvg
from threadpoolctl import threadpool_limits
from torch import Tensor

from benchmarks.harness import trained
from benchmarks.harness.report import Section, Table, milliseconds, times
from benchmarks.harness.worker import Measurement, Step, Worker
from flwr_robustcomp import CompressionMod, Drive, NonZeros, Settings, wire
from flwr_robustcomp.compressors.masked_drive import segments_of
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.flower import private_copy
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.run import quiet_flower

__all__ = ["client", "costly", "prepare_client", "prepare_server", "scaling", "server"]

Weights = dict[str, Tensor]

_STRATEGIES = {
    "default": lambda: Settings.from_run_config({}).make_strategy(),
    "FedAvg": FedAvg,
    "FedTrimmedAvg": FedTrimmedAvg,
}
_FEDERATIONS = {"mlp-1000": 200, "resnet18": 20, "minilm": 20}
_QUICK = {"mlp-100": 20}
_COSTLY = ("sparse chunks", "every second row", "largest scales", "subnormal scales")
_REPETITIONS = 5


def server(quick: bool) -> Section:
    """Measure `aggregate_train` of the default and of Flower's strategies."""
    tables = []
    for model, nodes in (_QUICK if quick else _FEDERATIONS).items():
        cases = {"default": {"threads": 2}, "default, one thread": {}, "FedAvg": {"strategy": "FedAvg", "threads": 2}}
        if model.startswith("mlp"):
            cases["FedTrimmedAvg"] = {"strategy": "FedTrimmedAvg", "threads": 2}
        tables.append(_compared(f"{model}, {nodes} replies", "server", cases, model=model, nodes=nodes))
    return _section("The server's round", tables)


def costly(quick: bool) -> Section:
    """Measure rounds in which some nodes send the costliest well-formed replies that we know, or the earlier wire form."""
    tables = []
    for model, nodes in (_QUICK if quick else {"mlp-1000": 200, "resnet18": 20}).items():
        cases: dict[str, dict[str, Any]] = {"clean": {}} | {kind: {"odd": nodes // 5, "kind": kind} for kind in _COSTLY}
        cases |= {f"{n} in the earlier form": {"odd": n, "kind": "earlier"} for n in (nodes // 20, nodes // 10, nodes // 5)}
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
    cases = {"dense": {"packed": False}, "default": {"packed": True}}
    tables = [_compared(model, "client", cases, model=model) for model in (_QUICK if quick else _FEDERATIONS)]
    return _section("The client's exchange, one thread; memory includes the residual that it has kept", tables)


def _section(title: str, tables: Sequence[Table]) -> Section:
    method = f"Images: {trained.image_source()}. Medians of {_REPETITIONS} repetitions by turns, a process for each case."
    return Section(title, method, tables)


def _compared(title: str, side: str, cases: Mapping[str, Mapping[str, Any]], **shared: Any) -> Table:
    measured: dict[str, list[Measurement]] = {name: [] for name in cases}
    with ExitStack() as stack:
        workers = {}
        for name, case in cases.items():
            arguments = {**shared, **case}
            trained.train(arguments["model"], arguments.get("nodes", 2))
            workers[name] = stack.enter_context(Worker(f"benchmarks.speed.recipe:prepare_{side}", **arguments))
        for worker in workers.values():
            worker.measure()  # warm up
        for _ in range(_REPETITIONS):
            for name, worker in workers.items():
                measured[name].append(worker.measure())
    seconds = [statistics.median(run.seconds for run in runs) for runs in measured.values()]
    rows = []
    for (name, runs), took in zip(measured.items(), seconds, strict=True):
        d, sent, kept = runs[0].value
        models = (statistics.median(run.extra_bytes for run in runs) + kept) / (4 * d)
        rows.append((name, milliseconds(took), times(took / seconds[0]), f"{models:.2f}", f"{8 * sent / d:.3f}"))
    return Table(title, ("case", "time", "against the first", "extra memory, models", "bits per coordinate"), rows)


def prepare_server(model: str, nodes: int, strategy: str = "default", threads: int = 1, odd: int = 0, kind: str = "") -> Step:
    """Collect the replies of a round, ``odd`` of them of a costly ``kind``; the step is `aggregate_train`."""
    torch.set_num_threads(1)
    start, server_ = trained.weights(model), _STRATEGIES[strategy]()
    layout, arrays, grid = Layout.of(start), ArrayRecord(start), InProcessGrid(ClientApp(), nodes)
    with quiet_flower():
        requests = [list(server_.configure_train(round_, arrays, ConfigRecord(), grid)) for round_ in (1, 2)]
    replies = []
    for node, (first, second) in enumerate(zip(*requests, strict=True)):
        local = trained.weights(model, node)
        if strategy != "default":
            replies.append(_reply(second, local))
            continue
        earlier, context = node < odd and kind == "earlier", _context()
        mod = CompressionMod(NonZeros(Drive())) if earlier else Settings.from_run_config({}).make_mod()
        for request, state in ((first, trained.weights(model, (node + 1) % nodes)), (second, local)):
            reply = mod(request, context, lambda message, _, state=state: _reply(message, state))
        if node < odd and not earlier:
            q = server_.receiver.expected.spans[0].compressor
            x = _costly(kind, layout.flatten(start) - layout.flatten(local), layout)
            reply.content["arrays"][wire.MODEL_ARRAY] = wire.pack(q.compress(x), q)
        replies.append(reply)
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


def _costly(kind: str, x: Tensor, layout: Layout) -> Tensor:
    """Return a vector whose payload makes work, in the place of the update x."""
    noise = torch.randn(x.numel(), generator=torch.Generator().manual_seed(0))
    if kind.endswith("scales"):  # the largest are decoded, to see whether an entry overflows
        return noise * (1e37 if kind == "largest scales" else 1e-41)
    segments = segments_of(layout.shapes)
    touched = np.arange(len(segments)) % 2 == 0
    if kind == "sparse chunks":  # as many as the rows allow, each as full as it can be: the server computes their signs
        room = np.full(len(segments.firsts), MAX_BLOCK // 5)
        for i in np.argsort(-segments.lengths):
            touched[i] = segments.lengths[i] <= room[segments.chunks[i]]
            room[segments.chunks[i]] -= touched[i] * segments.lengths[i]
    segments.runs(~touched).clear(noise.numpy())
    return noise * (x.norm() / noise.norm())


def prepare_client(model: str, packed: bool) -> Step:
    """Prepare a node; the step is an exchange without the training."""
    torch.set_num_threads(1)
    start, local, context = trained.weights(model), trained.weights(model, 0), _context()
    arrays, grid, d = ArrayRecord(start), InProcessGrid(ClientApp(), 1), Layout.of(start).dim
    app, rounds = ClientApp(mods=[Settings.from_run_config({}).make_mod()] if packed else []), iter(range(1, 1000))

    @app.train()
    def train(message: Message, _: Context) -> Message:
        for name, tensor in message.content["arrays"].to_torch_state_dict().items():
            start[name].copy_(tensor)  # as load_state_dict does
        return _reply(message, local)

    def arm() -> Callable[[], tuple[int, int, int]]:
        content = RecordDict({"arrays": arrays, "config": ConfigRecord({"server-round": next(rounds)})})
        request, kept = Message(content, next(iter(grid.get_node_ids())), "train"), _bytes(context.state)
        wire.shared_tensors(ArrayRecord())  # a process remembers the last model that it has read
        return lambda: (d, _bytes(app(request, context).content), kept)

    return arm


def _context() -> Context:
    return Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config={})


def _reply(request: Message, state: Weights) -> Message:
    return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": MetricRecord({"num-examples": 96})}), reply_to=request)


def _bytes(content: RecordDict) -> int:
    return sum(len(array.data) for record in content.array_records.values() for array in record.values())
