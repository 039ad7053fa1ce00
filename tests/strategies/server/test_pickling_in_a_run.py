"""A strategy can be pickled while it runs, and the pickle holds neither the Grid nor the messages of finished rounds."""

import pickle

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Arraywise, RobustCompressed, configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid
from tests.releases.objects import parts

MODEL = ArrayRecord({"w": torch.ones(300, 300)})  # large enough to be compressed both ways
APP = ClientApp(mods=[configured_mod])


@APP.train()
def _train(message, context):
    w = message.content["arrays"]["w"].numpy()
    step = np.random.default_rng(context.node_config["partition-id"]).normal(1, size=w.shape).astype(w.dtype)
    arrays = ArrayRecord({"w": torch.from_numpy(w - step)})
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


@APP.evaluate()
def _evaluate(message, context):
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1, "loss": 1.0})}), reply_to=message)


class Pickler:
    """A callback that pickles its strategy, which holds the callback in turn."""

    def __init__(self):
        self.strategy, self.pickles = None, []

    def __call__(self, *arguments):
        self.pickles.append(pickle.dumps(self.strategy))

    def __reduce__(self):
        return Pickler, ()


def _run(strategy, rounds=3, **options):
    with InProcessGrid(APP, 5) as grid:
        strategy.start(grid, MODEL, rounds, **options)


@pytest.mark.slow
@pytest.mark.parametrize("callback", ["evaluate_fn", "on_round"])
def test_the_default_strategy_is_pickled_from_a_callback(callback):
    pickler = Pickler()
    pickler.strategy = strategy = configured_strategy(FedAvg(), {}, on_round=pickler if callback == "on_round" else None)
    _run(strategy, evaluate_fn=pickler if callback == "evaluate_fn" else None)
    assert "replica" in strategy.reports[-1].forms
    loaded = pickle.loads(pickler.pickles[-1])
    assert loaded.reports == strategy.reports
    responses = len(pickle.dumps(strategy.defence._server.stage_states.latest["response"]))  # test_response.py bounds these
    rest = len(pickler.pickles[-1]) - 2 * responses  # of this round and the last
    assert rest < 3 * len(MODEL["w"].data), "the round's model, the replica, and its packed changes"
    _run(loaded, rounds=1)
    assert len(loaded.reports[-1].kept) == 5


def test_a_copy_made_while_nodes_train_aggregates_their_replies():
    strategy = configured_strategy(FedAvg(), {})
    with InProcessGrid(APP, 5) as grid:
        messages = strategy.configure_train(1, MODEL, ConfigRecord(), grid)
        loaded = pickle.loads(pickle.dumps(strategy))
        assert not any(isinstance(part, Grid) for part in parts(loaded))
        arrays, _ = loaded.aggregate_train(1, grid.send_and_receive(messages))
        loaded.configure_train(2, arrays, ConfigRecord(), grid)
    assert loaded.downlink_encoder.traffic.forms == {"replica": 5}, "it has heard that the nodes keep the model"


def test_the_memory_of_nodes_is_pickled():
    strategy = RobustCompressed(compressor=Arraywise(), filters="fools-gold", memory=0.5)
    _run(strategy, rounds=1)
    histories = pickle.loads(pickle.dumps(strategy)).state()["robustcomp.memory"]
    assert len(histories) == 5 and histories == strategy.state()["robustcomp.memory"]
