"""`Arraywise` on whole models. The contract suite's vectors are so short that they travel exactly."""

import hashlib
import math
import tempfile
from dataclasses import replace

import numpy as np
import pytest
import torch

from flwr_robustcomp import Arraywise, ConfigurationError, WireError, kernels, wire
from flwr_robustcomp.compressors.columns import runs_of
from flwr_robustcomp.compressors.payload import DTYPES

SHAPES = ((70, 100), (7,), (1500,), (), (300, 41), (4, 8, 8, 8))
SIZES = [math.prod(shape) for shape in SHAPES]


def compressor(bits=2, shapes=SHAPES):
    return Arraywise(bits, seed=3).for_round(5).for_shapes(shapes)


def update(seed, *, orders=0, sparse=False, dtype=torch.float32):
    rng = np.random.default_rng(seed)
    arrays = [np.array(rng.standard_t(4, shape) * 10.0 ** rng.uniform(-orders, orders)) for shape in SHAPES]
    if sparse:
        arrays[0][rng.random(70) < 0.5] = arrays[2][:] = arrays[4][: rng.integers(100, 299)] = 0
    return torch.from_numpy(np.concatenate([array.ravel() for array in arrays])).to(dtype)


def received(sender, x, reader=None):
    return wire.read_packed(wire.pack(sender.compress(x), sender), reader or sender, tuple(x.shape), x.dtype)


@pytest.mark.parametrize(("bits", "error"), [(1, 0.571), (2, 0.135), (3, 0.039), (4, 0.0117)])
@pytest.mark.parametrize("seed", range(3))
def test_each_array_arrives_whole_with_an_error_of_its_own_scale(bits, error, seed):
    q, x = compressor(bits), update(seed, orders=9)
    payload = received(q, x)
    decoded = q.decode(payload).double().split(SIZES)
    for sent, got in zip(x.double().split(SIZES), decoded, strict=True):
        assert got @ sent / (sent @ sent) == pytest.approx(1, abs=0.01)
        assert (got - sent).square().sum() <= (1.25 * error * (sent @ sent) if len(sent) > 1024 else 0)
    np.testing.assert_allclose(q.array_norms(payload), [array.norm() for array in decoded], rtol=1e-5)
    assert 8 * len(payload.body) < (bits + 0.15) * len(x)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("spikes", [1, 2, 3, 4, 16, 2048])
def test_delta_holds_for_vectors_that_rotate_badly(bits, spikes):
    x = (torch.arange(2048) < spikes).float()
    for q in (Arraywise(bits), Arraywise(bits).for_feedback()):
        assert np.mean([q.for_round(t).measured_delta(x) for t in range(20)]) >= q.delta(2048) > 0


@pytest.mark.parametrize("dtype", DTYPES.values())
def test_untouched_rows_stay_zero_and_chosen_arrays_are_exact(dtype):
    q, xs = compressor(), [update(seed, sparse=True, dtype=dtype) for seed in range(3)]
    payloads = [received(q.with_exact([5]), x, q) for x in xs]
    for x, payload in zip(xs, payloads, strict=True):
        assert not q.decode(payload)[x == 0].any() and torch.equal(q.decode(payload)[-2048:], x[-2048:])
        assert (q.decode(payload) - x).double().norm() < 0.4 * x.double().norm()
    total = torch.zeros(sum(SIZES))
    q.accumulate(total, [*payloads, q.compress(update(9, dtype=dtype))], [1, 1, 1, 0])
    touched = torch.stack(xs).any(dim=0)
    assert not total[~touched].any() and total.count_nonzero() > 0.99 * touched.sum()
    assert len(q.compress(torch.zeros_like(xs[0])).body) < 16


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
def test_packed_arithmetic_is_that_of_the_decoded_vectors_in_every_form(bits):
    q = compressor(bits)
    senders = [q, q.with_exact([0]), q.with_exact(range(6)), q]
    payloads = [received(sender, update(seed), q) for seed, sender in enumerate(senders)]
    rows, x = q.decompress_rows(payloads).double().numpy(), update(99)
    np.testing.assert_allclose(q.inner_products(payloads), rows @ rows.T, atol=0.05)
    np.testing.assert_allclose(q.dot(payloads, x), rows @ x.numpy(), atol=0.05)
    np.testing.assert_allclose([q.norm(payload) for payload in payloads], np.linalg.norm(rows, axis=1), rtol=1e-5)
    by_array = np.random.default_rng(0).random((len(rows), len(SHAPES)))
    for weights, factors in ((by_array[:, 0].tolist(), by_array[:, :1]), (by_array, np.repeat(by_array, SIZES, axis=1))):
        total = torch.ones(sum(SIZES))
        q.accumulate(total, payloads, weights)
        np.testing.assert_allclose(total, 1 + (factors * rows).sum(axis=0), atol=1e-4)


