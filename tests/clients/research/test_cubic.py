from __future__ import annotations

import itertools
import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.func import functional_call

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.clients import cubic_weights
from flwr_robustcomp.clients.research.second_order import cubic_direction, newton_direction
from tests.support.effort import effort


def _gaussian(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def _assert_global_minimiser(p: Tensor, g: Tensor, hessian: Tensor, smoothness: float) -> None:
    shift = smoothness * float(p.norm()) / 2
    shifted = hessian + shift * torch.eye(len(g), dtype=g.dtype)
    size = float(torch.linalg.matrix_norm(hessian, 2)) + shift  # of what rounds
    assert float((shifted @ p - g).norm()) <= 1e-11 * (size * float(p.norm()) + float(g.norm()))
    assert float(torch.linalg.eigvalsh(shifted)[0]) >= -1e-11 * size


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    eigenvalues=st.lists(st.sampled_from([-3.0, -1.0, -1e-6, 0.0, 1e-6, 1.0, 1e3]), min_size=1, max_size=8),
    parts=st.lists(st.sampled_from([0.0, 1e-12, 1e-5, 1.0, 1e4]), min_size=8, max_size=8),
    smoothness=st.sampled_from([1e-6, 0.1, 1.0, 1e4]),
)
def test_the_direction_is_a_global_minimiser(
    seed: int, eigenvalues: list[float], parts: list[float], smoothness: float
) -> None:
    d = len(eigenvalues)
    basis = torch.linalg.qr(_gaussian(seed, d, d))[0]
    hessian = basis @ torch.diag(torch.tensor(eigenvalues, dtype=torch.float64)) @ basis.T
    hessian = (hessian + hessian.T) / 2
    g = basis @ torch.tensor(parts[:d], dtype=torch.float64)  # a part of zero along the lowest eigenvector is the hard case
    _assert_global_minimiser(cubic_direction(g, hessian, smoothness=smoothness), g, hessian, smoothness)


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 6), st.floats(0, 10))
def test_the_loss_falls_as_promised(seed: int, d: int, far: float) -> None:
    a, w = _gaussian(seed, 5, d), far * _gaussian(seed + 1, d)

    def loss(w: Tensor) -> Tensor:
        return (a @ w).cos().sum()  # of either curvature

    smoothness = float(a.norm(dim=1).pow(3).sum())  # the third derivative of a cosine is at most 1
    gradient, hessian = -(a @ w).sin() @ a, -(a.T * (a @ w).cos()) @ a
    p = cubic_direction(gradient, hessian, smoothness=smoothness)
    assert loss(w) - loss(w - p) >= smoothness * p.norm() ** 3 / 12 - 1e-12


def test_little_smoothness_gives_the_newton_direction() -> None:
    a, g = _gaussian(0, 30, 8), _gaussian(1, 8)
    hessian = a.T @ a
    torch.testing.assert_close(cubic_direction(g, hessian, smoothness=1e-12), newton_direction(g, hessian))


def test_a_minimum_is_not_left() -> None:
    for eigenvalue in (0.0, 1.0):
        assert cubic_direction(torch.zeros(3), eigenvalue * torch.eye(3), smoothness=1.0).tolist() == [0.0, 0.0, 0.0]


@settings(max_examples=50, deadline=None)
@given(st.integers(0, 2**32), st.sampled_from([0.0, 1.0]))
def test_nodes_leave_a_saddle_point_to_the_same_side(seed: int, length: float) -> None:
    basis = torch.linalg.qr(_gaussian(seed, 5, 5))[0]
    lowest = basis[:, 0] * basis[:, 0][basis[:, 0].abs().argmax()].sign()
    hessian = basis @ torch.diag(torch.tensor([-2.0, 1.0, 1.0, 3.0, 4.0], dtype=torch.float64)) @ basis.T
    g = length * basis[:, 1:].sum(dim=1)  # orthogonal to the lowest eigenvector, up to rounding
    assert cubic_direction(g, (hessian + hessian.T) / 2, smoothness=0.1) @ lowest > 1


def _value(p: Tensor, g: Tensor, hessian: Tensor, smoothness: float) -> float:
    return float(-g @ p + p @ hessian @ p / 2 + smoothness * p.norm() ** 3 / 6)


