"""A node's false or malformed claims about zeros and untouched slices cost only that node."""

import zlib

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.coding.masks import write_zeros
from tests.integration.honest_apps.idle import Reading
from tests.support.any_app import App, reply
from tests.support.federation import SHAPE, noise, values


def train(node, round_, content):
    return reply({"w": (values(content["arrays"])["w"] + noise(1) + 0.3 * noise(2, node, round_)) / 2})


@pytest.mark.parametrize("field", ["untouched", "decaying"])
@pytest.mark.parametrize(("text", "rejected"), [("0.1." + "ff" * (SHAPE[1] // 8), 0), ("0.2.ff", 1), ("0.1.ff", 1), (7, 1)])
def test_one_node_cannot_freeze_slices_and_malformed_ones_reject_it_alone(text, rejected, field):
    def claim(message, context, call_next):
        answer = call_next(message, context)
        if context.node_config["partition-id"] == 0:
            answer.content[wire.exact.RECORD] = ConfigRecord({field: text})
        return answer

    app = App(train, 5, {}, outer=[claim])
    final = app.run(FedAvg(fraction_evaluate=0.0), {"w": noise(0)}, 1)["w"]
    assert len(app.rejections) == rejected and np.mean(final != noise(0)) > 0.99
    assert np.corrcoef(final.ravel(), noise(1).ravel())[0, 1] > 0.5


def with_masks(text, data):
    def mod(message, context, call_next):
        answer = call_next(message, context)
        if context.node_config["partition-id"] == 0:
            answer.content[wire.exact.RECORD] = ConfigRecord({wire.zeros.FIELD: text(len(data))})
            answer.content["arrays"].update(wire.to_arrays({wire.zeros.ARRAY: np.frombuffer(data, np.uint8).copy()}))
        return answer

    return mod


def test_one_node_cannot_set_weights_to_zero():
    claim = with_masks("0:{}".format, write_zeros(noise(0), np.zeros(SHAPE)))
    finals = [
        App(train, 5, {}, outer=outer).run(Reading(fraction_evaluate=0.0), {"w": noise(0)}, 2)["w"] for outer in ([], [claim])
    ]
    np.testing.assert_array_equal(*finals)


@pytest.mark.parametrize(
    ("text", "data"),
    [
        ("0:{}".format, b"no zlib"),
        ("0:{}".format, zlib.compress(bytes(10**7))),
        ("0:{}".format, zlib.compress(bytes(128 * 20)) + b"more"),
        ("1:{}".format, b""),
        ("0:0,0:{}".format, b""),
        ("0:1{}".format, b"x"),
        (lambda length: length, b""),
        (lambda length: ",", b""),
    ],
    ids=range(8),
)
def test_a_malformed_mask_rejects_its_node_alone(text, data):
    app = App(train, 5, {}, outer=[with_masks(text, data)])
    app.run(FedAvg(fraction_evaluate=0.0), {"w": noise(0)}, 1)
    assert [rejection.reason for rejection in app.rejections] == ["wire"]
