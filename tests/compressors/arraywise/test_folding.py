"""`Arraywise` below one bit: its variance, its delta, its bytes, and the queries on folded payloads."""

import hashlib
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.app import Array

from flwr_robustcomp import Arraywise, ByShape, ConfigurationError, NonZeros, Packing, kernels, wire
from flwr_robustcomp.compressors.arraywise.folding import LIFETIME, PACE, Folding, Subspace
from flwr_robustcomp.compressors.by_array import Clipping, PackedArrays
from flwr_robustcomp.compressors.implicit_gram import ImplicitGram, rough_dots
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.randomness import integer_gaussians
from tests.support.clipped_sums import write_clipped
from tests.support.effort import effort

SHAPES = ((150, 1001), (7,), (1100, 66), (70_001,), (64, 64, 3, 3))
D = sum(map(math.prod, SHAPES))
Q = Arraywise(0.25, seed=3).for_round(5).for_shapes(SHAPES)
OFFER = Subspace(8, 5, by_array=(8, 1, 4, 2, 2))
SQUARE = (512, 512)


def gaussian(seed, shape=D):
    return torch.from_numpy(np.random.default_rng(seed).standard_normal(shape, np.float32))


def hard_matrix(seed):
    rng = np.random.default_rng(seed)
    x = gaussian(seed, SQUARE)
    return [x, x**5, torch.ones(SQUARE), x * torch.from_numpy(rng.random(SQUARE) < 0.001), x * x[:, :1] ** 4][seed % 5]


def round_trips(q, x, count):
    independent = [q._with("seed", 1000 * q.seed + draw) for draw in range(count)]
    return torch.stack([q.decompress(q.compress(x)) for q in independent])


def relative_square(error, x):
    return float(error.square().mean() / x.square().mean())


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_the_update_is_unbiased_and_its_variance_is_within_omega(seed):
    q, x = Arraywise([0.5, 0.3, 0.25, 0.125][seed % 4], seed), hard_matrix(seed)
    errors = round_trips(q, x, 32) - x
    variance = relative_square(errors, x)
    assert 0.9 * (q.folds - 1) <= variance <= q.omega(x.numel())
    assert relative_square(errors.mean(dim=0), x) <= 1.3 * variance / 32
    assert q.delta(x.numel()) is None


@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_under_error_feedback_it_contracts_by_delta(seed):
    q, x = Arraywise([0.5, 0.3, 0.25, 0.125][seed % 4], seed).for_feedback(), hard_matrix(seed)
    assert q.delta(x.numel()) <= 1 - relative_square(round_trips(q, x, 8) - x, x) <= 1.1 / q.folds


@pytest.mark.parametrize("bits", [0.5, 0.25, 0.1, 1 / 32])
def test_a_large_array_takes_the_bits_and_a_small_one_keeps_two(bits):
    q, large, small = Arraywise(bits), gaussian(0, (1024, 1280)), gaussian(0, (48, 64))
    assert 8 * len(q.compress(large).body) / large.numel() == pytest.approx(bits, rel=0.01)
    assert len(q.compress(large).body) == q.quantised_size(large.shape, large.dtype)
    assert q.decompress(q.compress(small)).equal(Arraywise().decompress(Arraywise().compress(small)))


@pytest.mark.parametrize("age", [0, 1, 4, LIFETIME])
def test_one_sign_in_eight_is_renewed_in_each_phase(age):
    then, now = (Folding((SQUARE,), 0, Subspace(8, phase, by_array=(8,))) for phase in (3, 3 + age))
    x = then.sketch(gaussian(0, math.prod(SQUARE)).numpy())
    assert np.square(now.fold(x)).sum() / np.square(x).sum() == pytest.approx(1 - age / LIFETIME, abs=0.01)


@pytest.mark.parametrize("target", kernels.available())
@pytest.mark.parametrize("shape", [(12_000, 32), (32, 12_000)])
def test_the_rows_have_signs_of_their_own_in_either_layout(shape, target):
    with kernels.using(target):
        sketched = Folding((shape,), 0, Subspace(8, 3, by_array=(8,))).sketch(np.ones(math.prod(shape))).reshape(shape)
    assert len(np.unique(sketched, axis=0)) > 0.9 * len(sketched)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("width", [61, 64, 127, 128, 256, 389])
