"""Cosines between the packed updates of two rounds are those of the decoded ones."""

import tracemalloc

import numpy as np
import pytest
import torch

from flwr_robustcomp import QSGD, Arraywise, Drive, TopK, kernels
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import compress_spans, decompress_spans
from flwr_robustcomp.defence.packed_updates import PackedUpdates, cosines_with_witnesses, draw_blocks

LAYOUT = Layout.of({"large": torch.zeros(70, 4001), "bias": torch.zeros(5), "head": torch.zeros(30, 50)})
SIZES = [70 * 4001, 5, 1500]


@pytest.mark.slow
@pytest.mark.parametrize("granularity", ["model", "array"])
@pytest.mark.parametrize("compressor", [Arraywise(), Drive(), QSGD(), TopK(ratio=0.3)], ids=lambda q: q.name)
def test_all_blocks_give_the_exact_cosines_and_a_sample_about_those(compressor, granularity):
    rng = np.random.default_rng(0)
    rounds = []
    units = []
    for round_, m in ((2, 3), (1, 2)):
        spans = Packing(compressor, granularity).spans(LAYOUT, round_)
        rows = rng.standard_normal((m, LAYOUT.dim)) + np.repeat(rng.standard_normal((m, 3)), SIZES, axis=1)
        payloads = [compress_spans(torch.tensor(row).float(), spans, rng) for row in rows]
        factors = rng.uniform(0.5, 1, (m, 3)) / np.sqrt(SIZES)
        rounds.append(PackedUpdates(LAYOUT, spans, payloads, factors))
        decoded = np.array([decompress_spans(packed, spans, torch.float64).numpy() for packed in payloads])
        decoded *= np.repeat(factors, SIZES, axis=1)
        units.append(decoded / np.linalg.norm(decoded, axis=1, keepdims=True))
    witnesses = np.array([0, 2])
    for size, tolerance in ((LAYOUT.dim, 1e-4), (60_000, 0.02)):
        strata = draw_blocks(LAYOUT.shapes, np.ones(3, bool), size, rng, 3)
        assert sum(part.stop - part.start for stratum in strata for part in stratum.ranges) == pytest.approx(size, rel=0.15)
        for cosines, rows in zip(cosines_with_witnesses(rounds, witnesses, strata), units, strict=True):
            np.testing.assert_allclose(cosines, rows @ units[0][witnesses].T, atol=tolerance)


@pytest.mark.parametrize(
    "packing", [Packing(Arraywise()), Packing(Arraywise(0.3)), Packing(Drive()), Packing(TopK(ratio=0.3), "array")]
)
@pytest.mark.parametrize("count", [3, 3000])
def test_sampled_places_have_the_decoded_values(packing, count):
    rng = np.random.default_rng(0)
    spans = packing.spans(LAYOUT, 3)
    payloads = [compress_spans(torch.tensor(row).float(), spans, rng) for row in rng.standard_normal((2, LAYOUT.dim))]
    decoded = np.array([decompress_spans(packed, spans, torch.float32).numpy() for packed in payloads])
    places = {array: np.unique([*rng.integers(size, size=count), size - 1]) for array, size in enumerate(SIZES)}
    expected = decoded[:, np.concatenate([slot.start + places[array] for array, slot in enumerate(LAYOUT.compressed)])]
    np.testing.assert_allclose(PackedUpdates(LAYOUT, spans, payloads, np.ones((2, 3))).decoded_at(places), expected, atol=1e-4)


@pytest.mark.parametrize("m", [3, 70])
def test_the_signs_that_two_folded_rounds_share_stand_for_all(m):
    rng = np.random.default_rng(0)
    layout = Layout.of({"w": torch.zeros(128, 512)})
    common = rng.standard_normal(layout.dim)
    rounds = []
    for round_ in (2, 1):
        spans = Packing(Arraywise(0.5)).spans(layout, round_)
        payloads = [
            compress_spans(torch.tensor(common + row).float(), spans, rng) for row in rng.standard_normal((m, layout.dim))
        ]
        rounds.append(PackedUpdates(layout, spans, payloads, np.ones((m, 1))))
    strata = draw_blocks(rounds[0].folding.folded_shapes, np.ones(1, bool), layout.dim, rng, m)
    present, past = cosines_with_witnesses(rounds, np.array([0]), strata)
    assert past.mean() == pytest.approx(present[1:].mean(), rel=0.1)


def test_many_updates_are_decoded_a_few_at_a_time():
    rng = np.random.default_rng(0)
    layout = Layout.of({"w": torch.zeros(5, 4096)})
    spans = Packing(Arraywise(), "model").spans(layout, 1)
    payloads = [compress_spans(torch.tensor(row).float(), spans, rng) for row in rng.standard_normal((7, layout.dim))]
    few = PackedUpdates(layout, spans, payloads, np.ones((7, 1)))
    present = rng.integers(7, size=1000)
    past = rng.integers(7, size=70)
    witnesses = np.array([3, 500, 999])
    strata = draw_blocks(layout.shapes, np.ones(1, bool), layout.dim, rng, len(present))
    (expected,) = cosines_with_witnesses([few], present[witnesses], strata)
    tracemalloc.start()
    try:
        cosines = cosines_with_witnesses([few.take(present), few.take(past)], witnesses, strata)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    np.testing.assert_allclose(cosines[0], expected[present], atol=1e-5)
    np.testing.assert_allclose(cosines[1], expected[past], atol=1e-5)
    one_block_of_each = len(present) * 4096 * 4
    assert peak < one_block_of_each / 2


@pytest.mark.parametrize(("bits", "dtype"), [(2, torch.float32), (3, torch.float64), (4, torch.float32)])
def test_many_updates_give_the_cosines_of_few_with_every_kernel(bits, dtype):
    rng = np.random.default_rng(bits)
    layout = Layout.of({"w": torch.zeros(5, 2000, dtype=dtype), "b": torch.zeros(5, dtype=dtype)})
    rounds = []
    for round_ in (2, 1):
        spans = Packing(Arraywise(bits=bits), "model").spans(layout, round_)
        rows = 1 + rng.standard_t(3, (6, layout.dim))
        rows[0, :6000] = 0  # a block that is left out
        rows[1, :10_000] = 0  # an array
        rows[2, :10_000] *= 1e-25  # one that travels exactly
        payloads = [compress_spans(row, spans, rng) for row in torch.tensor(rows, dtype=dtype)]
        factors = rng.uniform(0.5, 1, (6, 2)) / 100
        factors[2, 0] *= 1e25
        rounds.append(PackedUpdates(layout, spans, payloads, factors))
    witnesses = np.arange(5)
    rows = np.arange(67) % 6
    strata = draw_blocks(layout.shapes, np.ones(2, bool), layout.dim, rng, len(rows))
    expected = np.array(cosines_with_witnesses(rounds, witnesses, strata))[:, rows]
    results = []
    for target in kernels.available():
        with kernels.using(target):
            results.append(cosines_with_witnesses([updates.take(rows) for updates in rounds], witnesses, strata))
    np.testing.assert_allclose(results[0], expected, atol=3e-5)
    assert all(np.array_equal(result, results[0]) for result in results)
