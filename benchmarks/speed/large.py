"""Whole rounds of a model with the shapes of a language model: time and memory of the server and of a deployed node.

Each case has a fresh process for the server. As in a deployment, each message gets another. The updates are synthetic.
Linux only.
"""

from __future__ import annotations

import functools
import math
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from threadpoolctl import threadpool_limits

from benchmarks.harness.report import Section, Table
from benchmarks.harness.worker import status
from flwr_robustcomp import configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.wire.downlink.records import array_bytes

__all__ = ["growth", "measure", "short"]

_ROUNDS = 6

_FIRST_LATER_ROUND = 4
"""By this round, "auto" has folded both directions."""

_SPREAD = 0.02
"""The standard deviation of the weights."""

_UPDATE = {"float32": 1e-5, "bfloat16": 1e-4}
"""That of the part of an update that the nodes share. A node's own is twice as large. bfloat16 would lose a smaller one."""

_CHUNK = 1 << 20


class _Case(NamedTuple):
    bits: int | str | None  # None for stock Flower
    dtype: str = "float32"
    nodes: int = 3
    threads: int = 1
    outer_step: bool = False

    @property
    def run_config(self) -> dict[str, Any]:
        return {} if self.bits is None else {"robustcomp.bits": self.bits}


_CASES = {
    "FedAvg": _Case(None),
    "two bits": _Case(2),
    "auto": _Case("auto"),
    "auto, ten nodes": _Case("auto", nodes=10),
    "auto, two threads": _Case("auto", threads=2),
    "two bits, bfloat16": _Case(2, "bfloat16"),
    "auto, bfloat16": _Case("auto", "bfloat16"),
    "FedAvg, DiLoCo subclass": _Case(None, outer_step=True),
    "auto, DiLoCo subclass": _Case("auto", outer_step=True),
}


class _Cost(NamedTuple):
    """Of one round. Peaks are in bytes above the imports."""

    seconds: float
    server_peak: int  # without the packed replies of this round and the last, which the defence compares
    node_peak: int


class _DiLoCo(FedAvg):
    """Nesterov's outer step, as a user would write it."""

    def __init__(self) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.velocity: dict[str, np.ndarray] = {}

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        self.model = arrays
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        arrays, metrics = super().aggregate_train(server_round, replies)
        for name, mean in list(arrays.items()):
            weights = self.model[name].numpy()
            update = weights - mean.numpy()
            self.velocity[name] = update + 0.9 * self.velocity.get(name, 0.0)
            arrays[name] = Array(weights - 0.7 * (update + 0.9 * self.velocity[name]))
        return arrays, metrics


def measure(quick: bool, names: Iterable[str] = _CASES) -> Section:
    """Measure whole rounds of some cases, beside the first of them. Each row is also printed as soon as it is known."""
    shapes = _shapes(width=128, layers=2) if quick else _shapes(width=1024, layers=14)
    weights = sum(map(math.prod, shapes.values()))
    stock: list[_Cost] = []
    rows = []
    for name in names:
        costs = _costs(_CASES[name], shapes)
        stock = stock or costs
        times = (_later_seconds(costs), _later_seconds(costs) / _later_seconds(stock), costs[0].seconds / stock[0].seconds)
        rows.append((name, *(f"{each:.2f}" for each in times), *_peaks_in_models(costs, weights, _CASES[name].dtype)))
        print(*rows[-1], sep=" | ", flush=True)
    columns = ("case", "server's seconds", "against FedAvg", "the same in round 1", "server's peak", "node's peak")
    method = (
        f"Elapsed times outside the nodes, as means of rounds {_FIRST_LATER_ROUND} to {_ROUNDS}. "
        "Peaks are of any round, in models of the case's own precision."
    )
    return Section("Whole rounds of a large model", method, [Table(f"{weights:,} weights", columns, rows)])


def short(quick: bool) -> Section:
    """Measure only the cases of plain FedAvg with three nodes in float32."""
    return measure(quick, ("FedAvg", "two bits", "auto", "auto, two threads"))


def growth(quick: bool) -> Section:
    """Measure how the cost of whole rounds grows with the model."""
    case = _CASES["auto, bfloat16"]
    rows = []
    for width in (64, 128) if quick else (512, 1024, 2048):
        shapes = _shapes(width, layers=2 if quick else 14)
        weights = sum(map(math.prod, shapes.values()))
        costs = _costs(case, shapes)
        times = (f"{_later_seconds(costs):.1f}", f"{costs[0].seconds:.1f}")
        rows.append((f"{weights:,}", *times, *_peaks_in_models(costs, weights, case.dtype)))
    columns = ("weights", "server's seconds", "the same in round 1", "server's peak", "node's peak")
    return Section("Whole rounds of growing models", 'Under "auto", in bfloat16.', [Table("A model", columns, rows)])


def _costs(case: _Case, shapes: dict[str, tuple[int, ...]]) -> list[_Cost]:
    with _process() as server:
        return server.submit(_serve, case, shapes).result()


def _peaks_in_models(costs: list[_Cost], weights: int, dtype: str) -> list[str]:
    """Return the server's and a node's largest peak."""
    model_bytes = weights * getattr(torch, dtype).itemsize
    peaks = (max(cost.server_peak for cost in costs), max(cost.node_peak for cost in costs))
    return [f"{peak / model_bytes:.1f}" for peak in peaks]