def test_every_target_folds_and_unfolds_to_the_same_bits(width, dtype):
    folding = Folding(((33, width), (5,)), 1, Subspace(4, 3, by_array=(4, 1)))
    x = gaussian(width, 33 * width + 5).numpy().astype(dtype)
    x[:width] = x[-1] = -0.0
    results = set()
    for target in kernels.available():
        with kernels.using(target):
            folded, added = folding.fold(x), np.zeros_like(x)
            folding.add_unfolded(added, folded)
            assert folding.unfold(folded).tobytes() == added.tobytes()
            folding.add_unfolded(added, folded)
        results.add(folded.tobytes() + added.tobytes())
    assert len(results) == 1


@pytest.mark.parametrize("seed", range(effort(4, 60)))
def test_the_noise_of_a_repeated_update_cancels_after_k_renewals(seed):
    rng = np.random.default_rng(seed)
    shape, k, first = tuple(rng.integers(50, 300, 2).tolist()), 2 ** (1 + seed % 5), int(rng.integers(1000))
    x = gaussian(seed, math.prod(shape)).numpy()
    foldings = [Folding((shape,), seed, Subspace(k, first + PACE * round_, by_array=(k,))) for round_ in range(2 * k)]
    np.testing.assert_allclose(np.mean([folding.sketch(x) for folding in foldings], axis=0), x, atol=1e-4)


@pytest.mark.parametrize("earlier", [1, 4, 8, 16])
def test_momentum_carries_over_whatever_its_folds_were(earlier):
    x = gaussian(0, math.prod(SQUARE)).numpy()
    then, now = (
        Folding((SQUARE,), 0, Subspace(16, 3, by_array=(earlier,))),
        Folding((SQUARE,), 0, Subspace(16, 4, by_array=(8,))),
    )
    carried = now.unfold(now.carry(then.sketch(2 * x), 0, now.fold(x, unbiased=[0])))
    assert carried @ x / (x @ x) == pytest.approx(2, rel=0.1)
    assert np.linalg.norm(carried) < 1.2 * np.linalg.norm(now.sketch(2 * x))


@pytest.mark.parametrize("seed", range(effort(10, 200)))
def test_folding_takes_no_more_bytes_than_two_bits_but_for_its_header(seed):
    rng = np.random.default_rng(seed)
    x = gaussian(seed, tuple(rng.permutation([rng.integers(1, 20), rng.integers(100, 1000)])))
    assert len(Arraywise(float(rng.uniform(1 / 32, 1))).compress(x).body) <= len(Arraywise().compress(x).body) + 10


@pytest.mark.parametrize("target", kernels.available())
@pytest.mark.parametrize(
    ("dtype", "digest"),
    [
        (torch.float32, "2e38d2aeb85276b3"),
        (torch.float64, "f98b48d0f0f92859"),
    ],
)
def test_the_bytes_and_the_decoded_values_are_the_same_everywhere(target, dtype, digest):
    x = torch.from_numpy(integer_gaussians(0, D)).to(dtype) / 2**16
    x[1001:9009] = 0
    with kernels.using(target):
        array = wire.pack(Q.for_offer(OFFER).with_exact([4]).compress(x), Q)
        decoded = Q.decompress(wire.read_packed(array, Q, (D,), dtype))
    assert array.stype == "robustcomp/arraywise/3"
    assert hashlib.sha256(array.data + decoded.numpy().tobytes()).hexdigest()[:16] == digest
    assert not decoded[1001:9009].view(torch.uint8).any()
    assert decoded[-36_864:].equal(x[-36_864:])


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
def test_the_largest_finite_update_gives_a_valid_payload_and_a_nan_gives_none(dtype):
    x = torch.full((D,), torch.finfo(dtype).max, dtype=dtype)
    Q.check(Q.compress(x))
    x[5] = math.nan
    with pytest.raises(ConfigurationError, match="finite"):
        Q.compress(x)


@pytest.mark.parametrize("third", [Q, Q.with_exact([3]), Q.folded(1)], ids=["alike", "one array exact", "two bits"])
def test_the_queries_are_those_of_the_decoded_vectors(third):
    payloads = [q.compress(gaussian(seed) + gaussian(9)) for seed, q in enumerate([Q, Q, third])]
    rows, x, total = Q.decompress_rows(payloads).double(), gaussian(9), torch.zeros(D)
    Q.accumulate(total, payloads, [1.0, -2.0, 0.5])
    np.testing.assert_allclose(total, rows[0] - 2 * rows[1] + 0.5 * rows[2], atol=1e-4)
    np.testing.assert_allclose([*map(Q.norm, payloads)], rows.norm(dim=1), rtol=1e-5)
    np.testing.assert_allclose(Q.inner_products(payloads), rows @ rows.T, rtol=1e-4)
    np.testing.assert_allclose(Q.dot(payloads, x), rows @ x.double(), rtol=1e-4)


