"""In a linear model, a scaler is clipped by itself, and an intercept with the coefficients."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Aggregator
from tests.support.any_app import App, reply
from tests.support.federation import noise, values


@pytest.mark.parametrize("scaler_first", [False, True])
@pytest.mark.parametrize(("shape", "outputs"), [((3, 20), 3), ((20, 3), 3), ((30, 20), 30), ((1, 20), 1), ((20,), 1)])
def test_a_linear_model_is_that_of_fedavg_whatever_the_units_of_a_nodes_scaler(shape, outputs, scaler_first):
    layer = {"w": np.zeros(shape, "f4"), "b": np.zeros(outputs, "f4")}
    scaler = {"offset": np.zeros(20, "f4"), "span": np.ones(20, "f4")}
    first = scaler | layer if scaler_first else layer | scaler

    def optimum(node, name):
        return noise(2, shape=layer[name].shape) + 0.5 * noise(3, node, shape=layer[name].shape)

    def train(node, round_, content):
        model = values(content["arrays"])
        units = (3000, 100, 130, 80, 160, 110)[node] * np.exp(noise(4, shape=(20,)))
        trained = {name: (model[name] + optimum(node, name)) / 2 for name in layer}
        return reply(model | trained | {"offset": 3 * units, "span": units})

    def error(settings):
        return np.linalg.norm(App(train, 6, settings).run(FedAvg(fraction_evaluate=0.0), first, 8)["w"] - optimum(0, "w"))

    assert error({}) < 1.08 * error(None)


@pytest.mark.parametrize("others", [{}, {"noise": (3,)}, {"count": ()}, {"scale": (20,)}])
def test_an_intercept_is_clipped_only_with_the_weights_that_it_cancels(others):
    means = 1000 * np.exp(noise(0, shape=(20,)))
    slopes = [noise(1, node, shape=(3, 20)) for node in range(6)]
    further = {name: np.ones(shape, "f4") for name, shape in others.items()}
    step = Aggregator(trim=2)([{"w": w, "b": -w @ means, **further} for w in slopes])
    assert np.linalg.norm(step["w"] @ means + step["b"]) < 1e-4 * np.linalg.norm(step["b"])
