"""One reader reads all payloads of a vector in a round: what came before changes nothing."""

from __future__ import annotations

import copy
import pickle

import numpy as np
import pytest
import torch
from flwr.app import Array
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import Arraywise, wire
from flwr_robustcomp.compressors import QSGD, Compressor, Drive, L1Sign, Payload, TopK
from flwr_robustcomp.compressors.coding.values import round_to
from flwr_robustcomp.compressors.packing.packing import keeping_zeros
from flwr_robustcomp.errors import WireError

SHAPE = (23,)


def _read(reader: wire.PackedReader, array: Array) -> Payload | str:
    try:
        return reader.read(array)
    except WireError as error:
        return str(error)


@pytest.mark.parametrize("compressor", [L1Sign(), Drive(), TopK(k=3)], ids=lambda one: one.name)
@given(seeds=st.lists(st.integers(0, 9), min_size=1, max_size=6), data=st.data())
def test_each_array_is_read_as_if_it_were_the_first(compressor: Compressor, seeds: list[int], data: st.DataObject) -> None:
    sent = keeping_zeros(compressor, [SHAPE])
    reader = wire.PackedReader(sent, SHAPE, torch.float32)
    for seed in seeds:
        x = torch.from_numpy(np.random.default_rng(seed).standard_normal(SHAPE[0], dtype=np.float32))
        x[: seed // 2] = 0  # a vector with zeros travels under another name
        array = copy.copy(wire.pack(sent.compress(x), sent))
        fault = data.draw(st.sampled_from(["none", "stype", "dtype", "shape", "length", "bytes"]))
        if fault == "stype":
            array.stype = "robustcomp/sign/1"
        elif fault == "dtype":
            array.dtype = "float64"
        elif fault == "shape":
            array.shape = (24,)
        elif fault == "length":
            array.data = array.data[:-1]
        elif fault == "bytes":
            array.data = b"\xff" * len(array.data)
        found = _read(reader, array)
        assert found == _read(wire.PackedReader(sent, SHAPE, torch.float32), array)
        assert isinstance(found, str) == (fault != "none")


@given(st.floats())
def test_a_scale_is_rounded_as_a_tensor_is(value: float) -> None:
    rounded = float(torch.tensor(value, dtype=torch.float64).to(torch.float32))
    assert np.array_equal(round_to(value, torch.float32), rounded, equal_nan=True)


def test_a_payload_that_was_read_can_be_pickled_and_copied() -> None:
    sent = L1Sign()
    read = wire.PackedReader(sent, (9,), torch.float32).read(wire.pack(sent.compress(torch.arange(9.0)), sent))
    for again in (pickle.loads(pickle.dumps(read)), copy.deepcopy(read)):
        assert again == read and type(again.body) is bytes


@pytest.mark.parametrize(("node", "server"), [(QSGD(bucket=None), QSGD()), (Arraywise(2), Arraywise(4))], ids=repr)
def test_other_parameters_than_the_configured_ones_are_refused(node, server):
    array = wire.pack(node.compress(torch.ones(SHAPE), np.random.default_rng(0)), node)
    with pytest.raises(WireError, match="must be"):
        wire.read_packed(array, server, SHAPE, torch.float32)
