"""A federation in this process, whose nodes add noise instead of training, so that nearly all its time is Flower's or ours."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import Mod
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import Checkpointed, configured_mod, configured_strategy
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.simulations import InProcessGrid

__all__ = ["checkpointed", "federate", "plain", "protected", "recorded"]


def federate(
    strategy: Strategy,
    mods: Sequence[Mod] = (configured_mod,),
    config: dict[str, Any] | None = None,
    *,
    nodes: int = 5,
    rounds: int = 3,
    weights: int = 20_000,
) -> None:
    """Run a strategy."""
    app, rng = ClientApp(mods=list(mods)), np.random.default_rng(0)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        model = message.content["arrays"]["w"].numpy()
        arrays = ArrayRecord({"w": Array(0.9 * model + 0.1 * rng.random(model.shape, np.float32))})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 8})}), reply_to=message)

    with InProcessGrid(app, nodes, run_config=config or {}) as grid:
        strategy.start(grid, ArrayRecord({"w": Array(rng.standard_normal((weights // 100, 100), np.float32))}), rounds)


def plain(folder: Path, **sizes: int) -> None:
    """Run Flower's FedAvg."""
    federate(FedAvg(fraction_evaluate=0.0), (), **sizes)


def protected(
    folder: Path,
    config: dict[str, Any] | None = None,
    on_round: Callable[..., None] | None = None,
    wrap: Callable[[Strategy], Strategy] = lambda strategy: strategy,
    **sizes: int,
) -> None:
    """Run FedAvg with the two lines."""
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), config or {}, on_round=on_round)
    federate(wrap(strategy), config=config, **sizes)


def recorded(folder: Path, **sizes: int) -> Path:
    """Run the two lines with a `Recorder`, and return its new folder."""
    records = Path(tempfile.mkdtemp(dir=folder))
    protected(folder, on_round=Recorder(records), **sizes)
    return records


def checkpointed(folder: Path, **sizes: int) -> Path:
    """Run the two lines with checkpoints, and return their new folder."""
    checkpoints = Path(tempfile.mkdtemp(dir=folder))
    protected(folder, wrap=lambda strategy: Checkpointed(strategy, checkpoints), **sizes)
    return checkpoints
