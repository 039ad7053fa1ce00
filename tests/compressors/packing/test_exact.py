"""Statistics, masks and fragile arrays are recognised, and travel exactly."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvgM, FedMedian

from flwr_robustcomp import (
    Arraywise,
    CompressionMod,
    Decompressed,
    Downlink,
    Drive,
    RobustCompressed,
    from_arrays,
    to_arrays,
    wire,
)
from flwr_robustcomp.clients import ClientMomentum
from flwr_robustcomp.compressors.packing.exact import (
    _NOISE,
    Fragility,
    fragility,
    moving_sums,
    unquantised_arrays,
)
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import ByzEF21
from tests.support.effort import effort
from tests.support.federation import noise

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
    assert Roles(listed(kinds)).statistics == {str(index) for index, kind in enumerate(kinds) if kind in "mpv"}


@pytest.mark.parametrize("kinds", ["KbgbmvgbpvK", "gbmvK", "mvbgbK", "KgbKbpvpv", "KgbmvbK", "KgmvK", "KmvK", "KbpvK"])
def test_no_statistic_is_missed_where_the_order_is_ambiguous(kinds):
    statistics = {str(index) for index, kind in enumerate(kinds) if kind in "mpv"}
    assert statistics <= Roles(listed(kinds)).statistics <= Roles(listed(kinds)).possible_buffers


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_mask_has_two_values(dtype):
    model = {"mask": torch.eye(300), "kernel": KERNEL, "ones": torch.ones(9), "diagonal": torch.diag(torch.arange(300.0))}
    assert Roles({name: x.to(dtype) for name, x in model.items()}).masks(model) == {"mask"}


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


SHAPE = (512, 16)
BITS = [1, 2, 3, 4]
SEEDS = range(effort(3, 100))


def normal(*seed):
    return noise(*seed, shape=SHAPE)


def rows(share, seed):
    return np.random.default_rng(seed).random((SHAPE[0], 1)) < share


@pytest.mark.parametrize("bits", BITS)
def test_the_assumed_noise_is_that_of_the_codec(bits):
    update = torch.from_numpy(noise(0) * noise(1))
    compressor = Arraywise(bits)
    error = compressor.decompress(compressor.compress(update)) - update
    assert float(error.norm() / update.norm()) == pytest.approx(_NOISE[bits], rel=0.03)


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("factor", [0.03, 0.46, 0.86])
@pytest.mark.parametrize("idle_share", [0.2, 0.9])
def test_moving_sums_are_fragile_while_the_idle_ones_are_still_as_large_as_the_noise(idle_share, factor, bits):
    for seed in SEEDS:
        idle = rows(idle_share, seed)
        level = _NOISE[bits] * np.sqrt(1 - idle_share)
        before = np.where(idle, level, 5) * normal(seed, 0)
        after = np.where(idle, factor * before, before + normal(seed, 1))
        assert fragility(before, after, bits) is Fragility.ENTRIES


@pytest.mark.parametrize(("size", "fragile_at"), [(0.02, BITS), (0.13, [1, 2, 3]), (0.27, [1, 2]), (0.5, [1]), (1, [])])
def test_huge_rows_drown_the_other_entries_at_the_bits_whose_noise_exceeds_these(size, fragile_at):
    huge = np.arange(SHAPE[0])[:, None] % 64 == 0
    before = size * np.sign(normal(0))
    after = before + np.where(huge, 8 * np.sign(normal(1)), 0.001)  # the root mean square is 1
    assert [bits for bits in BITS if fragility(before, after, bits)] == fragile_at


def test_a_minority_far_below_the_noise_is_enough():
    assert fragility(0 * normal(0), np.where(rows(0.35, 0), 1e-3, 1) * normal(0)) is Fragility.ENTRIES


ORDINARY = {
    "from zero": lambda w, x, some: (0 * w, x),
    "from tiny values": lambda w, x, some: (1e-4 * w, 1e-4 * w + x),
    "made of its own steps": lambda w, x, some: (w, w + x),
    "drawn anew": lambda w, x, some: (w, x),
    "halved": lambda w, x, some: (w, w / 2),
    "few touched rows": lambda w, x, some: (1e-4 * w, 1e-4 * w + some * x),
    "dead rows under weight decay": lambda w, x, some: (w, 0.98 * w + some * x),
}


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("kind", ORDINARY)
def test_ordinary_weights_are_not_fragile(kind, bits):
    for seed in SEEDS:
        assert not fragility(*ORDINARY[kind](normal(seed, 0), normal(seed, 1), rows(0.3, seed)), bits)


@pytest.mark.parametrize("bits", BITS)
def test_the_noise_in_the_zeros_of_a_pruned_model_does_not_make_it_fragile(bits):
    kept = rows(0.2, 0)
    level = _NOISE[bits] * np.sqrt(kept.mean()) / 2  # of a mean over four nodes
    before = np.where(kept, 1, level) * normal(0)
    assert not fragility(before, kept * (before + normal(1)), bits)


def test_huge_rows_also_drown_entries_that_are_noise_already():
    huge = np.arange(SHAPE[0])[:, None] % 64 == 0
    assert fragility(0.2 * normal(0), np.where(huge, 8, 0.2) * normal(1)) is Fragility.ENTRIES


@pytest.mark.parametrize("bits", [2, 3, 4])
def test_a_low_rank_update_from_zero_is_not_fragile(bits):
    update = np.outer(noise(0, shape=(96,)), noise(1, shape=(96,)))
    assert not fragility(0 * update, update, bits)


def with_a_small_column(size, step, seed):
    """Return a matrix before and after a round, with one column whose size and step are multiples of the noise of two bits."""
    before, steps = 10 * normal(seed, 0), normal(seed, 1)
    before[:, 3] *= size * _NOISE[2] / 10
    steps[:, 3] *= step * _NOISE[2]
    return before, before + steps


@pytest.mark.parametrize(
    ("size", "step", "verdict"),
    [
        pytest.param(1, 0.1, Fragility.LINE, id="small units"),
        pytest.param(1e-16, 1e-17, Fragility.LINE, id="nanoseconds"),
        pytest.param(1e-25, 1e-25, Fragility.NONE, id="an input that has underflowed"),
        pytest.param(2.5, 0.8, Fragility.NONE, id="shaken by training"),
    ],
)
def test_a_small_column_is_fragile_only_if_rounding_would_matter_to_it(size, step, verdict):
    assert {fragility(*with_a_small_column(size, step, seed)) for seed in range(3)} == {verdict}


@pytest.mark.parametrize("shape", [(64, 48), (5, 24, 32), (3, 3, 24, 32)])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_small_line_is_found_in_every_order_of_the_axes(seed, shape):
    rng = np.random.default_rng(seed)
    index = [int(rng.integers(length)) for length in shape]
    a_slice = (..., index[-2], slice(None))
    a_fibre = (*index[:-1], slice(None))
    for line, verdict in [(slice(0), Fragility.NONE), (a_slice, Fragility.LINE), (a_fibre, Fragility.LINE)]:
        units = np.ones(shape)
        units[line] = 1e-3
        before = units * rng.normal(size=shape)
        after = before + 0.1 * units * rng.normal(size=shape)
        for order in itertools.permutations(range(len(shape))):
            assert fragility(before.transpose(order).copy(), after.transpose(order).copy()) is verdict


def sums_among(arrays):
    return moving_sums({name: after.shape for name, (_, after) in arrays.items()}, arrays.__getitem__, 2)


@pytest.mark.parametrize("factor", [0.5, 0.95, 0.999, 0.99999])
@pytest.mark.parametrize("codes", [(128,), (4, 32)])
@pytest.mark.parametrize("seed", SEEDS)
def test_one_idle_line_of_a_moving_sum_is_found_at_any_decay_and_in_any_layout(seed, codes, factor):
    rng = np.random.default_rng(seed)
    used = (rng.permutation(128) > 0).reshape(codes)
    counts = np.where(used, 1.0, 1e-3)
    sums = counts[..., None] * rng.normal(size=(*codes, 16))
    new_sums = factor * sums + (1 - factor) * used[..., None] * rng.normal(size=sums.shape)
    order = rng.permutation(sums.ndim)
    arrays = {
        "sums": (sums.transpose(order), new_sums.transpose(order)),
        "counts": (counts, factor * counts + (1 - factor) * used),
        "weights": (sums, sums + 0.1 * counts[..., None] * rng.normal(size=sums.shape)),
    }
    assert sums_among(arrays) == {"sums"}


@pytest.mark.parametrize("factor", [0.9, 0.99, 0.9999])
@pytest.mark.parametrize("seed", SEEDS)
def test_dead_channels_and_their_scales_under_weight_decay_are_no_moving_sums(seed, factor):
    alive = rows(0.7, seed)
    scales = np.ones(SHAPE[0])
    arrays = {
        "weights": (normal(seed, 0), factor * normal(seed, 0) + 0.1 * alive * normal(seed, 1)),
        "scales": (scales, factor * scales + 0.03 * (alive * normal(seed, 2))[:, 0]),
    }
    outweighs_training = factor == 0.9  # then the array could as well be a moving average
    assert sums_among(arrays) == ({"weights"} if outweighs_training else set())


@pytest.mark.parametrize(("verdict", "exact"), [(Fragility.NONE, ""), (Fragility.LINE, "a"), (Fragility.ENTRIES, "ab")])
def test_a_small_line_costs_only_its_own_array(verdict, exact):
    shapes = {"a": (128, 128), "b": (128, 128), "c": (64, 256)}
    assert unquantised_arrays(shapes, shapes, lambda name: verdict if name == "a" else Fragility.NONE) == set(exact)
