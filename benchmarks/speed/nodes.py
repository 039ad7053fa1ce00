"""The server's cost against the number of nodes, beside dense FedAvg. The updates are synthetic, of about 100,000 weights."""

from __future__ import annotations

import torch

from benchmarks.harness.report import Section
from benchmarks.harness.worker import Step
from benchmarks.speed.recipe import RUN_METHOD, Weights, compared_runs, server_step

__all__ = ["measure", "prepare"]

_SHAPES = {"0.weight": (126, 784), "0.bias": (126,), "2.weight": (10, 126), "2.bias": (10,)}


def measure(quick: bool) -> Section:
    """Measure `aggregate_train` with hundreds to ten thousand replies."""
    cases = {name: {"strategy": name} for name in ("FedAvg", "default", "root")}
    counts = (20,) if quick else (200, 2000, 10_000)
    tables = [compared_runs(f"{nodes} replies", f"{__name__}:prepare", cases, nodes=nodes) for nodes in counts]
    by_turns = {f"{nodes} replies": {"nodes": nodes} for nodes in counts}  # the machine's speed drifts between two tables
    tables.append(compared_runs("The default's growth", f"{__name__}:prepare", by_turns))
    return Section("The server's round by nodes, on one thread", RUN_METHOD, tables)


def prepare(nodes: int, folder: str, strategy: str = "default") -> Step:
    """Collect replies whose updates share a fifth of their energy."""

    def normal(seed: int) -> Weights:
        rng = torch.Generator().manual_seed(seed)
        return {name: torch.randn(shape, generator=rng) for name, shape in _SHAPES.items()}

    start, shared = normal(nodes), normal(nodes + 1)

    def trained(node: int) -> Weights:
        return {name: start[name] + 0.01 * (shared[name] + 2 * noise) for name, noise in normal(node).items()}

    return server_step("synthetic", start, trained, nodes, strategy, folder)
