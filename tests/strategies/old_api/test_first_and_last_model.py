"""In the old API no client sets the first model, and ``policy.keep_best`` makes the best model the last."""

import numpy as np
import pytest
from flwr.client import NumPyClient
from flwr.common import parameters_to_ndarrays
from flwr.server import Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server.strategy import FedAvg

from flwr_robustcomp import ConfigurationError, OldStrategy, Settings, configured_mod, configured_strategy
from flwr_robustcomp.simulations import run_server_app
from tests.strategies.old_api.old_rounds import manager, options, wrapped
from tests.support.old_apps import OneByOne, client_app, parameters


def place(weights):
    """Each round adds 1 to the weights, and the loss is lowest at 3."""
    return round(float(weights[0].mean()), 3)


class Client(NumPyClient):
    def fit(self, weights, config):
        return [w + 1 for w in weights], 5, {}

    def evaluate(self, weights, config):
        return 10.0 + abs(place(weights) - 3), 5, {}


@pytest.mark.parametrize(
    "make",
    [
        lambda: configured_strategy(FedAvg(), {}),
        lambda: wrapped(FedAvg()),
        lambda: OldStrategy(Settings().make_strategy()),
    ],
)
def test_a_run_without_a_first_model_is_refused(make):
    with pytest.raises(ConfigurationError, match="initial_parameters="):
        make().initialize_parameters(manager(4))


def test_a_strategy_may_make_its_own_first_model():
    first = parameters([np.zeros(4)])

    class Own(FedAvg):
        def initialize_parameters(self, client_manager):
            return first

    assert configured_strategy(Own(), {}).initialize_parameters(manager(4)) is first


@pytest.mark.slow
@pytest.mark.parametrize("judge", ["server", "nodes"])
@pytest.mark.parametrize("rounds", [3, 4, 7], ids=["best is last", "to the end", "stopped"])
def test_the_server_and_the_final_evaluation_get_the_best_model(rounds, judge):
    config = {"robustcomp.policy.keep-best": "loss", "robustcomp.policy.stop-after": 2}
    evaluated = []

    def evaluate(server_round, weights, config):
        evaluated.append((server_round, place(weights)))
        return (10.0 + abs(place(weights) - 3), {}) if judge == "server" else None

    strategy = configured_strategy(
        FedAvg(**options(initial_parameters=parameters([np.zeros(4)]), evaluate_fn=evaluate)), config
    )
    server = Server(client_manager=SimpleClientManager(), strategy=strategy)
    components = ServerAppComponents(server=server, config=ServerConfig(num_rounds=rounds))
    with OneByOne(client_app([configured_mod], lambda _: Client()), 5, run_config=config) as grid:
        run_server_app(ServerApp(server_fn=lambda context: components), grid)
    assert place(parameters_to_ndarrays(server.parameters)) == 3
    assert evaluated[-1] == (rounds, 3)
    assert len(evaluated) == (4 if rounds == 3 else rounds + 2)


def test_keep_best_is_refused_where_the_last_round_is_unknown():
    strategy = configured_strategy(FedAvg(**options()), {"robustcomp.policy.keep-best": "loss"})
    with pytest.raises(ConfigurationError, match="keep_best"):
        strategy.initialize_parameters(manager(4))


@pytest.mark.parametrize("strategy", ["robust-compressed", "fed-median"])
@pytest.mark.parametrize(
    ("name", "value"), [("deadline", 0.2), ("surplus", 1), ("late", "next"), ("asynchronous", True), ("straggler_factor", 3)]
)
def test_a_run_does_not_begin_with_arrivals_that_its_server_would_ignore(strategy, name, value):
    config = {"robustcomp.strategy": strategy, f"robustcomp.arrivals.{name}": value}
    with pytest.raises(ConfigurationError, match=f"arrivals.{name} must be"):
        configured_strategy(FedAvg(initial_parameters=parameters([np.zeros(3)])), config).initialize_parameters(None)
