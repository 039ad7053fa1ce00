"""Updates that are read as weights stop the run in round 1, and weights never do."""

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import ConfigurationError, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.apps import app


def run(reply, shapes, config):
    first = {str(index): torch.randn(shape) for index, shape in enumerate(shapes)}
    client = app(lambda model: {name: reply(array) for name, array in model.items()}, [configured_mod])
    with InProcessGrid(client, 5, run_config=config) as grid:
        result = configured_strategy(FedAvg(fraction_evaluate=0.0), config).start(grid, to_arrays(first), 1)
    return float(from_arrays(result.arrays)["0"].norm() / first["0"].norm())


def step(array):
    return 0.02 * torch.randn_like(array)


NETWORK = [(200, 100), (200,), (10, 200)]


@pytest.mark.parametrize("shapes", [NETWORK, [(8, 4), (2, 8)]], ids=["compressed", "exact"])
def test_updates_stop_the_run_until_the_setting_says_what_they_are(shapes):
    with pytest.raises(ConfigurationError, match=r"robustcomp\.reply"):
        run(step, shapes, {})
    assert run(step, shapes, {"robustcomp.reply": "update"}) == pytest.approx(1, abs=0.02)
    assert run(step, shapes, {"robustcomp.reply": "weights"}) < 0.5


@pytest.mark.parametrize(
    ("reply", "shapes", "norm"),
    [(lambda array: array / 2, NETWORK, 0.5), (lambda array: array.flip(0), NETWORK, 1.0), (step, [(10, 20), (10,)], 0.0)],
    ids=["strong decay", "another network", "a linear model's exact solution"],
)
def test_weights_that_move_far_train_on(reply, shapes, norm):
    assert run(reply, shapes, {}) == pytest.approx(norm, abs=0.1)


def test_a_large_buffer_decides_nothing():
    shapes = [(20, 10), (4, 20), (300, 100)]

    def with_buffer(weights, buffer):
        return lambda array: buffer(array) if array.shape == shapes[-1] else weights(array)

    assert run(with_buffer(lambda array: array + step(array), step), shapes, {}) == pytest.approx(1, abs=0.02)
    with pytest.raises(ConfigurationError, match=r"robustcomp\.reply"):
        run(with_buffer(step, torch.clone), shapes, {})
