from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.clients import newton_weights
from flwr_robustcomp.clients.research.second_order import newton_direction


def _gaussian(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 12), st.integers(1, 15), st.floats(0, 1), st.booleans())
def test_minus_the_direction_descends_whatever_the_hessian(
    seed: int, d: int, iterations: int, damping: float, product: bool
) -> None:
    a, g = _gaussian(seed, d, d), _gaussian(seed + 1, d)
    hessian = a + a.T  # of either sign
    given_as = (lambda v: hessian @ v) if product else hessian
    assert newton_direction(g, given_as, damping=damping, iterations=iterations) @ g > 0


@pytest.mark.parametrize("product", [False, True])
def test_the_direction_solves_the_damped_system(product: bool) -> None:
    a, g = _gaussian(0, 30, 8), _gaussian(1, 8)
    hessian = a.T @ a
    p = newton_direction(g, (lambda v: hessian @ v) if product else hessian, damping=0.5)
    torch.testing.assert_close(hessian @ p + 0.5 * p, g, rtol=1e-8, atol=1e-8)


def test_a_singular_hessian_gives_the_shortest_solution() -> None:
    hessian, g = torch.diag(torch.tensor([2.0, 0.0])), torch.tensor([4.0, 0.0])
    assert newton_direction(g, hessian).tolist() == [2.0, 0.0]


@pytest.mark.parametrize("size", [1e-44, 1e-30, 1e30, 1e38])
def test_gradients_that_fade_or_explode_have_a_direction(size: float) -> None:
    g, hessian = torch.tensor([size, -size]), torch.diag(torch.tensor([2.0, 4.0]))
    torch.testing.assert_close(newton_direction(g, lambda v: hessian @ v), g / torch.tensor([2.0, 4.0]), rtol=1e-5, atol=2e-45)


def test_a_network_takes_the_step_of_its_dense_hessian() -> None:
    x, y = _gaussian(0, 40, 3), torch.arange(40) % 2
    model = {"weight": _gaussian(1, 2, 3) / 10, "bias": torch.zeros(2, dtype=torch.float64)}

    def loss(weights: dict[str, Tensor]) -> Tensor:
        return functional.cross_entropy(functional.linear(x, weights["weight"], weights["bias"]), y)

    def of_vector(w: Tensor) -> Tensor:
        return loss({"weight": w[:6].reshape(2, 3), "bias": w[6:]})

    w = torch.cat([tensor.reshape(-1) for tensor in model.values()])
    found = newton_weights(loss, model, damping=0.1, tolerance=1e-12)
    step = torch.linalg.solve(
        torch.func.jacrev(torch.func.grad(of_vector))(w) + 0.1 * torch.eye(8), torch.func.grad(of_vector)(w)
    )
    torch.testing.assert_close(torch.cat([found["weight"].reshape(-1), found["bias"]]), w - step, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"damping": -1.0}, "damping must be at least 0 and finite, got -1.0"),
        ({"iterations": 0}, "iterations must be at least 1, got 0"),
        ({"tolerance": 1.0}, r"tolerance must be in \[0, 1\), got 1.0"),
    ],
)
def test_a_bad_option_is_named(options: dict[str, float], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        newton_direction(torch.ones(1), torch.eye(1), **options)  # type: ignore[arg-type]
