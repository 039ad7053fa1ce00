"""Every compressor answers the queries by array and by coordinate as its decoded vectors do, without keeping them."""

import math
import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest
import torch

from flwr_robustcomp import QSGD, Arraywise, Drive, Identity, L1Sign, NonZeros, TernGrad, kernels
from flwr_robustcomp.compressors import COMPRESSORS, by_array, columns
from flwr_robustcomp.compressors.by_array import Clipping, PackedArrays, array_norms
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.packing import keeping_zeros
from tests.compressors.samples import ALL, rng
from tests.support.clipped_sums import write_clipped
from tests.support.effort import in_turn
from tests.support.parts.compressors import SAMPLES

SHAPES = ((90, 401), (7,), (50, 30))
"""The first array is longer than two segments of entropy-coded levels, and no array ends with a block or a byte."""

SIZES = [math.prod(shape) for shape in SHAPES]
OTHERS = [q for q in ALL if not isinstance(q, Arraywise)]
ONE_OF_EACH = [SAMPLES[name][0] for name in sorted(COMPRESSORS.keys() - {"arraywise"})]


def update(seed, dtype=torch.float32, *, zeros=True):
    """Return a vector of `SHAPES`, in which some rows and some single entries are zero."""
    x = rng(seed).standard_t(5, sum(SIZES))
    if zeros:
        x[401 * seed : 401 * (seed + 25)] = x[::97] = 0
    return torch.from_numpy(x).to(dtype)


def assert_reads(q, payload):
    d, decoded, read = payload.size, q.decode(payload), q.reader(payload)
    for start, stop in [(0, d), (0, 1), (d - 1, d), (4096, 8192), (16_383, 32_769), (33_001, d)]:
        assert torch.equal(torch.tensor(read(start, stop), dtype=payload.dtype), decoded[start:stop])


@pytest.fixture
def large(monkeypatch):
    """Treat every model as one that does not fit into memory m times."""
    monkeypatch.setattr(columns, "_BLOCK_BYTES", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "compressor"),
    [*in_turn([torch.float32, torch.float64, torch.bfloat16], OTHERS), (torch.bfloat16, Identity())],
    ids=str,
)
def test_a_range_has_the_bits_of_the_whole_vector(compressor, dtype):
    q = keeping_zeros(compressor, SHAPES)
    for zeros in (False, True):
        x = update(1, dtype, zeros=zeros)
        payload = q.compress(x[: SIZES[0]].view(SHAPES[0]) if q.wants_matrices else x, rng())
        if q != QSGD(levels=300) or q.reader(payload) is not None:  # so many levels can be coded as one stream
            assert_reads(q, payload)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "compressor"), in_turn([torch.float32, torch.float64, torch.bfloat16, torch.float16], OTHERS), ids=str
)
def test_the_columns_of_large_vectors_are_those_of_the_whole_ones(compressor, dtype, monkeypatch):
    shape = SHAPES[0] if compressor.wants_matrices else (SIZES[0],)
    view = compressor.columns([compressor.compress(update(seed, dtype)[: SIZES[0]].view(shape), rng()) for seed in range(3)])
    ((_, whole),) = view.blocks()
    monkeypatch.setattr(columns, "_BLOCK_BYTES", 3 * whole.itemsize * (columns.NARROWEST + 100))
    assert torch.equal(torch.cat([block for _, block in view.blocks()], dim=1), whole)


@pytest.mark.parametrize("q", [Identity(), QSGD()], ids=str)
def test_columns_that_can_be_read_in_ranges_need_no_temporary_file(q, monkeypatch):
    monkeypatch.setattr(columns, "_BLOCK_BYTES", 3 * 4 * columns.NARROWEST)
    monkeypatch.delattr("tempfile.TemporaryFile")
    view = q.columns([q.compress(update(seed), rng()) for seed in range(3)])
    assert [start for start, _ in view.blocks()] == [0, columns.NARROWEST, 2 * columns.NARROWEST]


def test_the_columns_of_512_uncompressed_updates_need_no_temporary_file(monkeypatch):
    monkeypatch.delattr("tempfile.TemporaryFile")
    view = Identity().columns([Identity().compress(torch.ones(columns.NARROWEST + 1))] * 512)
    assert [block.shape for _, block in view.blocks()] == [(512, columns.NARROWEST), (512, 1)]


