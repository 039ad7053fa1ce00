from __future__ import annotations

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp.clients.research.second_order import newton_direction
from flwr_robustcomp.strategies import DampedNewton, Plain, ServerStep


def _losses(a: Tensor, w: Tensor, step: ServerStep, rounds: int = 12) -> list[float]:
    """Newton's method on the mean of log(1 + exp(-<a, w>)) + log(1 + exp(<a, w>)), whose minimum is 0."""
    losses = []
    for i in range(1, rounds + 1):
        z, p = a @ w, torch.sigmoid(a @ w)
        losses.append(float((functional.softplus(z) + functional.softplus(-z)).mean()))
        g, hessian = (2 * p - 1) @ a / len(a), 2 * (a.T * (p * (1 - p))) @ a / len(a)
        w = w - step.apply(newton_direction(g, hessian), {}, i)[0]
    return losses


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 4), st.floats(0.1, 8))
def test_the_loss_of_a_logistic_model_never_rises(seed: int, d: int, distance: float) -> None:
    rng = torch.Generator().manual_seed(seed)
    a, w = (torch.randn(*shape, generator=rng, dtype=torch.float64) for shape in ((20, d), (d,)))
    losses = _losses(a, w * distance / w.norm(), DampedNewton(smoothness=float(a.norm(dim=1).max())))
    assert all(after <= before + 1e-9 for before, after in itertools.pairwise(losses))


def test_a_plain_newton_step_diverges_where_this_one_does_not() -> None:
    a, w = torch.ones(1, 1, dtype=torch.float64), torch.tensor([3.0], dtype=torch.float64)
    plain, damped = _losses(a, w, Plain(), rounds=3), _losses(a, w, DampedNewton(smoothness=1.0), rounds=12)
    assert plain[-1] > plain[0] and damped[-1] < 2 * 0.694


def test_a_shorter_aggregate_is_never_shortened_more() -> None:
    factors = [float(DampedNewton().apply(torch.tensor([r]), {}, 1)[0]) / r for r in (0.01, 0.1, 1.0, 10.0)]
    assert factors == sorted(factors, reverse=True) and factors[0] > 0.99
    assert DampedNewton().apply(torch.zeros(2), {}, 1)[0].tolist() == [0.0, 0.0]
