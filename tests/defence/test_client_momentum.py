"""The default adds no momentum to one that the nodes keep across rounds."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp.clients import ClientMomentum
from tests.support.any_app import App, reply
from tests.support.federation import noise, values

SHAPE, NODES = (24, 50), 10
WITHOUT = {"strategy.stages.catch-up": False}
CURVATURES = np.geomspace(0.003, 0.3, SHAPE[1])


def error(settings, seed, *, beta=0.0, mod=None, nodes=NODES):
    """Return the distance from the optimum of a quadratic loss, on which the nodes' gradients nearly cancel."""
    classes = noise(seed, 0, shape=(4, *SHAPE))
    shares = np.random.default_rng(seed).dirichlet([0.2] * 4, nodes)
    pulls = 3 * np.tensordot(shares - shares.mean(axis=0), classes, 1) * CURVATURES.mean()
    buffers = np.zeros((nodes, *SHAPE))

    def train(node, round_, content):
        model = values(content["arrays"])["w"]
        buffers[node] = beta * buffers[node] + CURVATURES * model + pulls[node]
        return reply({"w": (model - buffers[node]).astype("f4")})

    app = App(train, nodes, settings, inner=[mod] if mod else [])
    strategy = FedAvg(fraction_train=NODES / nodes, fraction_evaluate=0.0)
    return np.std(app.run(strategy, {"w": noise(seed, 1, shape=SHAPE).astype("f4")}, 30)["w"])


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("momentum", [{"beta": 0.8}, {"mod": ClientMomentum(0.9)}], ids=["buffer", "mod"])
def test_nodes_with_momentum_get_none_from_the_server(momentum, seed):
    assert error({}, seed, **momentum) == pytest.approx(error(WITHOUT, seed, **momentum), rel=0.01)


def test_nodes_without_momentum_still_get_the_servers():
    assert error({}, 0) < 0.9 * error(WITHOUT, 0)


@pytest.mark.parametrize(("beta", "most"), [(0.0, 0.95), (0.8, 1.05)])
def test_sampled_nodes_get_the_servers_momentum_only_if_they_keep_none(beta, most):
    assert error({}, 0, beta=beta, nodes=50) < most * error(None, 0, beta=beta, nodes=50)
