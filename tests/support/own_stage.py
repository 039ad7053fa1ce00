"""A user's own stage, with a model and a training for it."""

from dataclasses import dataclass

import numpy as np

from flwr_robustcomp.strategies import Stage
from tests.support.federation import noise

MODEL = {"w": noise(0), "head": noise(3, shape=(40, 30))}


def fit(model, node, round_):
    return {name: w + 0.1 * noise(1, round_, shape=w.shape) + 0.02 * noise(2, node, shape=w.shape) for name, w in model.items()}


@dataclass(frozen=True)
class Thaw(Stage):
    """Freezes an array in the first rounds, which it counts itself."""

    array: str = "head"
    rounds: int = 2
    name = "thaw"

    def __call__(self, survivors, state):
        factors, seen = np.ones_like(survivors.array_norms), state.get("seen", np.array(0))
        factors[:, survivors.array_names.index(self.array)] = seen >= self.rounds
        return survivors.scaled(factors, self.name), {"seen": seen + 1}
