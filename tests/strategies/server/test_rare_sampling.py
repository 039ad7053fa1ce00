"""Where few nodes are sampled, the server asks for the unbiased scale, unless the user has chosen."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import Settings
from flwr_robustcomp.simulations import InProcessGrid


@pytest.mark.parametrize(
    ("config", "fraction", "arrives"),
    [
        ({}, 0.25, 1.0),
        ({"robustcomp.strategy": "fed-avg"}, 0.25, 1.0),
        ({"robustcomp.downlink": "replica"}, 0.25, 1.0),
        ({}, 0.5, 2 / np.pi),
        ({"robustcomp.error_feedback": True}, 0.25, 2 / np.pi),
        ({"robustcomp.error_feedback": False}, 0.25, 2 / np.pi),
        ({"robustcomp.compressor.name": "drive", "robustcomp.compressor.unbiased_scale": False}, 0.25, 2 / np.pi),
    ],
)
def test_how_much_of_a_first_update_arrives(config, fraction, arrives):
    config = {"robustcomp.compressor.name": "drive", **config}
    settings, step = Settings.from_run_config(config), np.random.default_rng(0).standard_normal((200, 64), np.float32)
    step[5:100] = 0
    app, keys = ClientApp(mods=[settings.make_mod()]), set()

    @app.train()
    def train(message, context):
        keys.update(message.content["config"])
        return Message(RecordDict({"arrays": ArrayRecord([step]), "m": MetricRecord({"num-examples": 1})}), reply_to=message)

    with InProcessGrid(app, 20) as grid:
        strategy = settings.make_strategy(fraction_train=fraction, fraction_evaluate=0.0)
        (model,) = strategy.start(grid, ArrayRecord([np.zeros_like(step)]), 1).arrays.to_numpy_ndarrays()
    assert np.vdot(model, step) / np.vdot(step, step) == pytest.approx(arrives, abs=0.02)
    assert keys == {"server-round"}