def _later_seconds(costs: list[_Cost]) -> float:
    return statistics.mean(cost.seconds for cost in costs[_FIRST_LATER_ROUND - 1 :])


def _shapes(width: int, layers: int) -> dict[str, tuple[int, ...]]:
    square = dict.fromkeys(("query", "key", "value", "output"), (width, width))
    layer = {**square, "up": (4 * width, width), "down": (width, 4 * width), "norm": (width,)}
    stack = {f"{number}.{name}.weight": shape for number in range(layers) for name, shape in layer.items()}
    return {"embedding.weight": (33 * width, width), **stack}


def _process() -> Executor:
    """Return an executor that starts a process for each task, with this module's imports done."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    return ProcessPoolExecutor(1, context, initializer=_imports, max_tasks_per_child=1)


def _serve(case: _Case, shapes: dict[str, tuple[int, ...]]) -> list[_Cost]:
    """Run a case's server, and return the cost of each round."""
    threadpool_limits(case.threads)
    torch.set_num_threads(case.threads)
    with quiet_flower():
        strategy = _DiLoCo() if case.outer_step else FedAvg(fraction_evaluate=0.0)
    if case.run_config:
        strategy = configured_strategy(strategy, case.run_config)
    costs: list[_Cost] = []
    clock = _Stopwatch()
    node_peaks: list[int] = []
    packed_sizes: list[int] = []
    app = ClientApp()

    @app.train()
    def forward(message: Message, context: Context) -> Message:
        clock.stop()
        reply, context.state, peak = nodes.submit(_answer, case, message, context, folder).result()
        node_peaks.append(peak)
        packed_sizes.append(array_bytes(reply.content) if case.run_config else 0)
        clock.start()
        return reply

    def end_round(server_round: int, arrays: ArrayRecord) -> None:
        seconds = clock.lap()
        if server_round:
            server_peak = _peak() - sum(packed_sizes[-2 * case.nodes :])
            costs.append(_Cost(seconds, server_peak, max(node_peaks[-case.nodes :])))

    model = ArrayRecord()
    rng = np.random.default_rng(1)
    for name, shape in shapes.items():
        model[name] = _array(_with_noise(np.zeros(shape, np.float32), _SPREAD, rng), case.dtype)
    grid = InProcessGrid(app, case.nodes, run_config=case.run_config)
    with tempfile.TemporaryDirectory() as folder, _process() as nodes, grid, quiet_flower():
        strategy.start(grid, model, _ROUNDS, evaluate_fn=end_round)
    if any(report.rejected or report.skipped for report in getattr(strategy, "reports", ())):
        raise RuntimeError(f"the server did not take all replies in {case}")
    return costs


def _answer(case: _Case, message: Message, context: Context, folder: str) -> tuple[Message, RecordDict, int]:
    """Return a node's reply, its state, and its peak."""
    torch.set_num_threads(1)
    context.node_config = {**context.node_config, "robustcomp.state_folder": folder}
    app = ClientApp(mods=[configured_mod] if case.run_config else [])
    app.train()(functools.partial(_train, case.dtype))
    _peak()
    reply = app(message, context)
    return reply, context.state, _peak()


def _train(dtype: str, message: Message, context: Context) -> Message:
    server_round = int(message.content["config"]["server-round"])
    shared = np.random.default_rng(server_round)
    own = np.random.default_rng([server_round, context.node_id])
    arrays = ArrayRecord()
    for name, array in message.content["arrays"].items():
        weights = from_arrays({name: array})[name].float().numpy()
        arrays[name] = _array(_with_noise(_with_noise(weights, _UPDATE[dtype], shared), 2 * _UPDATE[dtype], own), dtype)
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 100})}), reply_to=message)


def _array(weights: np.ndarray, dtype: str) -> Array:
    return to_arrays({"weights": torch.from_numpy(weights).to(getattr(torch, dtype))})["weights"]


def _with_noise(weights: np.ndarray, scale: float, rng: np.random.Generator) -> np.ndarray:
    """Add normal noise in place. Slices of one pool are many times faster than new draws."""
    flat = weights.reshape(-1)
    for start in range(0, flat.size, _CHUNK):
        chunk = flat[start : start + _CHUNK]
        chunk += scale * _pool()[rng.integers(_pool().size - _CHUNK) :][: chunk.size]
    return weights


@functools.cache
def _pool() -> np.ndarray:
    return np.random.default_rng(0).standard_normal(16 * _CHUNK, np.float32)


@functools.cache
def _imports() -> int:
    """Return the resident size at the first call, with the pool of noise."""
    _pool()
    return status("VmRSS")


def _peak() -> int:
    """Return the peak resident size since the last call, above `_imports`."""
    peak = status("VmHWM") - _imports()
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
    return peak


class _Stopwatch:
    def __init__(self) -> None:
        self._seconds = 0.0
        self.start()

    def start(self) -> None:
        self._started = time.perf_counter()

    def stop(self) -> None:
        self._seconds += time.perf_counter() - self._started

    def lap(self) -> float:
        """Return the seconds since the last lap, without those in which the watch stood."""
        self.stop()
        seconds, self._seconds = self._seconds, 0.0
        self.start()
        return seconds