def test_so_are_the_estimates_of_a_large_round():
    payloads = [Q.compress(gaussian(seed) + gaussian(9)) for seed in range(3)]
    gram, x = Q.inner_products(payloads), gaussian(9) / gaussian(9).norm()
    implicit = ImplicitGram([(Q, payloads)], np.sqrt(gram.diagonal()), np.random.default_rng(0))
    np.testing.assert_allclose(rough_dots(Q, payloads, x), Q.dot(payloads, x), rtol=1e-3)
    np.testing.assert_allclose(implicit.cross(np.ones(3)), gram.sum(axis=1) - gram.diagonal(), rtol=1e-3)
    np.testing.assert_allclose(implicit.block(range(3)), gram, rtol=0.05)


@pytest.mark.parametrize("seed", range(effort(2, 30)))
def test_clipping_folded_coordinates_clips_those_of_the_model(seed, monkeypatch):
    monkeypatch.setattr("flwr_robustcomp.compressors.by_array.FLOOR", 0.0)  # the reference has no minimum range
    payloads = [Q.compress(gaussian([seed, node]) + 2 * gaussian(seed)) for node in range(5)]
    total, bounds = torch.zeros(D), np.zeros((2, D), np.float32)
    clipping = Clipping(1, 1.0, tolerance=1)
    write_clipped(PackedArrays(Q, payloads, SHAPES), total, np.ones((5, 5)), np.ones(5), np.zeros(5, bool), clipping, bounds)
    rows = Q.decompress_rows(payloads).sort(dim=0).values
    low, high = rows[1].clamp(max=0), rows[-2].clamp(min=0)
    common = rows.count_nonzero(dim=0) > 2
    np.testing.assert_allclose(total[common], rows.clamp(low, high).sum(dim=0)[common], atol=1e-3)
    np.testing.assert_allclose(bounds[:, common], torch.stack([low, high])[:, common], atol=1e-3)


def test_a_vector_gets_its_gain_once():
    x = gaussian(0)
    folded = Q.compress(x)
    again, _ = wire.unpack_trusted(wire.pack(folded, Q), SHAPES)
    subspace = Q.subspace_of(folded)
    for payload in (again.compress(Q.decode(folded)), Q.moved(folded, subspace), Q.moved(Q.folded(1).compress(x), subspace)):
        Q.check(payload)
        assert Q.dot([payload], x) == pytest.approx(float(x @ x), rel=0.03)


@pytest.mark.parametrize(
    "change",
    [
        {"folds": 16},
        {"phase": 6},
        *({"unfolded": arrays} for arrays in [(1,), (3, 0), (9,)]),
        *({"by_array": folds} for folds in [(8, 1, 4, 2, 1), (8, 1, 8, 2, 2)]),
    ],
    ids=str,
)
def test_a_node_cannot_choose_its_subspace(change):
    Q.for_offer(OFFER).check(Q.within(OFFER).compress(gaussian(0)))
    with pytest.raises(WireError, match="fold"):
        Q.for_offer(OFFER).check(Q.within(OFFER._replace(**change)).compress(gaussian(0)))


def test_each_version_holds_only_its_own_form():
    writers = {1: Q.folded(1), 3: Q}
    for written, version in [(1, 2), (1, 3), (3, 1), (3, 2)]:
        writer = writers[written]
        data = wire.pack(writer.compress(gaussian(0)), writer).data
        for reader in (Q, Q.folded(1)):
            with pytest.raises(WireError):
                wire.read_packed(Array("float32", (D,), f"robustcomp/arraywise/{version}", data), reader, (D,), torch.float32)


def test_changed_bytes_give_a_wire_error_or_a_finite_vector():
    payload, rng = Q.with_exact([4]).compress(gaussian(0)), np.random.default_rng(0)
    for _ in range(effort(60, 5000)):
        body = bytearray(payload.body)
        body[rng.integers(24)] = rng.integers(256)
        changed = replace(payload, body=bytes(body[: rng.choice([len(body), rng.integers(20)])]))
        try:
            Q.check(changed)
        except WireError:
            continue
        assert Q.decode(changed).isfinite().all()


@pytest.mark.parametrize(
    "make",
    [
        lambda: Packing(Arraywise(0.25), "array"),
        lambda: Packing(ByShape(Arraywise(0.25)), "array"),
        lambda: Packing(NonZeros(Arraywise(0.25))),
    ],
)
def test_folding_is_refused_where_no_server_would_watch_it(make):
    with pytest.raises(ConfigurationError, match="bits"):
        make()
