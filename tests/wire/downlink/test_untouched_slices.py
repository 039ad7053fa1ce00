"""A change leaves the slices as they are that the model has not changed."""

import numpy as np
import pytest
import torch
from flwr.app import Array

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.downlink.records import change_record, read_change
from flwr_robustcomp.wire.downlink.replica import Replica
from tests.support.federation import noise

SHAPE = (40, 3, 51)


def advance(dtype=torch.float32, *, is_pruned=False):
    before = torch.from_numpy(noise(0, shape=SHAPE)).to(dtype)
    after = before + torch.from_numpy(noise(1, shape=SHAPE)).to(dtype)
    after[:, 1] = before[:, 1]
    after[..., ::7] = before[..., ::7]
    if is_pruned:
        after[::3, 0, 1] = 0
    replica = Replica.of(1, {"w": before})
    return replica, after, replica.towards({"w": after}, {"w": Arraywise()})


@pytest.mark.parametrize("is_pruned", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16], ids=str)
def test_both_sides_keep_them_bit_for_bit(dtype, is_pruned):
    replica, after, moved = advance(dtype, is_pruned=is_pruned)
    received = read_change({"w": change_record(moved.change, 2)["2:w"]}, replica).arrays["w"]
    assert received.equal(moved.replica.arrays["w"]) and not received.equal(after)
    assert received[:, 1].equal(after[:, 1]) and received[..., ::7].equal(after[..., ::7])
    assert received[::3, 0, 1].any() != is_pruned


@pytest.mark.parametrize("length", [0, 6, 8])
def test_a_mask_of_another_length_is_refused(length):
    replica, _, moved = advance()
    bare, _ = wire.zeros.detached(change_record(moved.change, 2)["2:w"], wire.zeros.UNTOUCHED_FORMAT)
    with pytest.raises(WireError, match="mask of slices"):
        read_change({"w": wire.zeros.attached(bare, bytes(length), wire.zeros.UNTOUCHED_FORMAT)}, replica)


def test_a_dense_array_takes_no_mask():
    replica, *_ = advance()
    with pytest.raises(WireError):
        read_change({"w": wire.zeros.attached(Array(np.zeros(SHAPE, "f4")), bytes(7), wire.zeros.UNTOUCHED_FORMAT)}, replica)
