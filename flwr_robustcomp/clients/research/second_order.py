"""Newton and cubic-regularised directions for a training function, from Hessian-vector products."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.func import grad, vjp

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

Loss = Callable[[dict[str, Tensor]], Tensor]
"""A function from weights to the mean loss on the node's data, a scalar that `torch.func` can differentiate twice."""

Product = Callable[[Tensor], Tensor]
"""A Hessian-vector product v -> H v, both of shape (d,)."""


@dataclass(frozen=True)
class Expansion:
    """The gradient and the Hessian-vector product of a loss at given weights, for a second-order step.

    Attributes
    ----------
    gradient : Tensor, shape (d,)
        On the device of the weights.
    product : callable
        v -> H v, which costs about two gradients.
    stepped : callable
        p -> the named weights w - p, for the node's reply. Integer arrays are unchanged.
    """

    gradient: Tensor
    product: Product
    stepped: Callable[[Tensor], dict[str, Tensor]]

    @classmethod
    def of(cls, loss: Loss, weights: Mapping[str, Tensor]) -> Expansion:
        """Compute the gradient of ``loss`` at ``weights``, and set up the Hessian-vector product there."""
        layout = Layout.of(weights, uncompressed=())
        model = {slot.name: weights[slot.name].detach() for slot in layout.compressed}
        counters = {slot.name: weights[slot.name] for slot in layout.uncompressed}
        device = model[layout.compressed[0].name].device

        def flat(arrays: Mapping[str, Tensor]) -> Tensor:
            return layout.flatten(arrays, torch.empty(layout.dim, dtype=layout.working_dtype, device=device))

        def of_floating(arrays: dict[str, Tensor]) -> Tensor:
            return loss({**arrays, **counters})

        gradients, pulled_back = vjp(grad(of_floating), model)[:2]

        def product(v: Tensor) -> Tensor:
            (along,) = pulled_back(layout.split(v))  # v^T H, which is H v: a Hessian is symmetric
            return flat(along)

        return cls(flat(gradients), product, lambda p: layout.join(flat(model) - p, counters))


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
    >>> from flwr_robustcomp.clients.research.second_order import newton_direction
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


_NOISE = 100
"""A vector counts as linearly dependent if orthogonalisation leaves at most this many machine epsilons times its norm."""


def krylov(gradient: Tensor, product: Product, products: int) -> tuple[Tensor, Tensor]:
    """Return an orthonormal basis V, shape (k, d), of a Krylov subspace, and the projected Hessian V H V^T, shape (k, k).

    The subspace is spanned by g, u, H g, H u, ..., where g is the ``gradient``, shape (d,), and u is Gaussian noise, the same
    on all nodes. u supplies the directions of negative curvature that g may lack: at a saddle point g is zero.

    ``product`` computes v -> H v for a symmetric H. It is called once per basis vector, at most ``products`` times; a higher
    limit only extends the subspace. If k < ``products``, the subspace is invariant under H, and V H V^T has H's lowest
    eigenvalue.
    """
    d = len(gradient)
    most = min(products, d)
    basis, projected = gradient.new_empty(most, d), gradient.new_zeros(most, most)
    noise = torch.from_numpy(generator(0, "krylov").standard_normal(d)).to(gradient.dtype).to(gradient.device)
    waiting, k = deque([gradient, noise]), 0
    while waiting and k < most:
        v = waiting.popleft()
        least = _NOISE * torch.finfo(v.dtype).eps * float(v.norm())
        for _ in range(2):  # orthogonalise twice: rounding errors can dominate the first pass's remainder
            v = v - (basis[:k] @ v) @ basis[:k]
        if float(v.norm()) <= least:
            continue
        basis[k] = v / v.norm()
        waiting.append(product(basis[k]))
        k += 1
        projected[k - 1, :k] = projected[:k, k - 1] = basis[:k] @ waiting[-1]
    return basis[:k], projected[:k, :k]


