"""Local Newton directions, which COMRADE compresses instead of gradients (Ghosh, Maity and Mazumdar 2020)."""

from __future__ import annotations

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from flwr_robustcomp.clients.second_order.expansion import Expansion, Loss, Product
from flwr_robustcomp.errors import require

__all__ = ["check_newton", "newton_direction", "newton_weights"]


def newton_direction(
    gradient: Tensor, hessian: Tensor | Product, *, damping: float = 0.0, iterations: int = 50, tolerance: float = 1e-10
) -> Tensor:
    """Return the damped Newton direction p = (H + lambda I)^-1 g.

    Parameters
    ----------
    gradient : Tensor, shape (d,), floating
        g.
    hessian : Tensor, shape (d, d), or callable
        H, symmetric; or the function v -> H v, if the Hessian does not fit in memory.
    damping : float
        lambda, at least 0.
    iterations : int
        The maximum number of conjugate gradient iterations, used if H is a function or not positive definite.
    tolerance : float
        The iterations stop once ||(H + lambda I) p - g|| <= tolerance ||g||.

    Returns
    -------
    Tensor, shape (d,)
        Exact where H is a positive definite matrix, else by conjugate gradients.

    Raises
    ------
    ConfigurationError
        For a value out of range.

    Notes
    -----
    <g, p> > 0 for every g other than 0, whatever H is: -p descends. Conjugate gradients that start from zero move along
    directions v with <g, v> > 0 and stop at the first without positive curvature (Nocedal and Wright 2006, Algorithm 7.1).

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients.second_order.newton import newton_direction
    >>> newton_direction(torch.tensor([2.0, 4.0]), torch.diag(torch.tensor([1.0, 4.0])))
    tensor([2., 1.])
    """
    check_newton(damping, iterations, tolerance)
    if isinstance(hessian, Tensor):
        damped = hessian + damping * torch.eye(len(gradient), dtype=hessian.dtype, device=hessian.device)
        factor, fault = torch.linalg.cholesky_ex(damped)
        if not fault:
            return torch.cholesky_solve(gradient[:, None], factor)[:, 0]
        return _conjugate_gradients(gradient, lambda v: damped @ v, iterations, tolerance)
    return _conjugate_gradients(gradient, lambda v: hessian(v) + damping * v, iterations, tolerance)


def newton_weights(
    loss: Loss,
    weights: Mapping[str, Tensor],
    *,
    damping: float = 1e-3,
    iterations: int = 20,
    tolerance: float = 1e-3,
) -> dict[str, Tensor]:
    """Return the weights w - (H + lambda I)^-1 g after one damped Newton step on a loss, for a node to reply with.

    Parameters
    ----------
    loss : callable
        From weights to the mean loss on the node's data, a scalar that `torch.func` can differentiate twice.
    weights : mapping of str to Tensor
        w_t.
    damping, iterations, tolerance
        As for `newton_direction`. The Hessian is never formed: an iteration costs about two gradients.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import newton_weights
    >>> def loss(weights):
    ...     return (weights["w"] - 3).square().sum() / 2
    >>> newton_weights(loss, {"w": torch.zeros(2)}, damping=0.0)
    {'w': tensor([3., 3.])}
    """
    near = Expansion.of(loss, weights)
    return near.stepped(
        newton_direction(near.gradient, near.product, damping=damping, iterations=iterations, tolerance=tolerance)
    )


def check_newton(damping: float, iterations: int = 1, tolerance: float = 0.0) -> None:
    """Raise `ConfigurationError` if the damping, the number of iterations or the tolerance is out of range."""
    require(0 <= damping < math.inf, "damping", damping, "at least 0 and finite")
    require(iterations >= 1, "iterations", iterations, "at least 1")
    require(0 <= tolerance < 1, "tolerance", tolerance, "in [0, 1)")


def _conjugate_gradients(g: Tensor, product: Product, iterations: int, tolerance: float) -> Tensor:
    """Solve A p = g approximately, where ``product`` computes A v; return g if A has no positive curvature along g."""
    longest = float(g.abs().max())
    if not 0 < longest < math.inf:
        return g.clone()
    # The squares of vanishing or exploding gradients leave float32's range. Scaling by a power of two is exact.
    scale = 2.0 ** (math.frexp(longest)[1] - 1)
    return _solved(g / scale, product, iterations, tolerance).mul_(scale)


def _solved(g: Tensor, product: Product, iterations: int, tolerance: float) -> Tensor:
    """Solve A p = g by conjugate gradients, where ``product`` computes A v and g is scaled so its largest entry is near 1."""
    p, residual, direction = torch.zeros_like(g), g.clone(), g.clone()
    squared = float(residual @ residual)
    enough = tolerance**2 * squared
    for i in range(iterations):
        if squared <= enough:
            break
        along = product(direction)
        curvature = float(direction @ along)
        if not curvature > 0:
            return g.clone() if i == 0 else p
        step = squared / curvature
        p.add_(direction, alpha=step)
        residual.sub_(along, alpha=step)
        before, squared = squared, float(residual @ residual)
        direction.mul_(squared / before).add_(residual)
    return p
