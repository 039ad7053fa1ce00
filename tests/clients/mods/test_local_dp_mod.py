"""A node does not train a model that Flower's `LocalDpMod` would leave partly unprotected."""

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod

from flwr_robustcomp import ConfigurationError, configured_mod
from tests.support.apps import node, request
from tests.support.federation import record, values


def passing(message, context, call_next):
    return call_next(message, context)


def ask(other, mods, trained):
    app = ClientApp(mods=[configured_mod, passing])

    @app.train(mods=mods)
    def train(message, context):
        trained.append(context.node_id)
        model = values(message.content["arrays"])
        content = {"arrays": record(model | {"w": model["w"] + 1}), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    message = request({})
    message.content["arrays"] = record({"w": np.zeros(64, "f4"), "other": other})
    return app(message, node())


@pytest.mark.parametrize("other", [np.ones(3, "c8"), np.arange(3), np.array(1, "f4"), np.ones(3, "f2")], ids=repr)
def test_unprotected_arrays_are_refused_only_under_that_mod(other):
    trained = []
    with pytest.raises(ConfigurationError, match=r"'other'.*LocalDpMod"):
        ask(other, [LocalDpMod(1.0, 2.0, 0.5, 1e-5)], trained)
    assert not trained
    assert not ask(other, [], trained).has_error()


def test_real_arrays_pass():
    assert not ask(np.ones(3), [LocalDpMod(1.0, 2.0, 0.5, 1e-5)], []).has_error()
