"""Products in linear time agree with the exact ones, and are the same on every processor."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.implicit_gram import ImplicitGram, rough_dots
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.ops.signs import rounded_dots, sign_dots
from tests.support.effort import effort


@pytest.mark.parametrize("kind", ["normal", "ones", "minus ones", "zeros"])
def test_every_kernel_gives_the_same_rounded_dots(kind):
    rng, sizes = np.random.default_rng(0), np.array([4096, 4096, 1024, 128, 64])
    x = np.float32({"normal": rng.normal(size=9408), "ones": 1, "minus ones": -1, "zeros": 0}[kind] * np.ones(9408))
    bitmaps = Bitmaps.of_bytes([b"\xff" * 1176, bytes(1176), *(rng.bytes(1176) for _ in range(260))])  # two batches
    results = []
    for target in kernels.available():
        with kernels.using(target):
            results.append(rounded_dots(bitmaps, x, sizes))
    assert all(np.array_equal(result, results[0]) for result in results)
    assert results[0] == pytest.approx(sign_dots(bitmaps, x.astype(float), sizes.tolist()), abs=0.15)


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64])
@pytest.mark.parametrize("seed", range(effort(2, 100)))
def test_products_agree_with_the_exact_ones(seed, dtype):
    rng, model = np.random.default_rng(seed), {"a": torch.zeros(70, 90), "b": torch.zeros(5), "c": torch.zeros(64, 200)}
    packing = Packing.of(Arraywise(), None)
    (span,) = packing.spans(packing.layout({name: array.to(dtype) for name, array in model.items()}), round_=1)
    q, rows = span.compressor, (1 + rng.normal(size=(6, span.stop))) * 10 ** rng.uniform(-2, 1, (6, 1))
    rows[0, :6300] = 0  # an array that is left out
    rows[1, :6300] *= 1e-25  # one that travels exactly
    rows[2] = 0
    payloads = [q.compress(row, rng) for row in torch.from_numpy(rows).to(dtype)]
    gram, weights, x = q.inner_products(payloads, None), rng.normal(size=6), torch.from_numpy(rng.normal(size=span.stop))
    norms, x = np.sqrt(gram.diagonal()), (x / vector_norm(x, 2)).float()
    error = ImplicitGram([(q, payloads)], norms).cross(weights) - (gram - np.diag(norms**2)) @ weights
    assert (abs(error) <= 1e-4 * norms * (abs(weights) @ norms)).all()
    assert (abs(rough_dots(q, payloads, x) - q.dot(payloads, x)) <= 1e-4 * norms).all()
