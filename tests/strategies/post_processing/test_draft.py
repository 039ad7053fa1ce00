"""The Arrays of a draft have the values that were put, whatever happens to a room afterwards."""

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy, wire
from flwr_robustcomp.compressors.coding.values import BAND
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.post_processing import Draft

ONES = torch.ones(2, BAND)


def test_writing_to_a_room_leaves_a_finished_array_alone():
    draft = Draft()
    room = draft.room("w", ONES).fill_(1)
    draft.put("w", room)
    arrays = draft.finish()
    room.fill_(2)
    assert wire.same_bytes(arrays["w"], wire.to_array(ONES))


def test_a_repaired_array_takes_the_place_of_its_room():
    draft = Draft()
    draft.put("w", draft.room("w", ONES).fill_(-1).abs())
    assert wire.same_bytes(draft.finish()["w"], wire.to_array(ONES))


@pytest.mark.parametrize(("bits", "prunes"), [(2, False), (0.25, False), (2, True)])
def test_the_reported_step_of_a_large_array_is_its_distance_from_the_last(bits, prunes):
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        trained = weights + np.random.default_rng(context.node_id).normal(0, 0.01, weights.shape).astype(np.float32)
        trained[(abs(weights) < 0.01) & prunes] = 0
        content = {"arrays": ArrayRecord([trained]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    config, models = {"robustcomp.bits": bits}, []
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), config)
    first = ArrayRecord([np.random.default_rng(0).normal(0, 0.1, (513, 512)).astype(np.float32)])
    with InProcessGrid(app, 3, run_config=config) as grid:
        strategy.start(grid, first, 2, evaluate_fn=lambda _, arrays: models.extend(arrays.to_numpy_ndarrays()))
    distances = np.linalg.norm(np.diff(np.array(models, float), axis=0), axis=(1, 2))
    np.testing.assert_allclose([report.step for report in strategy.reports], distances, rtol=1e-5)
