"""An ordinary pair of Flower apps with ten matrices for a model, whose nodes move the weights by random numbers.

``packed`` in the run config says whether the replies are packed by `configured_mod` and averaged by the strategy of `Settings`,
or travel as they are to Flower's FedAvg.
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Settings, configured_mod

_MATRICES, _COLUMNS = 10, 2500
_DRAWN = (1 << 20) - 3
"""Entries that are drawn; they repeat. An odd number, so that packed bytes do not repeat with them."""


def _mod(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Pack where the run config asks for it; mods cannot be listed there."""
    return configured_mod(message, context, call_next) if context.run_config["packed"] else call_next(message, context)


client_app = ClientApp(mods=[_mod])
server_app = ServerApp()


def _move(weights: torch.Tensor, seed: int) -> None:
    """Add random numbers to the weights in place."""
    step = torch.empty(_DRAWN).normal_(std=0.01, generator=torch.Generator().manual_seed(seed))
    for piece in torch.split(weights.view(-1), _DRAWN):
        piece.add_(step[: len(piece)])


@client_app.train()
def train(message: Message, context: Context) -> Message:
    """Reply with a model that moved."""
    state = message.content.array_records["arrays"].to_torch_state_dict()
    for number, weights in enumerate(state.values()):
        _move(weights, 1 + number + _MATRICES * int(context.node_config["partition-id"]))
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": metrics}), reply_to=message)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds; write when each ended, by the machine's monotonic clock, as a JSON list."""
    config, stamps = context.run_config, list[float]()
    nodes = int(config["nodes"])
    sampling: dict[str, Any] = {"fraction_evaluate": 0.0, "min_train_nodes": nodes, "min_available_nodes": nodes}
    strategy = Settings.from_run_config(config).make_strategy(**sampling) if config["packed"] else FedAvg(**sampling)
    model = {f"w{i}": torch.zeros(int(config["rows"]), _COLUMNS) for i in range(_MATRICES)}
    for number, weights in enumerate(model.values()):
        _move(weights, number)

    def stamp(server_round: int, arrays: ArrayRecord) -> None:
        stamps.append(time.monotonic())

    strategy.start(grid, ArrayRecord(model), num_rounds=int(config["rounds"]), evaluate_fn=stamp)
    Path(str(config["stamps"])).write_text(json.dumps(stamps), encoding="utf-8")
