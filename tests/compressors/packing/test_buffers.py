"""Statistics, constants and ties: how they are recognised, and what a hostile client can do to them."""

from __future__ import annotations

import pytest
import torch
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvgM, FedMedian

from flwr_robustcomp import CompressionMod, Decompressed, Downlink, Drive, RobustCompressed, from_arrays, to_arrays, wire
from flwr_robustcomp.clients import ClientMomentum
from flwr_robustcomp.compressors.packing.buffers import is_mask, possible_statistics, statistics_of
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import ByzEF21

SIGNED, KERNEL = torch.linspace(-1, 1, 8), torch.linspace(-1, 2, 256).reshape(32, 8)
ARRAYS = {
    "K": KERNEL,
    "b": SIGNED,
    "g": torch.ones(8),
    "m": SIGNED,
    "p": torch.ones(8),
    "v": torch.ones(8),
    "n": torch.tensor(0),
}
"""Kernel, bias or shift, scale, mean, positive mean, variance, counter."""


def listed(kinds):
    return {str(index): ARRAYS[kind] for index, kind in enumerate(kinds)}


MODEL = listed("KgbmvKK") | {"7": torch.full((8, 8), -torch.inf).triu(1), "8": KERNEL.sin()}


def trained(model):
    return model | {"0": model["0"] + 0.5, "5": model["5"] + 0.5, "6": model["6"] - 0.5, "4": model["4"] / 64}


def run(strategy, mods, model=MODEL):
    app = ClientApp(mods=mods)

    @app.train()
    def train(message, context):
        arrays = to_arrays(trained(from_arrays(message.content["arrays"])))
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 5})}), reply_to=message)

    strategy.fraction_evaluate = 0.0
    with InProcessGrid(app, 5) as grid:
        return from_arrays(strategy.start(grid, to_arrays(model), num_rounds=2).arrays)


def tampering(change):
    def mod(message, context, call_next):
        reply = call_next(message, context)
        if context.node_config["partition-id"] == 0:
            change(reply.content)
        return reply

    return mod


@pytest.mark.parametrize("kinds", ["KbgbmvKb", "KbgbpvK", "KgbmvK", "KbmvbmvK", "KbgbmvnK", "KbgbKb", "KbKb", "mvmvK", "mvnKb"])
def test_usual_layers_are_told_apart(kinds):
    assert statistics_of(listed(kinds)) == {str(index) for index, kind in enumerate(kinds) if kind in "mpv"}


@pytest.mark.parametrize("kinds", ["KbgbmvgbpvK", "gbmvK", "mvbgbK", "KgbKbpvpv", "KgbmvbK", "KgmvK", "KmvK", "KbpvK"])
def test_no_statistic_is_missed_where_the_order_is_ambiguous(kinds):
    statistics = {str(index) for index, kind in enumerate(kinds) if kind in "mpv"}
    assert statistics <= statistics_of(listed(kinds)) <= possible_statistics(listed(kinds))


def test_a_mask_has_two_values():
    assert is_mask(torch.eye(300)) and not is_mask(KERNEL) and not is_mask(torch.ones(9))
    assert not is_mask(torch.diag(torch.arange(300.0)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda q: RobustCompressed(compressor=q, radius=1e6),
        lambda q: RobustCompressed(compressor=q, rule="trimmed-mean"),
        lambda q: RobustCompressed(compressor=q, root=lambda _, arrays: trained(from_arrays(arrays))),
        lambda q: ByzEF21(compressor=q, trim=1),
        lambda q: Decompressed(FedMedian(), compressor=q),
        lambda q: Decompressed(FedAdam(), compressor=q),
        lambda q: Decompressed(FedAvgM(server_momentum=0.001), compressor=q),
    ],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_every_strategy_keeps_them(make, dtype):
    strategy, model = make(Drive()), {name: tensor.to(dtype) for name, tensor in MODEL.items()}
    after = run(strategy, [CompressionMod(Drive())], model)
    assert [report.skipped for report in strategy.reports] == [None, None]
    assert torch.equal(after["7"], model["7"])
    if not isinstance(getattr(strategy, "strategy", None), FedAdam):  # it amplifies the rounding of its own mean
        assert torch.equal(after["8"], model["8"])
    assert torch.equal(after["0"], after["5"]) and not torch.equal(after["0"], after["6"])
    assert len(after["4"].unique()) == 1 and after["4"][0] < 1  # without the noise of compression


def test_client_momentum_leaves_statistics_alone():
    after = run(RobustCompressed(compressor=Drive()), [CompressionMod(Drive()), ClientMomentum(0.9)])
    assert torch.equal(after["4"], MODEL["4"] / 64**2)


def test_named_arrays_travel_exactly_both_ways():
    strategy = RobustCompressed(compressor=Drive(), uncompressed=["7", "8"], downlink=Downlink())
    after = run(strategy, [CompressionMod(Drive(), uncompressed=["7", "8"])])
    assert torch.equal(after["8"], MODEL["8"]) and not strategy.reports[-1].rejected


def test_a_minority_can_neither_set_statistics_nor_tie_arrays():
    def lie(content):
        content["arrays"][wire.exact.array_name(1)] = wire.to_array(torch.full((8,), -1e30))
        content[wire.exact.RECORD]["tied"] = "6,0"

    strategy = RobustCompressed(compressor=Drive())
    after = run(strategy, [tampering(lie), CompressionMod(Drive())])
    assert not strategy.reports[-1].rejected and torch.equal(after["4"], MODEL["4"] / 64**2)
    assert torch.equal(after["0"], after["5"]) and not torch.equal(after["0"], after["6"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "array"),
    [
        *(({"exact": text}, SIGNED) for text in (3, "3", "3,3", "3,99", "3,-1", "3," * 99)),
        *(({"tied": text}, SIGNED) for text in ("5", "0,5", "5,0,6,5", b"5,0")),
        ({"exact": "3,0"}, KERNEL),
        ({}, SIGNED * torch.nan),
        ({}, SIGNED[:4]),
    ],
)
def test_a_malformed_record_costs_its_sender_alone(fields, array):
    def spoil(content):
        content[wire.exact.RECORD] = ConfigRecord({"exact": "3,4", **fields})
        content["arrays"][wire.exact.array_name(1)] = wire.to_array(array)

    strategy = RobustCompressed(compressor=Drive())
    run(strategy, [tampering(spoil), CompressionMod(Drive())])
    (rejection,) = strategy.reports[0].rejected
    assert rejection.reason in ("wire", "arrays") and strategy.reports[0].skipped is None


def test_clients_that_compress_statistics_train_with_one_warning(caplog):
    strategy = RobustCompressed(compressor=Drive())
    after = run(strategy, [CompressionMod(Drive(), uncompressed=())])
    assert (after["0"] - MODEL["0"]).mean() > 0.5 and caplog.text.count("robustcomp.uncompressed") == 1
    assert "partition-0 [1000]" in next(line for line in caplog.messages if "robustcomp.uncompressed" in line)
