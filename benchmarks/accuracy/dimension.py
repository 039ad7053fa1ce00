"""How does the error that remains grow with the dimension d? By filter and by compressor, under attack.

`python -m benchmarks.accuracy.dimension` prints the table of error floors. Nodes estimate the mean of a
skewed distribution with variance 1 in each coordinate: F(w) = E||w - z||^2 / 2, so that grad F(w) = w - E z. The threshold
by norm meets the attack that was made for it, and the spectral filter the worse of that and its own.
The runs are ordinary scenarios.
"""

from __future__ import annotations

import logging
import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems.base import FullBatch, Relabel

__all__ = [
    "ATTACKS",
    "BYZANTINE",
    "COMPRESSORS",
    "FILTERS",
    "NODES",
    "SAMPLES",
    "SEEDS",
    "SkewedMean",
    "floor_of",
    "lower_bound",
    "table",
]

NODES, BYZANTINE, SAMPLES = 100, 20, 4

SEEDS = {10: 2, 100: 1, 1_000: 1, 10_000: 1}
"""How many runs are averaged for each d: with many coordinates one run is an average already."""

COMPRESSORS: dict[str, str | dict[str, Any]] = {
    "no compression": "identity",
    "scaled sign, biased": "l1-sign",
    "`drive`, biased, rotated": "drive",
    "4 levels, unbiased, rotated": {"name": "rotated-quantizer", "levels": 4, "contraction": False},
}

FILTERS: dict[str, dict[str, Any]] = {
    "by norm": {"name": "norm-threshold"},
    "spectral": {"name": "robust-compressed", "filters": "spectral", "length_screen": 100},
}

ATTACKS = {"by norm": ("under-threshold",), "spectral": ("under-threshold", "under-eigenvalue")}

_STEP, _ROUNDS = 1.0, 24


class SkewedMean(FullBatch):
    """The mean of squares of normal variables, less 1 and over the root of 2: a long tail on one side, mean 0 and variance 1.

    Parameters
    ----------
    nodes, seed : int
        As for every problem.
    samples : int
        n, the points of a node.
    dimension : int
        d.
    """

    metric = "square"
    better = "lower"
    labelled = False

    def __init__(self, nodes: int, seed: int, *, samples: int = SAMPLES, dimension: int = 10) -> None:
        self.dimension, self.samples = dimension, samples
        self._means = np.stack([self._mean(generator(seed, "points", partition=node)) for node in range(nodes)])

    def initial(self) -> dict[str, Tensor]:
        """Return the optimum."""
        return {"w": torch.zeros(self.dimension, dtype=torch.float64)}

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return w less the mean of the node's points."""
        return {"w": model["w"] - torch.from_numpy(self._means[partition])}

    def num_examples(self, partition: int) -> int:
        """Return n."""
        return self.samples

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return ||grad F(w)||^2."""
        return {"square": float(model["w"] @ model["w"])}

    def _mean(self, rng: np.random.Generator) -> np.ndarray:
        points = rng.standard_normal((self.samples, self.dimension))
        return np.asarray((points**2 - 1).mean(axis=0) / math.sqrt(2))


def floor_of(name: str, compressor: str, attack: str, dimension: int, seed: int, *, rounds: int = _ROUNDS) -> float:
    """Return the mean of ||grad F(w_t)||^2 over the last sixth of a run, from w_0 at the optimum."""
    scenario = Scenario(
        nodes=NODES,
        byzantine=BYZANTINE,
        problem={"name": f"{__spec__.name}:SkewedMean", "dimension": dimension},  # type: ignore[arg-type]
        compressor=COMPRESSORS[compressor],  # type: ignore[arg-type]
        strategy=FILTERS[name] | {"trim": BYZANTINE, "step_size": _STEP},  # type: ignore[arg-type]
        attack=attack,  # type: ignore[arg-type]
        rounds=rounds,
        seed=seed,
    )
    return float(np.mean([record["square"] for record in run_scenario(scenario)[-max(rounds // 6, 1) :]]))


def lower_bound(dimension: int) -> float:
    """Return alpha^2 / n + d / (m n): no algorithm has a smaller order (Yin et al. 2018, Observation 1)."""
    return (BYZANTINE / NODES) ** 2 / SAMPLES + dimension / (NODES * SAMPLES)


def table() -> str:
    """Return the floors as Markdown: means over seeds, the largest of all attacks."""
    logging.getLogger("flwr").setLevel(logging.ERROR)
    lines = [f"| filter | compression | {' | '.join(f'd = {d:,}' for d in SEEDS)} |", f"|---|---|{'--:|' * len(SEEDS)}"]
    for name in FILTERS:
        for compressor in COMPRESSORS:
            floors = [
                max(
                    float(np.mean([floor_of(name, compressor, attack, d, seed) for seed in range(seeds)]))
                    for attack in ATTACKS[name]
                )
                for d, seeds in SEEDS.items()
            ]
            lines.append(f"| {name} | {compressor} | {' | '.join(map(_written, floors))} |")
    lines.append(f"| | *lower bound* | {' | '.join(_written(lower_bound(d)) for d in SEEDS)} |")
    return "\n".join(lines) + "\n"


def _written(floor: float) -> str:
    """Return two digits, without an exponent."""
    return f"{floor:.0f}" if floor >= 10 else f"{floor:.2g}"


if __name__ == "__main__":
    print(table(), end="")
