"""A run that fails says so, and hands over its model: in the exception, and in a file that the message names."""

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, MetricRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import Checkpointed, QuorumError, configured_mod, configured_strategy, to_arrays
from flwr_robustcomp.checkpoints import read_snapshot
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from flwr_robustcomp.strategies.failure import HandOver
from tests.support.federation import Federation, record, values

START = {"w": np.zeros(8, np.float32)}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def failing_after(last_round, **table):
    def fit(model, node, round_):
        if round_ > last_round:
            raise OSError("the data cannot be read")
        return {"w": model["w"] + 1}

    federation = Federation(fit, policy={"patience": 2, **table})
    return federation.grid, configured_strategy(FedAvg(fraction_evaluate=0.0), federation.config)


def own_loop(strategy, grid, arrays, rounds):
    grid = strategy.begin(grid)
    for number in range(1, rounds + 1):
        replies = grid.send_and_receive(strategy.configure_train(number, arrays, ConfigRecord(), grid))
        arrays = strategy.aggregate_train(number, replies)[0] or arrays


LOOPS = {
    "start": lambda strategy, *arguments: strategy.start(*arguments),
    "a wrapper's start": lambda strategy, grid, *arguments: Strategy.start(strategy, strategy.begin(grid), *arguments),
    "own loop": own_loop,
}


@pytest.mark.parametrize("loop", LOOPS)
def test_nodes_that_fail_for_good_leave_the_model_in_the_error_and_in_one_private_file(loop, home):
    grid, strategy = failing_after(3)
    with pytest.raises(QuorumError) as caught:
        LOOPS[loop](strategy, grid, record(START), 9)
    (path,) = home.rglob("*.npz")
    assert str(path) in str(caught.value) and "round 3" in str(caught.value) and caught.value.model_file == path
    assert values(caught.value.result.arrays)["w"] == pytest.approx(3)
    with np.load(path) as saved:
        assert saved["w"] == pytest.approx(3)


def test_a_bfloat16_model_is_saved_so_that_numpy_reads_it():
    hand_over = HandOver()
    hand_over.begin(after_round=1)
    with pytest.raises(KeyError) as caught, hand_over.step(lambda result: result, to_arrays({"w": torch.ones(3).bfloat16()})):
        raise KeyError
    with np.load(caught.value.model_file) as saved:
        assert saved["w"].tolist() == [1, 1, 1]


@pytest.mark.posix("permission bits")
def test_the_file_is_its_owners(home):
    grid, strategy = failing_after(1)
    with pytest.raises(QuorumError) as caught:
        strategy.start(grid, record(START), 9)
    assert not caught.value.model_file.stat().st_mode & 0o077


@pytest.mark.parametrize(("every", "is_held"), [(1, True), (7, False)])
def test_a_checkpoint_that_holds_the_model_is_named_instead(every, is_held, home, tmp_path):
    grid, strategy = failing_after(3)
    checkpointed = Checkpointed(strategy, tmp_path / "run", every=every)
    with pytest.raises(QuorumError) as caught:
        checkpointed.start(grid, record(START), 9)
    assert (str(checkpointed.path) in str(caught.value)) == (caught.value.model_file is None) == (not home.exists()) == is_held
    assert values(read_snapshot(checkpointed.path).records["model"]["arrays"])["w"] == pytest.approx(3 * is_held)
    assert values(caught.value.result.arrays)["w"] == pytest.approx(3)


def test_an_error_in_the_evaluation_keeps_its_class_and_hands_over_the_best_model():
    def evaluate(server_round, arrays):
        return MetricRecord({"accuracy": [0.1, 0.5, 0.9, 0.8][server_round]})

    grid, strategy = failing_after(9, keep_best="accuracy")
    with pytest.raises(IndexError) as caught:
        strategy.start(grid, record(START), 9, evaluate_fn=evaluate)
    result = caught.value.result
    assert [values(arrays)["w"][0] for arrays in (result.arrays, result.last_arrays)] == pytest.approx([2, 4])
    assert sorted(result.evaluate_metrics_serverapp) == [0, 1, 2, 3]
    assert str(caught.value.model_file) in caught.value.__notes__[-1]


def test_a_short_run_without_any_quorum_fails_and_saves_nothing(home):
    federation = Federation(lambda model, node, round_: model if node else 1 / 0, policy={"quorum": 5})
    with pytest.raises(QuorumError, match="None of the 3 rounds"):
        federation.run(START, 3)
    assert not home.exists()


def test_the_error_quotes_a_node():
    grid, strategy = failing_after(1)
    with pytest.raises(QuorumError, match="the data cannot be read"):
        strategy.start(grid, record(START), 9)


def test_a_run_whose_last_rounds_failed_says_which_model_it_returns(caplog):
    grid, strategy = failing_after(3)
    assert values(strategy.start(grid, record(START), 4).arrays)["w"] == pytest.approx(3)
    assert "model of round 3" in caplog.text


def test_an_error_in_the_old_apis_evaluation_hands_over_the_model():
    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [parameters[0] + 1], 1, {}

    def evaluate(server_round, weights, config):
        return [1.0, 0.5][server_round], {}

    initial = ndarrays_to_parameters([START["w"]])
    stock = OldFedAvg(min_fit_clients=5, fraction_evaluate=0.0, initial_parameters=initial, evaluate_fn=evaluate)
    components = ServerAppComponents(strategy=configured_strategy(stock, {}), config=ServerConfig(num_rounds=3))
    client = ClientApp(lambda context: Client().to_client(), mods=[configured_mod])
    with InProcessGrid(client, 5) as grid, pytest.raises(IndexError) as caught:
        run_server_app(ServerApp(server_fn=lambda context: components), grid)
    assert caught.value.result.arrays.to_numpy_ndarrays()[0] == pytest.approx(2)
    with np.load(caught.value.model_file) as saved:
        assert saved["0"] == pytest.approx(2)


def test_a_home_that_cannot_be_written_does_not_hide_the_error(home):
    home.touch()
    grid, strategy = failing_after(2)
    with pytest.raises(QuorumError, match="could not be saved") as caught:
        strategy.start(grid, record(START), 9)
    assert values(caught.value.result.arrays)["w"] == pytest.approx(2)
