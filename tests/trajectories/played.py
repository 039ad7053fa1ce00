"""A strategy and its nodes on the problem that the authors' code had, round by round."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import Mod
from flwr.serverapp.strategy import Strategy
from torch import Tensor

from flwr_robustcomp import from_arrays, to_arrays
from flwr_robustcomp.clients.node import partition_of
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.apps import Model
from tests.trajectories.problem import NODES

Train = Callable[[int, Model, Message], Model]
"""(node, model, the server's message) -> what the node replies with."""


def played(strategy: Strategy, mods: Sequence[Mod], train: Train, model: Model, rounds: int, still: int = 0) -> list[Tensor]:
    """Return w_0 to w_T, each of shape (d,).

    Parameters
    ----------
    rounds : int
        T.
    still : int
        Rounds before these, in which the model stays at w_0. Estimates begin with zero here, and with the true vectors in most
        authors' code. At a model that stays the same, nodes tell the server all that there is to know.
    """
    app = ClientApp(mods=list(mods))

    @app.train()
    def _train(message: Message, context: Context) -> Message:
        record = message.content["arrays"]
        assert isinstance(record, ArrayRecord)
        arrays = to_arrays(train(partition_of(context), from_arrays(record), message))
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    grid, passed = InProcessGrid(app, NODES), [model["w"]]
    for round_ in range(1, still + rounds + 1):
        asked = strategy.configure_train(round_, to_arrays(model), ConfigRecord(), grid)
        arrays, _ = strategy.aggregate_train(round_, list(grid.send_and_receive(asked)))
        assert arrays is not None
        if round_ > still:
            model = from_arrays(arrays)
            passed.append(model["w"])
    return passed


def distances(passed: Sequence[Tensor], to: Tensor) -> Tensor:
    """Return ||w_t - w*|| for every t."""
    away: Tensor = (torch.stack(list(passed)) - to).norm(dim=1)
    return away
