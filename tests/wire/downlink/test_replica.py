"""The replica: both sides hold the same bits, and it follows the model."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.wire.downlink.records import Header, Held, change_record, read_change, read_changes
from flwr_robustcomp.wire.downlink.replica import Added, Replaced, Replica

LOSSY = ("conv.weight", "half", "brain", "double")


def _model(seed: int, scale: float = 1.0) -> dict[str, Tensor]:
    """Return arrays of every kind that a model can have."""
    rng = generator(seed, "model")

    def draw(*shape: int) -> Tensor:
        return torch.from_numpy(np.asarray(scale * rng.standard_normal(shape)))

    return {
        "conv.weight": draw(60, 3, 5, 5).float(),
        "conv.bias": draw(6).float(),
        "bn.running_mean": draw(6).float(),
        "bn.count": torch.tensor(seed),
        "half": draw(700, 7).half(),
        "brain": draw(9000).bfloat16(),
        "double": draw(5000).double(),
        "scalar": draw().float(),
        "empty": torch.zeros(0, 3),
        "nothing": torch.from_numpy(np.empty(0, np.float32)),  # with a stride of 0, as every empty vector that was received
        "mask": draw(5) > 0,
    }


def _sent(change: dict[str, Added | Replaced], base: Held, target: Held, replica: Replica) -> Replica:
    """Return what a node makes of a change, through the bytes that travel."""
    record = change_record(change, target.version)
    header = Header.read(Header.between("arrays", base, target).record())
    (arrays,) = read_changes(record, header)
    return read_change(arrays, replica)


@pytest.mark.slow
@given(st.integers(0, 2**32), st.lists(st.integers(1, 4), min_size=1, max_size=6))
def test_a_node_holds_the_servers_bits(seed: int, widths: list[int]) -> None:
    server = node = Replica.of(1, _model(seed))
    for version, bits in enumerate(widths, start=2):
        change, server, _ = server.towards(_model(seed + version), dict.fromkeys(LOSSY, Arraywise(bits).for_round(version)))
        node = _sent(change, Held(version=version - 1), Held(version=version), node)
        assert node.digest == server.digest
        for name, array in server.arrays.items():
            assert torch.equal(array, node.arrays[name]), name
    assert [(t.dtype, t.shape) for t in node.arrays.values()] == [(t.dtype, t.shape) for t in _model(0).values()]


@pytest.mark.parametrize("bits", [1, 2, 4])
def test_it_follows_a_model_that_stands_still(bits: int) -> None:
    model, replica, lags = _model(3), Replica.of(1, _model(2)), []
    for version in range(2, 13):
        compressor = Arraywise(bits).for_feedback().for_round(version)
        _, replica, gap = replica.towards(model, dict.fromkeys(("conv.weight", "double"), compressor))
        lags.append(gap)
    assert lags[-1] < 0.05 * lags[0]
    assert torch.equal(replica.arrays["bn.running_mean"], model["bn.running_mean"]), "what is replaced is exact"


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("rung", [Arraywise(), Arraywise().within(Subspace(4, 3, by_array=(4,)))], ids=str)
def test_an_advance_has_the_replica_of_a_node_and_its_distance(rung: Arraywise, dtype: torch.dtype) -> None:
    before, step = torch.from_numpy(generator(0, "model").standard_normal((2, 90, 101)))
    step[20:70] = 0
    before[30:40] = -0.0
    model = _model(1) | {"large": (before - step / 8).to(dtype)}
    old = Replica.of(1, _model(0) | {"large": before.to(dtype)})
    change, replica, gap = old.towards(model, {"large": rung})
    assert isinstance(change["large"], Added)
    assert _sent(change, Held(version=1), Held(version=2), old).digest == replica.digest
    assert gap == pytest.approx(float(model["large"].double().dist(replica.arrays["large"].double())), rel=1e-6)


def test_an_array_that_a_change_would_overflow_is_replaced() -> None:
    largest = torch.full((4096,), torch.finfo(torch.float16).max, dtype=torch.float16)
    below = largest - 32 * torch.from_numpy(generator(0, "model").integers(9, size=4096))
    change, replica, gap = Replica.of(1, {"w": below}).towards({"w": largest}, {"w": Arraywise()})
    assert (type(change["w"]), gap) == (Replaced, 0) and replica.arrays["w"].equal(largest)


def test_what_is_the_same_is_not_sent() -> None:
    model = _model(1)
    replica = Replica.of(1, model)
    assert replica.towards(model, dict.fromkeys(LOSSY, Arraywise())).change == {}
    moved = {**model, "conv.weight": model["conv.weight"] + 1}
    assert [*replica.towards(moved, dict.fromkeys(LOSSY, Arraywise())).change] == ["conv.weight"]


def test_what_cannot_be_packed_replaces() -> None:
    model = _model(1)
    replica = Replica.of(1, model)
    broken = {**model, "conv.weight": model["conv.weight"] * math.inf}
    change = replica.towards(broken, dict.fromkeys(LOSSY, Arraywise())).change
    assert isinstance(change["conv.weight"], Replaced)
    huge = {**model, "double": torch.full((5000,), 1.7e308, dtype=torch.float64)}
    opposite = replica.after({"double": -huge["double"].numpy()})
    assert isinstance(opposite.towards(huge, dict.fromkeys(LOSSY, Arraywise())).change["double"], Replaced), (
        "the difference overflows"
    )


@pytest.mark.parametrize("what", ["name", "shape", "dtype"])
def test_a_change_of_another_model_is_refused(what: str) -> None:
    replica = Replica.of(1, {"w": torch.zeros(64)})
    tensor = torch.zeros(65) if what == "shape" else torch.zeros(64, dtype=torch.float64 if what == "dtype" else torch.float32)
    with pytest.raises(WireError, match="array 'v'" if what == "name" else "array 'w' must be"):
        replica.after({"v" if what == "name" else "w": tensor.numpy()})


def test_the_digest_is_of_content_and_version() -> None:
    one, other = Replica.of(1, {"w": torch.zeros(64)}), Replica.of(1, {"w": torch.full((64,), 1e-40)})
    renamed, half = Replica.of(1, {"v": torch.zeros(64)}), Replica.of(1, {"w": torch.zeros(64).half()})
    assert len({one.digest, other.digest, renamed.digest, half.digest, Replica.of(2, one.arrays).digest}) == 5


def test_the_digest_is_what_it_was() -> None:
    """Nodes keep replicas over releases: a digest that changes makes all of them ask anew."""
    values = torch.from_numpy(np.arange(64, dtype=np.float32) / 8 - 4).reshape(8, 8)
    replica = Replica.of(3, {"w": values, "n": torch.tensor(7)})
    assert replica.digest == "x851c07947af92bd"
