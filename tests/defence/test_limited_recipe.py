"""The limits on arrays and coordinates also hold under other rules than the mean, and for the nodes' stored vectors."""

import numpy as np
import pytest

from flwr_robustcomp.defence.default import RECIPE
from tests.support.federation import Federation, noise

NODES = 5
STRATEGIES = [{"rule": "median"}, {"rule": "trimmed-mean"}, {"name": "byz-ef21"}, {"name": "node-momentum", "beta": 0.0}]


def spike(model, node, round_):
    """Node 0 sends the honest mean, and spends an honest node's distance from it on one weight of the head."""
    steps = [noise(0) + 0.5 * noise(1, other) for other in range(1, NODES)]
    head = np.full(64, 0.01, np.float32)
    if node:
        return {"head": model["head"] + head, "body": model["body"] + steps[node - 1]}
    mean = np.mean(steps, axis=0)
    head[0] = 0.9 * np.linalg.norm(steps[0] - mean)
    return {"head": model["head"] + head, "body": model["body"] + mean}


@pytest.mark.parametrize("strategy", STRATEGIES, ids=str)
def test_an_attacker_cannot_spend_its_length_on_one_weight(strategy):
    def moved(**more):
        federation = Federation(spike, nodes=NODES, compressor="drive", strategy={**strategy, **more})
        model = {"head": np.zeros(64, np.float32), "body": 0 * noise(0)}  # in this order, a rotation mixes them
        return federation.run(model, 1)["head"][0]

    assert moved() < 2 < moved(filters=RECIPE)