@pytest.mark.parametrize("seed", range(4))
def test_no_sum_is_longer_than_the_filters_see_it(seed):
    q = compressor()
    senders = [q, q, q.with_exact([4]), q]
    payloads = [received(sender, update([seed, i], sparse=True), q) for i, sender in enumerate(senders)]
    gram, total = q.inner_products(payloads), torch.zeros(sum(SIZES))
    q.accumulate(total, payloads, [1.0] * 4)
    np.testing.assert_allclose(np.sqrt(gram.diagonal()), [q.norm(payload) for payload in payloads], rtol=1e-5)
    assert 0.8 * gram.sum() < total.square().sum() <= gram.sum()


def test_a_large_array_needs_no_file_and_can_be_sketched(monkeypatch):
    monkeypatch.delattr(tempfile, "TemporaryFile")
    x = torch.from_numpy(np.random.default_rng(0).standard_normal((700, 999), np.float32))
    x[250:300] = 0
    q = compressor(shapes=())
    payloads, total = [received(q, x)] * 16, torch.zeros(x.numel())
    q.accumulate(total, payloads, [1 / 16] * 16)
    torch.testing.assert_close(total, q.decode(payloads[0]))
    assert not total[x.ravel() == 0].any() and (total - x.ravel()).norm() < 0.4 * x.norm()
    sketched = q.inner_products(payloads, np.arange(0, runs_of(x.numel()), 9))
    np.testing.assert_allclose(sketched, q.inner_products(payloads), rtol=0.03)


@pytest.mark.parametrize(("dtype", "peak"), [("float32", 1e-42), ("float32", 3e38), ("float64", 1e-300), ("float16", 6e4)])
def test_extreme_arrays_travel_exactly(dtype, peak):
    x = (torch.linspace(-1, 1, 2000, dtype=torch.float64) * peak).to(DTYPES[dtype])
    assert torch.equal(Arraywise().decode(received(Arraywise(), x)), x)


@pytest.mark.parametrize("target", kernels.available())
def test_golden_bytes_and_values_with_every_kernel(target):
    x, digest = torch.arange(sum(SIZES)).square().remainder(1009).sub(500).float(), hashlib.sha256()
    x[:4200] = 0
    with kernels.using(target):
        for q in (compressor(bits).with_exact([2]) for bits in (1, 2, 3, 4)):
            digest.update(wire.pack(q.compress(x), q).data + q.decode(q.compress(x)).add(0).numpy().tobytes())
    assert digest.hexdigest()[:16] == "198af21a5a6e2112"


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
def test_every_kernel_rounds_and_decodes_to_the_same_bits(bits, dtype):
    x, q, results = (
        torch.from_numpy(np.random.default_rng(bits).standard_t(2, 4 * 4096 + 2500)).to(dtype),
        Arraywise(bits),
        set(),
    )
    x[:4096], x[4096:8192] = 0, 1e-38  # blocks that send nothing; a replica's digest sees the signs of their zeros
    for target in kernels.available():
        with kernels.using(target):
            results.add(((payload := q.compress(x)).body, q.decode(payload).numpy().tobytes()))
    assert len(results) == 1


def test_other_parameters_and_impossible_numbers_are_refused():
    q, x = compressor(), update(0)
    for other in (compressor(3), q.for_round(6), compressor(shapes=())):
        with pytest.raises(WireError, match="as configured"):
            received(other, x, q)
    payload = Arraywise().compress(x[:2048])
    for norm in (-1.0, -0.0, 0.0, math.nan, 3e38):
        with pytest.raises(WireError, match="norm"):
            Arraywise().check(replace(payload, body=np.float32(norm).tobytes() + payload.body[4:]))
    for bits in (0, 5, True, 1.5, 1 / 64):
        with pytest.raises(ConfigurationError, match="bits"):
            Arraywise(bits)
    for place in (0, 7001):
        with pytest.raises(ConfigurationError, match="finite"):
            q.compress(x.index_fill(0, torch.tensor(place), math.nan))


def test_the_size_of_a_quantised_model_is_known():
    assert compressor().quantised_size([sum(SIZES)], torch.float32) == len(compressor().compress(update(0)).body)


def test_an_exact_array_cannot_be_listed_twice():
    q = compressor(shapes=[(2048,), (2048,)])
    form = q.form(q.compress(torch.ones(4096)))
    scalars, body = form.write(form.encode(np.ones(4096, np.float32), exact=[0, 1]))
    assert list(form.read(scalars, body).exact) == [0, 1]
    with pytest.raises(WireError, match="ascending"):
        form.read(scalars, bytes(8) + body[8:])
