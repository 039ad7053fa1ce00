"""A bfloat16 model goes through a whole run as its user writes it: `to_arrays` and `from_arrays` on both sides."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import Mod
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi, Strategy

from flwr_robustcomp import CompressionMod, Decompressed, Drive, L1Sign, NormThreshold, from_arrays, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.rounds import SAMPLING


def _network() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)).to(torch.bfloat16)


def _data(partition: int) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(64, 6, generator=torch.Generator().manual_seed(partition))
    return x.bfloat16(), (x.sum(dim=1, keepdim=True) > 0).bfloat16()


def _loss(network: torch.nn.Module, partition: int) -> torch.Tensor:
    x, y = _data(partition)
    return torch.nn.functional.binary_cross_entropy_with_logits(network(x), y)


def _client(*outer: Mod, **options: Any) -> ClientApp:
    app = ClientApp(mods=[*outer, CompressionMod(**options)])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        network = _network()
        network.load_state_dict(from_arrays(message.content["arrays"]))  # type: ignore[arg-type]
        optimizer = torch.optim.SGD(network.parameters(), lr=0.3)
        for _ in range(5):
            optimizer.zero_grad()
            _loss(network, int(context.node_config["partition-id"])).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        content = RecordDict({"arrays": to_arrays(network.state_dict()), "metrics": MetricRecord({"num-examples": 64})})
        return Message(content, reply_to=message)

    return app


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        (lambda q, p: NormThreshold(compressor=q, granularity=p, trim=1, **SAMPLING), {"granularity": "array"}),
        (lambda q, p: NormThreshold(compressor=q, granularity=p, trim=1, **SAMPLING), {}),
        (lambda q, p: Decompressed(FedAvg(**SAMPLING), compressor=q, granularity=p), {}),
    ],
    ids=["array by array", "one vector", "decompressed"],
)
def test_a_whole_run(strategy: Any, options: dict[str, Any]) -> None:
    client = _client(compressor=Drive(), error_feedback=True, **options)
    network = _network()
    with InProcessGrid(client, 5) as grid:
        made: Strategy = strategy(Drive(), options.get("granularity"))
        result = made.start(grid, to_arrays(network.state_dict()), num_rounds=6)
    state = from_arrays(result.arrays)
    assert {name: t.dtype for name, t in state.items()} == {name: t.dtype for name, t in network.state_dict().items()}
    before = float(_loss(network, 9).detach())
    network.load_state_dict(state)
    assert float(_loss(network, 9).detach()) < 0.8 * before


@pytest.mark.slow
@pytest.mark.parametrize("inner", [FedAdam, FedAdagrad, FedYogi, FedAvgM], ids=lambda one: one.__name__)
def test_flowers_strategies_with_a_memory_of_the_model(inner: Any) -> None:
    received: list[ArrayRecord] = []
    model = to_arrays(_network().state_dict())

    def listen(message: Message, context: Context, call_next: Any) -> Message:
        received.append(message.content["arrays"])  # type: ignore[arg-type]
        reply: Message = call_next(message, context)
        return reply

    with InProcessGrid(_client(listen, compressor=L1Sign()), 3) as grid:
        strategy = Decompressed(inner(**SAMPLING), compressor=L1Sign())
        result = strategy.start(grid, model, num_rounds=2)
    assert [report.skipped for report in strategy.reports] == [None, None]
    assert received[0] == model and result.arrays != model
    assert {array.dtype for array in result.arrays.values()} == {"bfloat16", "int64"}
