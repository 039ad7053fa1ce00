"""The scores and the clustering of FLDetector (Zhang, Cao, Jia and Gong 2022)."""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.filters.vectors import Matrix

_REFERENCES = 20
"""The number of uniform samples with which the gap statistic compares the scores."""


def hessian_product(steps: Tensor, changes: Tensor, vector: Tensor) -> Tensor:
    """Multiply ``vector``, (d,), by the L-BFGS estimate of the Hessian, in its compact form (Byrd et al. 1994).

    The rows of ``steps`` and ``changes``, both (k, d), are the last changes of the model and of its gradient, oldest first.
    The result is zero where they give no estimate, as after a step of zero.
    """
    curvatures = steps @ changes.T  # (k, k)
    sigma = curvatures[-1, -1] / (steps[-1] @ steps[-1])
    lower = curvatures.tril(-1)
    upper_blocks = torch.cat([sigma * (steps @ steps.T), lower], dim=1)
    lower_blocks = torch.cat([lower.T, -curvatures.diag().diag()], dim=1)
    middle = torch.cat([upper_blocks, lower_blocks])  # (2 k, 2 k)
    if not middle.isfinite().all():
        return torch.zeros_like(vector)
    basis = torch.cat([sigma * steps, changes])  # (2 k, d)
    coefficients: Tensor = torch.linalg.pinv(middle, hermitian=True) @ (basis @ vector)
    return sigma * vector - coefficients @ basis


def upper_cluster(scores: Matrix, rng: np.random.Generator) -> list[int]:
    """Return the indices in the higher of two clusters of scores; none if the gap statistic prefers a single cluster.

    Tibshirani et al. 2001 choose one cluster if Gap(1) >= Gap(2) - s_2, so more than two need not be tried.
    """
    if len(scores) < 3 or np.ptp(scores) == 0:
        return []
    order = np.argsort(scores)
    size, unexplained = _two_means(scores[order])
    references = np.log([_two_means(np.sort(rng.random(len(scores))))[1] for _ in range(_REFERENCES)])
    error = references.std() * math.sqrt(1 + 1 / _REFERENCES)
    if unexplained >= math.exp(references.mean() - error):
        return []
    return sorted(order[size:].tolist())


def _two_means(ascending: Matrix) -> tuple[int, float]:
    """Return the size of the lower cluster in the best split, and the share of the variance that stays within the two."""
    centred = ascending - ascending.mean()
    sizes = np.arange(1, len(centred))
    between = np.cumsum(centred)[:-1] ** 2 * len(centred) / (sizes * sizes[::-1])
    return int(sizes[between.argmax()]), float(1 - between.max() / (centred @ centred))
