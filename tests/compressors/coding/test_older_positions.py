"""Forms that are read and no longer written: positions and signs of payloads of older versions."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from flwr.app import Array
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Compressor, SparseTernary, TopK
from flwr_robustcomp.compressors.coding.legacy import (
    read_older_positions,
    read_older_signs,
    write_older_positions,
    write_older_signs,
)
from flwr_robustcomp.compressors.coding.positions import Coding, largest_size
from flwr_robustcomp.errors import WireError


@given(bits=st.lists(st.booleans(), min_size=1, max_size=300), coding=st.sampled_from(["entropy", "fixed"]))
def test_every_subset_comes_back(bits: list[bool], coding: Coding) -> None:
    index = np.flatnonzero(bits).astype(np.int64)
    if index.size:
        data = write_older_positions(index, len(bits), coding)
        assert len(data) <= largest_size(index.size, len(bits), coding)
        assert np.array_equal(read_older_positions(data, index.size, len(bits), coding), index)


def test_each_code_wins_somewhere() -> None:
    rng = np.random.default_rng(0)
    used = {
        write_older_positions(np.sort(rng.choice(20_000, k, replace=False)).astype(np.int64), 20_000, "entropy")[0]
        for k in (20, 2_000, 7_000, 10_000)
    }
    assert used == {0, 1, 2}


@given(noise=st.binary(max_size=40), k=st.integers(1, 60), d=st.integers(60, 300))
def test_noise_is_refused_or_canonical(noise: bytes, k: int, d: int) -> None:
    try:
        index = read_older_positions(noise, k, d, "entropy")
    except WireError:
        return
    assert write_older_positions(index, d, "entropy") == noise


@given(bits=st.lists(st.booleans(), min_size=1, max_size=200), rest=st.binary(max_size=3))
def test_signs_come_back(bits: list[bool], rest: bytes) -> None:
    positive, left = read_older_signs(write_older_signs(np.array(bits)) + rest, len(bits))
    assert positive.tolist() == bits and left == rest


@given(noise=st.binary(max_size=30), count=st.integers(0, 9), length=st.integers(0, 9), k=st.integers(1, 60))
def test_noisy_signs_are_refused_or_canonical(noise: bytes, count: int, length: int, k: int) -> None:
    body = bytes([count, 0, 0, 0, length, 0, 0, 0]) + noise
    try:
        positive, rest = read_older_signs(body, k)
    except WireError:
        return
    assert write_older_signs(positive) + rest == body


@pytest.mark.parametrize("compressor", [TopK(k=3), SparseTernary(k=3)], ids=repr)
def test_a_changed_payload_of_an_older_version_is_refused(compressor: Compressor) -> None:
    array = wire.pack(compressor.compress(torch.arange(9.0)), compressor)
    stype = wire.stype_of(compressor, compressor.older_versions[0])
    for size in range(len(array.data)):
        with pytest.raises(WireError):
            wire.read_packed(Array("float32", (9,), stype, array.data[:size]), compressor, (9,), torch.float32)
