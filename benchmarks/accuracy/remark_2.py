"""Is compression free, as remark 2 of the paper says? The error of a mean over more and more nodes, by compressor.

`python -m benchmarks.accuracy.remark_2` prints the table of error floors. Every node has n = 4 points of a skewed
distribution, all nodes are honest, and F(w) = E||w - z||^2 / 2, so that grad F(w) = w - E z.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors import Compressor, Identity, L1Sign, RandomK, TopK

__all__ = ["DIMENSION", "METHODS", "NODES", "SAMPLES", "SEEDS", "Method", "floor_of", "table"]

NODES = (100, 1_000, 10_000, 100_000)
SAMPLES, DIMENSION, SEEDS = 4, 8, 3
_STEP, _ROUNDS = 0.1, 300

Rows = npt.NDArray[np.float64]
Quantise = Callable[[Rows, np.random.Generator], Rows]


def _whole(x: Rows, rng: np.random.Generator) -> Rows:
    return x


def _scaled_signs(x: Rows, rng: np.random.Generator) -> Rows:
    signs: Rows = np.abs(x).mean(axis=1, keepdims=True) * np.where(x < 0, -1.0, 1.0)
    return signs


def _largest(x: Rows, rng: np.random.Generator) -> Rows:
    return _only(x, np.abs(x).argmax(axis=1))


def _any(x: Rows, rng: np.random.Generator) -> Rows:
    kept: Rows = x.shape[1] * _only(x, rng.integers(x.shape[1], size=len(x)))
    return kept


def _only(x: Rows, places: npt.NDArray[np.intp]) -> Rows:
    kept, rows = np.zeros_like(x), np.arange(len(x))
    kept[rows, places] = x[rows, places]
    return kept


@dataclass(frozen=True)
class Method:
    """A compressor, the same for many rows at once, and whether nodes keep residuals.

    A hundred thousand payloads a round would take hours; a test holds ``quantise`` against the compressor.
    """

    compressor: Compressor
    quantise: Quantise
    error_feedback: bool = False


METHODS: dict[str, Method] = {
    "none": Method(Identity(), _whole),
    "scaled sign": Method(L1Sign(), _scaled_signs),
    "top-k, 1 of 8": Method(TopK(k=1), _largest),
    "random-k, 1 of 8, unbiased": Method(RandomK(k=1, unbiased=True), _any),
    "scaled sign, error feedback": Method(L1Sign(), _scaled_signs, error_feedback=True),
    "top-k, 1 of 8, error feedback": Method(TopK(k=1), _largest, error_feedback=True),
}


def floor_of(method: Method, nodes: int, seed: int) -> float:
    """Return the mean of ||grad F(w_t)||^2 over the second half of a run, from w_0 at the optimum."""
    rng = np.random.default_rng([seed, nodes])
    # Squares of normal variables, less their mean: a long tail on one side.
    points = (rng.standard_normal((nodes, SAMPLES, DIMENSION), dtype=np.float32) ** 2 - 1).mean(axis=1).astype(np.float64)
    w, residuals, squares = np.zeros(DIMENSION), np.zeros_like(points), []
    for _ in range(_ROUNDS):
        squares.append(float(w @ w))
        p = _STEP * (w - points) + residuals
        q = method.quantise(p, rng)
        if method.error_feedback:
            residuals = p - q
        w = w - q.mean(axis=0)
    return float(np.mean(squares[_ROUNDS // 2 :]))


def table() -> str:
    """Return the mean floor over seeds, as Markdown."""
    lines = [f"| compression | {' | '.join(f'm = {nodes:,}' for nodes in NODES)} |", f"|---|{'--:|' * len(NODES)}"]
    for name, method in METHODS.items():
        floors = [np.mean([floor_of(method, nodes, seed) for seed in range(SEEDS)]) for nodes in NODES]
        lines.append(f"| {name} | {' | '.join(f'{floor:.1e}' for floor in floors)} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(table(), end="")
