"""Logistic regression that anybody can make again: a packaged table, cut into nodes in its own order, and no randomness."""

from __future__ import annotations

import torch
from torch import Tensor

from flwr_robustcomp.simulations.problems.logistic_regression import load_table

NODES, EACH = 7, 80


def rows(node: int | None = None) -> tuple[Tensor, Tensor]:
    """Return a node's examples, or those of all nodes: features, shape (n, 31), and labels, 0 or 1.

    Node i has the rows 80 i to 80 i + 79 of scikit-learn's breast cancer table. Columns are standardised over the whole table,
    and the last one is 1.
    """
    features, labels = load_table("breast-cancer", None)
    own = slice(NODES * EACH) if node is None else slice(node * EACH, (node + 1) * EACH)
    return features[own], labels[own]


def gradient(w: Tensor, a: Tensor, labels: Tensor, mu: float) -> Tensor:
    """Return the gradient of the mean logistic loss plus (mu / 2) ||w||^2."""
    return (torch.sigmoid(a @ w) - labels) @ a / len(a) + mu * w


def hessian(w: Tensor, a: Tensor, mu: float) -> Tensor:
    """Return its Hessian, shape (d, d)."""
    p = torch.sigmoid(a @ w)
    return (a.T * (p * (1 - p))) @ a / len(a) + mu * torch.eye(a.shape[1], dtype=a.dtype)


def minimum(mu: float) -> Tensor:
    """Return w*, shape (31,), of all nodes together; by Newton's method from zero."""
    a, labels = rows()
    w = torch.zeros(a.shape[1], dtype=a.dtype)
    for _ in range(30):
        w = w - torch.linalg.solve(hessian(w, a, mu), gradient(w, a, labels, mu))
    return w