@pytest.mark.slow
@settings(max_examples=effort(40, 200), deadline=None)
@given(
    seed=st.integers(0, 2**32),
    eigenvalues=st.lists(st.sampled_from([-3.0, -1.0, -1e-6, 0.0, 1.0, 30.0]), min_size=1, max_size=8),
    parts=st.lists(st.sampled_from([0.0, 1e-5, 1.0, 1e4]), min_size=8, max_size=8),
    smoothness=st.sampled_from([0.1, 1.0, 1e4]),
)
def test_products_alone_find_the_same_minimum_and_more_of_them_never_a_higher_one(
    seed: int, eigenvalues: list[float], parts: list[float], smoothness: float
) -> None:
    d = len(eigenvalues)
    basis = torch.linalg.qr(_gaussian(seed, d, d))[0]
    hessian = basis @ torch.diag(torch.tensor(eigenvalues, dtype=torch.float64)) @ basis.T
    hessian = (hessian + hessian.T) / 2
    g = basis @ torch.tensor(parts[:d], dtype=torch.float64)
    least = _value(cubic_direction(g, hessian, smoothness=smoothness), g, hessian, smoothness)
    values = [0.0]
    for products in range(1, d + 1):
        p = cubic_direction(g, lambda v: hessian @ v, smoothness=smoothness, iterations=products)
        values.append(_value(p, g, hessian, smoothness))
    rounding = 1e-11 * (abs(least) + 1e-4)
    assert all(after <= before + rounding for before, after in itertools.pairwise(values))
    assert values[-1] == pytest.approx(least, rel=1e-9, abs=rounding)


def test_products_end_where_they_can_add_nothing() -> None:
    asked = []

    def product(v: Tensor) -> Tensor:
        asked.append(v)
        return -v

    p = cubic_direction(torch.ones(1000), product, smoothness=1.0)
    torch.testing.assert_close(p, cubic_direction(torch.ones(1000), -torch.eye(1000), smoothness=1.0))
    assert len(asked) == 2


def test_nodes_with_products_leave_a_saddle_point_to_the_same_side() -> None:
    hessians = [torch.diag(torch.linspace(-1, 4, 50)) + 0.001 * (a + a.T) for a in _gaussian(0, 5, 50, 50).float()]
    found = torch.stack([cubic_direction(torch.zeros(50), h.mv, smoothness=1.0, iterations=30) for h in hessians])
    assert (found @ found[0] > 0.9 * found[0] @ found[0]).all()


@pytest.mark.slow
def test_a_network_leaves_a_saddle_point() -> None:
    module = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
    x = _gaussian(0, 50, 4).float()

    def loss(weights: dict[str, Tensor]) -> Tensor:
        found: Tensor = functional_call(module, weights, (x,))
        return (found - x[:, :1].sin()).square().mean()

    weights = {name: torch.zeros_like(tensor) for name, tensor in module.state_dict().items()}
    weights["2.bias"] += x[:, :1].sin().mean()  # the best constant: no gradient is left
    after = [loss(weights)]
    for _ in range(20):
        weights = cubic_weights(loss, weights, smoothness=5.0)
        after.append(loss(weights))
    assert list(weights) == list(module.state_dict())
    assert after[-1] < 0.1 * after[0]


@pytest.mark.parametrize("size", [1e-44, 1e-30, 1e18, 1e37])
@pytest.mark.parametrize("smoothness", [1e-3, 1e3])
def test_gradients_that_fade_or_explode_have_a_direction(size: float, smoothness: float) -> None:
    g = torch.tensor([size, 0.0])
    wanted = cubic_direction(g.double(), size * torch.eye(2, dtype=torch.float64), smoothness=smoothness)
    assert torch.allclose(cubic_direction(g, size * torch.eye(2), smoothness=smoothness), wanted.float(), rtol=1e-5, atol=0)


def test_a_diverged_model_gives_no_number() -> None:
    for g, hessian in ((torch.tensor([math.inf]), torch.eye(1)), (torch.ones(1), torch.full((1, 1), math.nan))):
        assert cubic_direction(g, hessian, smoothness=1.0).isnan().all()
        assert cubic_direction(g, hessian.mv, smoothness=1.0).isnan().all()


@pytest.mark.parametrize("smoothness", [0.0, -1.0, math.inf, math.nan])
def test_a_bad_smoothness_is_named(smoothness: float) -> None:
    with pytest.raises(ConfigurationError, match=f"smoothness must be positive and finite, got {smoothness}"):
        cubic_direction(torch.ones(1), torch.eye(1), smoothness=smoothness)


def test_a_bad_count_of_products_is_named() -> None:
    with pytest.raises(ConfigurationError, match="iterations must be at least 1, got 0"):
        cubic_direction(torch.ones(1), torch.eye(1), smoothness=1.0, iterations=0)