@pytest.mark.parametrize("q", [QSGD(), TernGrad(), NonZeros(), keeping_zeros(Drive(), SHAPES)], ids=str)
@pytest.mark.parametrize("step", [1, 1000, None])
@pytest.mark.parametrize("target", kernels.available())
def test_constant_sparse_and_zero_vectors_are_read_by_every_kernel(q, step, target):
    x = torch.zeros(sum(SIZES))
    x[::step] = step is not None
    with kernels.using(target):
        assert_reads(q, q.compress(x, rng()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_windows", "granularity", "compressor"), in_turn([False, True], ["model", "array"], ONE_OF_EACH), ids=str
)
def test_norms_sums_and_clipped_sums_are_those_of_the_dense_vectors(compressor, granularity, in_windows, request):
    if in_windows:
        request.getfixturevalue("large")
    packing = Packing(compressor, "array" if compressor.wants_matrices else granularity)
    layout = packing.layout({str(i): torch.zeros(shape) for i, shape in enumerate(SHAPES)})
    for span in packing.spans(layout, 3):
        shapes, q = SHAPES if span.name is None else (span.shape,), span.compressor
        sizes = [math.prod(shape) for shape in shapes]
        payloads = [q.compress(update(i)[span.start : span.stop].view(span.shape), rng(i)) for i in range(5)]
        rows, packed = np.array([q.decode(payload).double() for payload in payloads]), PackedArrays(q, payloads, shapes)
        norms = [np.linalg.norm(array) for array in np.split(rows[0], np.cumsum(sizes)[:-1])]
        np.testing.assert_allclose(array_norms(q, payloads[0], shapes), norms, rtol=1e-5)

        factors, weights = rng().uniform(0.5, 1, (5, len(shapes))), rng().uniform(0, 1, 5)
        factors[:2] = 1
        rows *= np.repeat(factors, sizes, axis=1)
        out, tolerance = torch.zeros(2, sum(sizes)), 1e-5 * abs(rows).max()
        packed.add(out[0], factors)
        np.testing.assert_allclose(out[0], rows.sum(axis=0), atol=tolerance)

        write_clipped(packed, out[1], factors, weights, np.zeros(5, bool), Clipping(1, 1.0, tolerance=1.0))
        low, high = np.sort(rows, axis=0)[[1, -2]]
        common = np.count_nonzero(rows, axis=0) > 2
        if q.name == "qsgd":  # its zeros are values, in the rows that most vectors touch
            for array, ranged, shape in zip(
                *(np.split(x, np.cumsum(sizes)[:-1], -1) for x in (rows, common)), shapes, strict=True
            ):
                by_row = array.reshape(5, -1, shape[-1]).any(axis=2).sum(axis=0) > 2
                ranged[:] = np.repeat(by_row, shape[-1])
        clipped = np.where(common, np.clip(rows, np.minimum(low, 0), np.maximum(high, 0)), rows)
        np.testing.assert_allclose(out[1], weights @ clipped, atol=tolerance)


@pytest.mark.slow
@pytest.mark.usefixtures("large")
@pytest.mark.parametrize("compressor", [*ONE_OF_EACH, Arraywise()], ids=lambda q: q.name)
def test_clipping_coordinates_keeps_no_dense_vector(compressor, monkeypatch):
    shape, m = (300, 1000), 48
    x = torch.from_numpy(rng().standard_normal(shape)).float()
    x[:20] = 0
    q = keeping_zeros(compressor, [shape])
    payload = q.compress(x, rng())
    monkeypatch.setattr(by_array, "decoded_rows", lambda decode, payloads: [*map(pytest.fail, map(str, payloads))])
    packed, out = PackedArrays(q, [payload] * m, (shape,)), torch.zeros(x.numel())
    tracemalloc.start()
    try:
        write_clipped(packed, out, np.ones((m, 1)), np.ones(m), np.zeros(m, bool), Clipping(1, 1.0))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert out.any() and peak < m * x.nbytes / 4


@pytest.mark.usefixtures("large")
def test_a_subclass_with_its_own_decoding_is_decoded_once_for_all_margins():
    calls = []

    @dataclass(frozen=True)
    class Halved(L1Sign):
        def decode(self, payload):
            calls.append(payload)
            return super().decode(payload) / 2

    payloads, outs = [L1Sign().compress(update(i)) for i in range(5)], torch.zeros(2, sum(SIZES))
    for q, out in zip((L1Sign(), Halved()), outs, strict=True):
        write_clipped(PackedArrays(q, payloads, SHAPES), out, np.ones((5, 3)), np.ones(5), np.zeros(5, bool), Clipping(1, 1, 0))
    assert len(calls) == 5 and torch.equal(outs[0], 2 * outs[1])


def test_an_attacker_is_not_free_where_honest_entries_are_rounded_to_zero():
    q, rows = QSGD(), rng().standard_normal((5, 40, 512))
    rows[1:, :, :8] *= 1e-6
    rows[0, :, :8] = 10
    rows[1:, 0] = rows[:, :, 9] = 0  # a rare row, and weights that nobody moves
    packed, out = (
        PackedArrays(q, [q.compress(torch.tensor(x).float(), rng()) for x in rows], ((40, 512),)),
        torch.zeros(40, 512),
    )
    write_clipped(packed, out.view(-1), np.ones((5, 1)), np.ones(5), np.zeros(5, bool), Clipping(1, 1.0))
    assert out[1:, :8].abs().max() < 1e-6 and out[0, :8].min() > 5 and not out[:, 9].any()


def test_exact_vectors_are_clipped_alike_in_both_forms():
    shapes, rows = ((600, 1000), (9,)), torch.from_numpy(rng().standard_t(2, (7, 600_009))).float()
    outs = torch.zeros(2, 600_009)
    for q, out in zip((Identity(), Arraywise().for_shapes(shapes).with_exact([0])), outs, strict=True):
        packed = PackedArrays(q, [q.compress(x) for x in rows], shapes)
        write_clipped(packed, out, np.ones((7, 2)), np.ones(7), np.zeros(7, bool), Clipping(2, 2.0))
    assert torch.equal(*outs)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("bits", "m"), [(1, 37), (2, 37), (3, 37), (4, 37), (2, 20)])  # of 20, three blocks at a time