def cubic_direction(gradient: Tensor, hessian: Tensor | Product, *, smoothness: float, iterations: int = 50) -> Tensor:
    """Return the cubic-regularised Newton direction p, which minimises -<g, p> + <p, H p> / 2 + M ||p||^3 / 6.

    A node steps from w to w - p.

    Parameters
    ----------
    gradient : Tensor, shape (d,), floating
        g.
    hessian : Tensor, shape (d, d), or callable
        H, symmetric and possibly indefinite; or the function v -> H v, if the Hessian does not fit in memory.
    smoothness : float
        M, the Hessian's Lipschitz constant: ||H(v) - H(w)|| <= M ||v - w||. A larger M gives shorter steps.
    iterations : int
        The maximum number of Hessian-vector products if H is a function. Each keeps one vector of shape (d,) in memory.

    Returns
    -------
    Tensor, shape (d,)
        A global minimiser; if H is a function, the minimiser in a Krylov subspace. NaN where g or H is not finite.

    Raises
    ------
    ConfigurationError
        Unless M is positive and finite, and ``iterations`` at least 1.

    Notes
    -----
    *Optimality.* p is a minimiser if and only if (H + s I) p = g and H + s I is positive semidefinite, with s = M ||p|| / 2
    (Nesterov and Polyak 2006, section 5). As M falls to 0, p becomes the Newton direction of a positive definite H.

    *Guarantee.* If M is a true Lipschitz constant, the loss falls by at least M ||p||^3 / 12. p = 0 only if g = 0 and H is
    positive semidefinite.

    *Hessian-free mode.* p is exact in the Krylov subspace of g and a fixed random vector (Carmon and Duchi 2018). The cubic
    objective at p is never above 0, more ``iterations`` never raise it, and the guarantee holds. With d iterations p is a
    global minimiser, up to rounding. Few are enough: on a network of 1,210 weights, ten came within 1 % of the minimum.

    *Saddle points.* If g is orthogonal to the eigenvector v of a negative lowest eigenvalue, p + c v and p - c v can be equally
    good. All nodes choose the sign that makes the largest entry of c v positive, so that their steps do not cancel.

    *Source.* Nodes in Ghosh, Maity, Mazumdar and Ramchandran (2021) send compressed minimisers of <g, p> + gamma <p, H p> / 2 +
    M gamma^2 ||p||^3 / 6. Theirs is -1 / gamma times this function's result; here gamma is left to the server's step size.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients.research.second_order import cubic_direction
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
    """Return the weights w - p after one cubic-regularised Newton step (`cubic_direction`), for a node to reply with.

    Parameters
    ----------
    loss : callable
        From weights to the mean loss on the node's data, a scalar that `torch.func` can differentiate twice.
    weights : mapping of str to Tensor
        w_t.
    smoothness, iterations
        As for `cubic_direction`. The Hessian is never formed: an iteration costs about two gradients.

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
    """Raise `ConfigurationError` unless the Hessian's Lipschitz constant ``smoothness`` is positive and finite."""
    require(0 < smoothness < math.inf, "smoothness", smoothness, "positive and finite")


def _minimiser(gradient: Tensor, hessian: Tensor, smoothness: float) -> tuple[Tensor, Tensor]:
    """Minimise the cubic-regularised second-order expansion of the loss; return (p, v), where the minimisers are p +- v.

    v is zero unless the gradient is orthogonal to the direction of most negative curvature, as at a saddle point.
    """
    if not (gradient.isfinite().all() and hessian.isfinite().all()):
        return torch.full_like(gradient, math.nan), torch.zeros_like(gradient)
    eigenvalues, vectors = torch.linalg.eigh(hessian)
    # In double precision, because the squares of vanishing or exploding gradients leave float32's range.
    g, eigenvalues = (vectors.T @ gradient).double(), eigenvalues.double()
    # Drop components at the level of rounding errors: they would pick an arbitrary side at a saddle point.
    g[g.abs() <= 8 * torch.finfo(gradient.dtype).eps * g.norm()] = 0
    least = max(0.0, -float(eigenvalues[0]))  # H + s I has no negative eigenvalue from this s on
    p = _at_or_above(least, g, eigenvalues + least, smoothness)
    missing = (2 * least / smoothness) ** 2 - float(p @ p)
    return vectors @ p.to(vectors), vectors[:, 0] * math.sqrt(missing if g[0] == 0 and missing > 0 else 0.0)


def _at_or_above(least: float, g: Tensor, gaps: Tensor, smoothness: float) -> Tensor:
    """Return the cubic-regularised Newton step p in the Hessian's eigenbasis, by solving the secular equation.

    ``g`` is the gradient in that basis, and M is ``smoothness``. ``least`` is the smallest shift >= 0 that makes the Hessian
    positive semidefinite, and ``gaps`` are the shifted eigenvalues. The step is p_i = g_i / (gaps_i + t), where the extra shift
    t >= 0 solves ||p|| = 2 (least + t) / M, or is 0 if p is already shorter than that.

    1 / ||p|| - M / (2 (least + t)) is concave and increasing in t, so Newton's method converges from any point below the root.
    It starts at the largest t that solves the equation with only one entry of g kept.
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
