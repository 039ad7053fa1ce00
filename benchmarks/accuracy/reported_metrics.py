"""How often the bound on reported metrics changes an honest round's figure, and how far Byzantine nodes can still move one.

``python -m benchmarks.accuracy.reported_metrics FIRST_SEED SEEDS``; a seed is one federation's evaluation.
"""

from __future__ import annotations

import math
import sys

import numpy as np

from flwr_robustcomp.strategies.replies.metrics import Floats, Reports, limits_of

NODES = (3, 5, 10, 50)
TRIM = 0.2


def federation(seed: int, nodes: int) -> tuple[Floats, dict[str, Floats]]:
    """Return sizes that differ 10 to 100 times, and non-IID metrics. Every second federation has one giant site."""
    generator = np.random.default_rng([seed, nodes])
    ratio = 10 ** generator.uniform(1, 2)
    counts = 50 * (generator.uniform(1, 2, nodes) if seed % 2 else ratio ** generator.uniform(0, 1, nodes))
    counts[:2] = 50, 50 * ratio
    counts = counts.round()
    logits = generator.normal(generator.uniform(-1, 3), generator.uniform(0.1, 1), nodes)
    accuracy = generator.binomial(counts.astype(int), 1 / (1 + np.exp(-logits))) / counts
    loss = generator.lognormal(generator.uniform(-3, 1), generator.uniform(0.1, 1), nodes)
    return counts, {"accuracy": accuracy, "loss": loss, "train_time": counts * generator.lognormal(-4, 0.5, nodes)}


def reported(name: str, values: Floats, counts: Floats) -> float:
    """Return the figure that the server reports."""
    limits = limits_of(Reports(name, values[:, None], counts, np.zeros(len(counts), bool)), math.ceil(TRIM * len(counts)))
    mean = float(np.average(values, weights=counts))
    return mean if limits.low[0] <= mean <= limits.high[0] else float(limits.bounded[0])


def shift(name: str, values: Floats, counts: Floats) -> float:
    """Return the largest change of the figure that the last node achieves in a search over its count and value."""
    honest = float(np.average(values, weights=counts))
    claims = np.sort(counts)[-1 - math.ceil(TRIM * len(counts))] * np.array([1, 10, 999])
    lies = np.linspace(0, 1, 21) if name == "accuracy" else honest * np.append(0, np.geomspace(0.1, 100, 30))
    figures = [
        reported(name, np.append(values[:-1], lie), np.append(counts[:-1], claim)) for claim in claims for lie in (*lies, 1e30)
    ]
    return max(abs(figure - honest) for figure in figures) / (1 if name == "accuracy" else honest)


def main(first: int = 1000, seeds: int = 5000) -> None:
    """Print a row for each federation size and metric. Changes are absolute for the accuracy, and otherwise relative."""
    print("| nodes | metric | honest rounds changed | median change | worst | one liar's median shift | worst |")
    print("|--:|---|--:|--:|--:|--:|--:|")
    for nodes in NODES:
        federations = [federation(seed, nodes) for seed in range(first, first + seeds)]
        for name in federations[0][1]:
            changes = []
            for counts, metrics in federations:
                mean = float(np.average(metrics[name], weights=counts))
                if change := abs(reported(name, metrics[name], counts) - mean):
                    changes.append(change / (1 if name == "accuracy" else mean))
            shifts = [shift(name, metrics[name], counts) for counts, metrics in federations[:100]]
            figures = (np.median(changes or [0]), max(changes, default=0), np.median(shifts), max(shifts))
            print(f"| {nodes} | {name} | {100 * len(changes) / seeds:.1f} % |", *(f"{figure:.2f} |" for figure in figures))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