def test_blocks_that_stay_packed_are_clipped_to_the_same_bits(bits, m, dtype):
    shapes = ((70, 200), (2, 4096))
    draws, size = np.random.default_rng(bits), sum(map(math.prod, shapes))
    q = Arraywise(bits=bits).for_shapes(shapes)
    rows = torch.from_numpy(draws.standard_t(3, (m, size))).to(dtype)
    rows[:, 4200:4400] = rows[0, -4096:] = 0  # a row that nobody changes, and a block that one update lacks
    rows[1, :14000] = 0  # an array that one lacks
    rows[2:, -4096:] *= torch.arange(2, m)[:, None] % 3 == 0  # a row that few change
    packed = PackedArrays(q, [q.compress(row) for row in rows], shapes)
    factors = draws.random((m, 2))
    factors[3] = 0
    given = factors, draws.random(m), draws.random(m) < 0.2, Clipping(7, 1.0)

    def clipped(target):
        out, bounds = torch.zeros(size, dtype=dtype), np.zeros((2, size), rows.numpy().dtype)
        with kernels.using(target):
            shares = write_clipped(packed, out, *given, bounds)
        return out.numpy().tobytes(), bounds.tobytes(), shares.tobytes()

    assert len({clipped(target) for target in kernels.available()}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("m", [20, 70])
def test_blocks_that_the_kernel_clips_in_one_call_give_the_bits_of_numpy(m):
    shapes = ((41, 2100),)  # 21 blocks and a rest
    q = keeping_zeros(Arraywise(), shapes)
    rows = torch.from_numpy(rng(m).standard_t(5, (m, 41, 2100))).float()
    rows[:, 8:24] = 0
    packed = PackedArrays(q, [q.compress(row.flatten(), rng()) for row in rows], shapes)

    def clipped():
        out = torch.zeros(41 * 2100)
        shares = write_clipped(packed, out, np.ones((m, 1)), np.ones(m), np.zeros(m, bool), Clipping(m // 5, 1.0))
        return out.tolist(), np.array(shares).tolist()

    with kernels.using(kernels.NUMPY):
        expected = clipped()
    assert clipped() == expected
