import weakref

import torch
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire.flower.callers import callers
from tests.support.apps import app


def test_looking_at_a_caller_keeps_none_of_its_variables_alive():
    def start():
        model = torch.zeros(1)
        reference = weakref.ref(model)
        assert [name for name, _ in callers(__name__, {"start"})] == ["start"]
        del model
        return reference() is None

    assert start()


def test_a_run_frees_the_model_of_the_round_before():
    models, alive = [], []

    def evaluate(server_round, arrays):
        alive.append(sum(model() is not None for model in models[1:]))  # the caller holds the first one
        models.append(weakref.ref(arrays))

    client = app(lambda model: {"w": model["w"] + torch.linspace(-1, 1, 50_000)}, [configured_mod])
    with InProcessGrid(client, 3) as grid:
        strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), {})
        strategy.start(grid, to_arrays({"w": torch.zeros(50_000)}), 3, evaluate_fn=evaluate)
    assert alive == [0, 0, 0, 0]
