"""Cosines between the packed updates of two rounds are those of the decoded ones."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import QSGD, Arraywise, Drive, TopK
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.packing.spans import compress_spans, decompress_spans
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates, cosines_with_witnesses, draw_blocks

LAYOUT = Layout.of({"large": torch.zeros(70, 4001), "bias": torch.zeros(5), "head": torch.zeros(30, 50)})
SIZES = [70 * 4001, 5, 1500]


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
