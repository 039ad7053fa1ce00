"""Flower's mods that count a message's bytes can stand in front of ours, and change nothing."""

import numpy as np
import pytest
from flwr.clientapp.mod import arrays_size_mod, message_size_mod
from flwr.server.strategy import FedAvg as OldFedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.wire.downlink.records import RESEND
from tests.support import old_apps
from tests.support.federation import Federation, descend, noise

MODEL = {"w": noise(0), "temperature": np.array(1.5, np.float32), "steps": np.array(3), "empty": np.zeros(0, np.float32)}
TABLES = {
    "default": {},
    "below one bit": {"compressor": {"bits": 0.25}},
    "initial arrays": {"downlink": {"initial_arrays": True}},
    "signs": {"compressor": "l1-sign", "downlink": "auto"},
    "each array": {"compressor": "l1-sign", "granularity": "array", "downlink": "replica"},
    "replica": {"downlink": "replica"},
    "estimates": {"compressor": "l1-sign", "strategy": {"name": "byz-ef21", "trim": 1}},
}


def fit(model, node, round_):
    return descend(model, node, round_) | {"temperature": model["temperature"] + 1}


def forgetful(message, context, call_next):
    if message.content["config"]["server-round"] == 3 and context.node_config["partition-id"] == 0:
        context.state.clear()
    return configured_mod(message, context, call_next)


def counted(message, context, call_next):
    def inner(message, context):
        return arrays_size_mod(message, context, lambda *arguments: forgetful(*arguments, call_next))

    return message_size_mod(message, context, inner)


@pytest.mark.parametrize("name", TABLES)
def test_the_same_messages_travel(name):
    sizes = []
    for mod in (forgetful, counted):
        federation = Federation(fit, mod=mod, **TABLES[name])
        federation.run(MODEL, fraction_evaluate=1.0)
        assert not any(report.rejected for report in federation.strategy.reports)
        sizes.append({key: federation.bytes_down(*key) for key in federation.wire})
    assert sizes[0] == sizes[1]
    if name == "default":
        assert RESEND in federation.wire["train", 3, 0][0][1]


def test_the_old_api_trains_the_same_model():
    def make():
        initial = old_apps.parameters([noise(0)])
        strategy = OldFedAvg(initial_parameters=initial, min_available_clients=4, on_fit_config_fn=lambda _: {"epochs": 1})
        return configured_strategy(strategy, {"robustcomp.strategy.seed": 1})

    usual = old_apps.run(old_apps.client_app([configured_mod]), make, rounds=3)
    behind = old_apps.run(old_apps.client_app([message_size_mod, arrays_size_mod, configured_mod]), make, rounds=3)
    assert not np.array_equal(usual.models[0], usual.models[-1])
    np.testing.assert_allclose(behind.models, usual.models, atol=1e-4)
