"""A training of nearly orthogonal steps, and whom the defence drops in it."""

import numpy as np

from tests.support.federation import noise


def drifting(attackers, factor=-1.0, signal=0.25):
    """Nearly orthogonal steps with a small common part, which attackers reverse."""

    def fit(model, node, round_):
        return {"w": model["w"] + np.float32(factor if node < attackers else 1) * (signal + noise(node, round_))}

    return fit


def dropped(federation):
    return [sorted(federation.grid.partition_of[node] for node in report.trimmed) for report in federation.strategy.reports]
