import numpy as np
import pytest
import torch

from flwr_robustcomp.simulations.attacks.base import Seen


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 1e30])
def test_the_spread_is_the_standard_deviation_at_any_scale(scale):
    rng = np.random.default_rng(0)
    honest = torch.from_numpy(scale * rng.normal(size=(6, 20_001))).float()
    seen = Seen(honest, tuple(range(6)), (), 1, float, None, rng, honest[:1], torch.clone)
    np.testing.assert_allclose(seen.spread.numpy(), honest.double().numpy().std(axis=0), rtol=1e-5)
