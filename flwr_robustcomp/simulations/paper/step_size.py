"""The step sizes of the reproduced figures: the paper gives none, so each follows from a rule (benchmarks/accuracy.md)."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence

from flwr_robustcomp.observers.records.record import RoundRecord

__all__ = ["best_step", "inverse_smoothness", "largest_descending_step"]

_COARSE = [2.0**k for k in range(-11, -1)]  # 0.0005 ... 0.25


def inverse_smoothness(samples: int, dimension: int) -> float:
    """Return the step size 1/L_F, one over the loss's smoothness, for least squares on N rows of d standard normal entries.

    Theorems 1 to 3 take gamma = c/L_F. With F(w) = (1/2N) ||Aw - b||^2, L_F is the largest eigenvalue of A^T A / N, which
    tends to (1 + sqrt(d/N))^2 (Marchenko and Pastur 1967): 2.25 for the paper's N = 4000, d = 1000.
    """
    return 1.0 / (1.0 + math.sqrt(dimension / samples)) ** 2


def best_step(run: Callable[[Sequence[float]], Sequence[Sequence[RoundRecord]]]) -> tuple[float, dict[str, float]]:
    """Find the constant step size with the smallest final error; return it and the final error of every step tried.

    ``run`` trains once per given step size and returns each run's round records. The search tries the powers of two from 2^-11
    to 2^-2, then refines the best once by factors of sqrt(2).
    """
    errors: dict[float, float] = {}

    def measure(steps: Sequence[float]) -> float:
        new = [step for step in steps if step not in errors]
        errors.update({s: _final(records) for s, records in zip(new, run(new), strict=True)})
        return min(errors, key=lambda step: (errors[step], step))

    coarse = measure(_COARSE)
    best = measure([coarse / math.sqrt(2), coarse * math.sqrt(2)])
    return best, {f"{step:.6g}": errors[step] for step in sorted(errors)}


def largest_descending_step(
    run: Callable[[float], Sequence[RoundRecord]], steps: Sequence[float]
) -> tuple[float, dict[str, list[float]]]:
    """Find the largest step size whose loss falls in every round; return it and the loss curve of every step tried.

    ``run`` trains with one step size and returns the round records. ``steps`` must not be empty, and is tried largest first.
    If no step qualifies, the smallest is returned.
    """
    losses: dict[str, list[float]] = {}
    step = math.nan
    for step in sorted(steps, reverse=True):
        values = [math.inf if record["loss"] is None else float(record["loss"]) for record in run(step)]
        losses[f"{step:g}"] = values
        if all(after < before for before, after in itertools.pairwise(values)):
            break
    return step, losses


def _final(records: Sequence[RoundRecord]) -> float:
    value = records[-1]["error"]
    return math.inf if value is None else float(value)
