"""One basis for all replies, and rows that nobody touches stay as they are."""

import hashlib
import math

import numpy as np
import pytest
import torch
from flwr.app import Array

from flwr_robustcomp import Drive, kernels, wire
from flwr_robustcomp.compressors.packing.packing import keeping_zeros
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.filters.rules import Mean, Median, TrimmedMean

SHAPES = [(700, 24), (5,), (3, 5000), (40, 3, 3), (4096,), (900, 1), (), (256, 32)]
DTYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16]


def federation(seed, nodes=1, dtype=torch.float32):
    """Return a compressor for a drawn model, updates with zeros of all kinds, and the rows that each touches."""
    rng = np.random.default_rng(seed)
    shapes = [SHAPES[i] for i in rng.integers(len(SHAPES), size=rng.integers(2, 6))]
    shares, updates, touched = rng.choice([0, 0.03, 0.2, 0.7, 1], len(shapes)), [], []
    for _ in range(nodes):
        arrays = []
        for shape, share in zip(shapes, shares, strict=True):
            rows = shape[0] if len(shape) > 1 else 1
            size = (rows, math.prod(shape) // rows)
            arrays.append(rng.standard_normal(size) * (rng.random(size) < 0.6) * (rng.random((rows, 1)) < share))
        updates.append(torch.from_numpy(np.concatenate([array.ravel() for array in arrays])).to(dtype))
        touched.append(np.concatenate([np.repeat(array.any(axis=1), array.shape[1]) for array in arrays]))
    drive = Drive(seed=seed, unbiased_scale=seed % 3 == 0).for_round(2)
    return keeping_zeros(drive, shapes), updates, torch.from_numpy(np.array(touched))


def received(q, x, sender=None):
    sender = sender or q
    return wire.read_packed(wire.pack(sender.compress(x), sender), q, tuple(x.shape), x.dtype)


@pytest.mark.parametrize("seed", range(40))
def test_a_reply_keeps_untouched_rows_and_loses_about_as_much_as_drive(seed):
    q, (x,), (touched,) = federation(seed, dtype=DTYPES[seed % 4])
    decoded = q.decode(received(q, x))
    assert not decoded[~touched].any()
    plain = q.values.decode(q.values.compress(x))
    assert (decoded.double() - x).norm() <= (plain.double() - x).norm() * 1.1
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    q.subtract(residual := wide[None].clone(), [q.compress(x)])
    assert torch.equal(residual[0], wide - decoded)


@pytest.mark.parametrize("seed", range(12))
def test_an_aggregate_moves_no_row_that_no_counted_reply_touches(seed):
    q, updates, touched = federation(seed, nodes=5)
    payloads = [received(q, x) for x in updates]
    dropped = received(q, torch.ones_like(updates[0]))
    for rule in (Mean(), TrimmedMean(), Median()):
        rule.combine(out := torch.zeros_like(updates[0]), q, [*payloads, dropped], np.eye(6)[:5], 1)
        assert not out[~touched.any(dim=0)].any()


@pytest.mark.parametrize("seed", range(12))
def test_filters_see_the_vectors_that_are_added(seed):
    q, updates, _ = federation(seed, nodes=5, dtype=torch.float64)
    payloads = [received(q, x) for x in updates]
    payloads.append(received(q, torch.ones_like(updates[0])))  # with it the union masks nothing
    gram, weights = q.inner_products(payloads), np.random.default_rng(seed).standard_normal(6)
    q.accumulate(total := torch.zeros_like(updates[0]), payloads, weights.tolist())
    np.testing.assert_allclose(q.dot(payloads, total), gram @ weights, rtol=1e-9, atol=1e-9)
    np.testing.assert_allclose([q.norm(payload) ** 2 for payload in payloads], gram.diagonal())
    assert float(total.square().sum()) == pytest.approx(weights @ gram @ weights)


@pytest.mark.parametrize("entries", [1, 2, 3, 16, 800])
def test_sparse_chunks_keep_their_delta_on_few_equal_entries(entries):
    x = (torch.arange(4096) < entries).float().reshape(512, 8)
    deltas = [keeping_zeros(Drive(seed=seed)).measured_delta(x) for seed in range(30)]
    assert np.mean(deltas) >= keeping_zeros(Drive()).delta_of(x.shape) == 0.25


def test_scattered_zeros_travel_as_plain_drive():
    x = torch.arange(6000.0).reshape(3, 2000) % 3
    q = keeping_zeros(Drive())
    assert wire.pack(q.compress(x), q) == wire.pack(Drive().compress(x), Drive())


@pytest.mark.parametrize(("width", "share"), [(32, 0.01), (384, 0.02), (64, 0.1)])
def test_untouched_rows_cost_almost_nothing(width, share):
    rng = np.random.default_rng(0)
    x = torch.from_numpy(rng.standard_normal((5000, width)) * (rng.random((5000, 1)) < share)).float()
    assert 8 * len(keeping_zeros(Drive()).compress(x).body) < 5.5 * int(x.count_nonzero())


def test_a_frozen_array_costs_a_few_bytes():
    x = torch.cat([torch.zeros(1024 * 1024), torch.arange(1.0, 8193.0)])
    size = len(keeping_zeros(Drive(), [(1024, 1024), (8192,)]).compress(x).body)
    assert size <= Drive().body_size(8192, x.dtype) + 10


@pytest.mark.parametrize("target", kernels.available())
def test_bytes_and_values_of_version_1(target):
    x = (torch.arange(700.0 * 24).reshape(700, 24) * 37) % 101 - 50
    x[(torch.arange(700) < 350) & (torch.arange(700) % 40 > 0)] = x[510:690] = 0  # sparse, full and empty chunks
    with kernels.using(target):
        q = keeping_zeros(Drive(seed=3).for_round(5))
        array = wire.pack(q.compress(x), q)
        reader, payload = wire.unpack_trusted(array)
        digest = hashlib.sha256(array.data + reader.decode(payload).numpy().tobytes()).hexdigest()[4:16]
    assert (array.stype, payload.scalars[-1], digest) == ("robustcomp/masked-drive/1", True, "d34b86bb07e9")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_changed_bytes_are_refused_or_decode_within_their_norm(seed):
    q, (x,), _ = federation(seed, dtype=DTYPES[seed % 4])
    array, rng, refused = wire.pack(q.compress(x), q), np.random.default_rng(seed), 0
    for attempt in range(80):
        data = bytearray(array.data)
        place = int(rng.integers(len(data) if attempt % 2 else min(len(data), 60)))
        data[place : place + int(rng.choice([0, 1, 1, 1, 9999]))] = rng.bytes(1)
        try:
            payload = wire.read_packed(Array(array.dtype, array.shape, array.stype, bytes(data)), q, array.shape, x.dtype)
        except WireError:
            refused += 1
        else:
            assert float(q.decode(payload).double().abs().max()) <= 1.01 * q.norm(payload) < math.inf
    assert refused
