"""Eden and Drive against the quantiser of EDEN's authors, on vectors that are rotated already: the same errors."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import NormalDist

import pytest
import torch

from flwr_robustcomp import Drive, Eden
from flwr_robustcomp.ops.hadamard import unrotate

D = 1024
EVEN = torch.arange(0.5, D, dtype=torch.float64) / D
VECTORS = {
    "normal": torch.tensor([NormalDist().inv_cdf(p) for p in EVEN.tolist()], dtype=torch.float64),
    "uniform": EVEN - 0.5,
    "heavy tails": (EVEN - 0.5) / (EVEN * (1 - EVEN)),
}
"""y = R x, in ascending order: the quantiles of a distribution."""


@pytest.mark.parametrize("name", VECTORS)
def test_errors_are_those_of_the_authors_quantiser(name: str) -> None:
    """Their scale makes Q unbiased, with an error of 1 / cos^2 - 1. Ours has the least error of the same codes, 1 - cos^2."""
    theirs = json.loads(Path(__file__).with_name("eden.json").read_text())["errors"][name]
    x = torch.from_numpy(unrotate(VECTORS[name].numpy(), 0, 0))
    ours = [1 - Eden(bits=bits).measured_delta(x) for bits in range(1, 9)]
    assert ours == pytest.approx([error / (1 + error) for error in theirs], rel=0.01)  # our levels are multiples of 1/512
    assert ours[0] == pytest.approx(theirs[0] / (1 + theirs[0]), rel=1e-6)  # the signs alone: no level is rounded
    assert 1 - Drive().measured_delta(x) == pytest.approx(ours[0], rel=1e-12)
