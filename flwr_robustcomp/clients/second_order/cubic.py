"""Cubic-regularised Newton directions: they leave saddle points, where gradients and Newton directions stay."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

import torch
from torch import Tensor

from flwr_robustcomp.clients.second_order.expansion import Expansion, Loss, Product
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

__all__ = ["check_smoothness", "cubic_direction", "cubic_weights", "krylov"]

_NOISE = 100
"""A vector lies in the span of others where what is left of it is shorter than so many units of rounding."""


def krylov(gradient: Tensor, product: Product, products: int) -> tuple[Tensor, Tensor]:
    """Return an orthonormal basis V of the span of g, u, H g, H u, H^2 g, ..., shape (k, d), and V H V^T, shape (k, k).

    Parameters
    ----------
    gradient : Tensor, shape (d,), floating
        g.
    product : callable
        v -> H v, with a symmetric H.
    products : int
        k at most: each vector of the basis costs one product.

    Notes
    -----
    *Why u.* A gradient can have no part along the directions of negative curvature: at a saddle point it is zero. u is normal
    noise, the same on all nodes, and has such a part.

    More products make the subspace larger, and take nothing from it. Where k < ``products``, H maps the subspace into itself.
    The lowest eigenvalue of H is then one of V H V^T.
    """
    d = len(gradient)
    most = min(products, d)
    basis, projected = gradient.new_empty(most, d), gradient.new_zeros(most, most)
    noise = torch.from_numpy(generator(0, "krylov").standard_normal(d)).to(gradient.dtype).to(gradient.device)
    waiting, k = deque([gradient, noise]), 0
    while waiting and k < most:
        v = waiting.popleft()
        least = _NOISE * torch.finfo(v.dtype).eps * float(v.norm())
        for _ in range(2):  # what is left after the first pass can be short, and its rounding errors are not
            v = v - (basis[:k] @ v) @ basis[:k]
        if float(v.norm()) <= least:
            continue
        basis[k] = v / v.norm()
        waiting.append(product(basis[k]))
        k += 1
        projected[k - 1, :k] = projected[:k, k - 1] = basis[:k] @ waiting[-1]
    return basis[:k], projected[:k, :k]


def cubic_direction(gradient: Tensor, hessian: Tensor | Product, *, smoothness: float, iterations: int = 50) -> Tensor:
    """Return the p that minimises -<g, p> + <p, H p> / 2 + M ||p||^3 / 6: a node's step is w - p.

    Parameters
    ----------
    gradient : Tensor, shape (d,), floating
        g.
    hessian : Tensor, shape (d, d), or callable
        H, symmetric, of either sign; or the function v -> H v, for models whose Hessian has no room.
    smoothness : float
        M, how fast the Hessian can change: ||H(v) - H(w)|| <= M ||v - w||. A larger M gives shorter steps.
    iterations : int
        Products with H at most, where H is a function. As many vectors, each of shape (d,), are held at once.

    Returns
    -------
    Tensor, shape (d,)
        A global minimiser; of a function H, the best p of a subspace. NaN where g or H is not finite.

    Raises
    ------
    ConfigurationError
        Unless M is positive and finite, and ``iterations`` at least 1.

    Notes
    -----
    *What p is.* p is a minimiser exactly where (H + s I) p = g and H + s I has no negative eigenvalue, with s = M ||p|| / 2
    (Nesterov and Polyak 2006, section 5). As M falls to 0, p becomes the Newton direction of a positive definite H.

    *Guarantee.* Where M bounds the Hessian's change, the loss falls by at least M ||p||^3 / 12. And p = 0 only where g = 0 and
    H has no negative eigenvalue.

    *Products alone.* p is exact in the subspace that H spans from g and from a fixed random vector (Carmon and Duchi 2018). The
    minimum is never above 0, and more products never raise it. The loss falls as above. With d products p is a global
    minimiser, up to rounding. Few are enough: on a network of 1,210 weights, ten came within 1 % of the minimum.

    *Saddle points.* Where g has no part along the eigenvector v of a negative, lowest eigenvalue, p + c v and p - c v can be
    equally good. Nodes should choose the same, or their mean stays. So the largest entry of c v is positive.

    *Source.* Nodes of Ghosh, Maity, Mazumdar and Ramchandran (2021) send compressed minimisers of <g, p> + gamma <p, H p> / 2 +
    M gamma^2 ||p||^3 / 6. These are -1 / gamma times the ones here: gamma belongs to the server's step size.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import cubic_direction
    >>> saddle = torch.diag(torch.tensor([1.0, -2.0]))
    >>> cubic_direction(torch.zeros(2), saddle, smoothness=1.0)
    tensor([0., 4.])
    """
    check_smoothness(smoothness)
    require(iterations >= 1, "iterations", iterations, "at least 1")
    if isinstance(hessian, Tensor):
        p, mirrored = _minimiser(gradient, hessian, smoothness)
    else:
        basis, projected = krylov(gradient, hessian, iterations)
        p, mirrored = (part.to(basis) @ basis for part in _minimiser((basis @ gradient).cpu(), projected.cpu(), smoothness))
    return p - mirrored if float(mirrored[mirrored.abs().argmax()]) < 0 else p + mirrored


def cubic_weights(loss: Loss, weights: Mapping[str, Tensor], *, smoothness: float, iterations: int = 20) -> dict[str, Tensor]:
    """Return w - p of a loss, p being its `cubic_direction`: what a node replies with after one cubic step.

    Parameters
    ----------
    loss : callable
        From weights to the mean loss on the node's data, a scalar that `torch.func` can differentiate twice.
    weights : mapping of str to Tensor
        w_t.
    smoothness, iterations
        As for `cubic_direction`. The Hessian never stands in memory: an iteration costs about two gradients.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import cubic_weights
    >>> def loss(weights):
    ...     return weights["v"] ** 4 - weights["v"] ** 2
    >>> cubic_weights(loss, {"v": torch.tensor(0.0)}, smoothness=24.0)  # no gradient, and a maximum
    {'v': tensor(-0.1667)}
    """
    near = Expansion.of(loss, weights)
    return near.stepped(cubic_direction(near.gradient, near.product, smoothness=smoothness, iterations=iterations))


def check_smoothness(smoothness: float) -> None:
    """Raise `ConfigurationError` unless this is a Lipschitz constant of Hessians."""
    require(0 < smoothness < math.inf, "smoothness", smoothness, "positive and finite")


def _minimiser(gradient: Tensor, hessian: Tensor, smoothness: float) -> tuple[Tensor, Tensor]:
    """Return p and a vector v, so that p + v and p - v are global minimisers: v is zero but at saddle points."""
    if not (gradient.isfinite().all() and hessian.isfinite().all()):
        return torch.full_like(gradient, math.nan), torch.zeros_like(gradient)
    eigenvalues, vectors = torch.linalg.eigh(hessian)
    # In double precision, because float32 has no squares of gradients that fade or explode.
    g, eigenvalues = (vectors.T @ gradient).double(), eigenvalues.double()
    # A part that rounding alone could have made says nothing of the direction. It would choose a side at a saddle point.
    g[g.abs() <= 8 * torch.finfo(gradient.dtype).eps * g.norm()] = 0
    least = max(0.0, -float(eigenvalues[0]))  # H + s I has no negative eigenvalue from this s on
    p = _at_or_above(least, g, eigenvalues + least, smoothness)
    missing = (2 * least / smoothness) ** 2 - float(p @ p)
    return vectors @ p.to(vectors), vectors[:, 0] * math.sqrt(missing if g[0] == 0 and missing > 0 else 0.0)


def _at_or_above(least: float, g: Tensor, gaps: Tensor, smoothness: float) -> Tensor:
    """Return p with p_i = g_i / (gaps_i + t), for the t >= 0 at which ||p|| = 2 (least + t) / M; for t = 0 where p is shorter.

    ||p|| falls with t, and the right side rises. With 1 / ||p|| - M / (2 (least + t)), which is concave, Newton's method rises
    to the root from any point below it. One such point is the largest of the roots for single entries of g.
    """
    pull = smoothness * g.abs()
    roots = (pull - 2 * gaps * least) / (((gaps - least).square() + 2 * pull).sqrt() + gaps + least)
    t = max(0.0, float(roots[g != 0].max())) if bool(g.any()) else 0.0
    while True:
        p = torch.where(g == 0, 0, g / (gaps + t))
        length = float(p.norm())
        if length * smoothness <= 2 * (least + t):
            return p
        slope = float((p / length) @ torch.where(g == 0, 0, p / (gaps + t))) / length**2 + smoothness / 2 / (least + t) ** 2
        before, t = t, t + (smoothness / 2 / (least + t) - 1 / length) / slope
        if t <= before * (1 + 4 * torch.finfo(g.dtype).eps):
            return p
