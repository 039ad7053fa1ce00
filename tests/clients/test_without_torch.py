"""The default client works on NumPy arrays: it does not import torch, and it sends what the tensors' path sends."""

import pickle
import subprocess
import sys

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import Arraywise, CompressionMod, Settings, configured_mod, from_arrays, to_arrays
from flwr_robustcomp.simulations import InProcessGrid

APP = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict

def handle(message, context):
    content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
    if message.metadata.message_type == "train":
        *weights, steps = message.content["arrays"].to_numpy_ndarrays()
        content["arrays"] = ArrayRecord([*(array + np.float64(0.1) * np.cos(7 * array) ** 2 for array in weights), steps + 1])
    return Message(content, reply_to=message)
"""

REPLAY = """
import pickle, sys
from flwr_robustcomp import configured_mod

replies, context = [], None
for first_context, message in pickle.load(sys.stdin.buffer):
    context = context or first_context
    context.node_config["robustcomp.state_folder"] = sys.argv[1]
    content = configured_mod(message, context, handle).content
    replies.append({key: array.data for key, array in content.get("arrays", {}).items()} | dict.fromkeys(content))
pickle.dump((replies, "torch" in sys.modules), sys.stdout.buffer)
"""


def _keras_like(dtype, width):
    """A matrix, BatchNorm's four vectors, another matrix, and a counter."""
    rng = np.random.default_rng(0)
    ones, zeros = np.ones(width), np.zeros(width)
    arrays = [rng.normal(size=(width, width)), ones, zeros, zeros, ones, rng.normal(size=(width, width))]
    return [array.astype(dtype) for array in arrays] + [np.array([3])]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("dtype", "width", "bits"), [("float32", 400, 2), ("float32", 400, 0.25), ("float16", 200, 2), ("float64", 8, 2)]
)
def test_an_app_without_torch_trains_and_evaluates_without_it(dtype, width, bits, tmp_path):
    messages, replies, names = [], [], {}
    exec(APP, names)

    def record(message, context, call_next):
        first = context.node_config["partition-id"] == 0
        messages.extend([pickle.dumps((context, message))] * first)
        content = (reply := call_next(message, context)).content
        replies.extend([{key: array.data for key, array in content.get("arrays", {}).items()} | dict.fromkeys(content)] * first)
        return reply

    app = ClientApp(mods=[record, configured_mod])
    app.train()(names["handle"]), app.evaluate()(names["handle"])
    strategy = Settings(bits=bits).make_strategy()
    strategy.start(InProcessGrid(app, 3), ArrayRecord(_keras_like(dtype, width)), 3)
    assert ("replica" in strategy.reports[-1].forms) == (width > 8)

    recorded = pickle.dumps([pickle.loads(message) for message in messages])
    command = [sys.executable, "-c", APP + REPLAY, str(tmp_path)]
    process = subprocess.run(command, input=recorded, capture_output=True, timeout=300)
    assert process.returncode == 0, process.stderr.decode()
    assert pickle.loads(process.stdout) == (replies, False)
    assert len(replies) == 6


@pytest.mark.slow
@pytest.mark.parametrize("reply", ["weights", "update"])
@pytest.mark.parametrize(
    "dtypes",
    [(torch.float32,), (torch.float64,), (torch.float16,), (torch.bfloat16,), (torch.bfloat16, torch.float16, torch.float64)],
)
def test_the_update_has_the_same_bytes_when_it_is_read_whole(dtypes, reply):
    generator = torch.Generator().manual_seed(0)
    shapes = {"a": (150, 150), "frozen": (40, 40), "bn.mean": (9,), "bn.var": (9,), "moment": (2000,), "scalar": ()}
    model = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    model |= {name: model[name].abs() for name in ("bn.var", "moment")}
    model = {name: tensor.to(dtypes[i % len(dtypes)]) for i, (name, tensor) in enumerate(model.items())}
    model |= {"tied": model["a"], "steps": torch.tensor(1)}
    factors = {"frozen": 1, "moment": 1e-9, "steps": 2}

    def train(message: Message, context: Context) -> Message:
        trained = {name: tensor * factors.get(name, 0.9) for name, tensor in from_arrays(message.content["arrays"]).items()}
        return Message(RecordDict({"arrays": to_arrays(trained), "m": MetricRecord({"num-examples": 1})}), reply_to=message)

    ends = []
    for report_norm in (None, 2):  # a norm needs the whole update
        app = ClientApp(mods=[CompressionMod(Arraywise(), reply=reply, report_norm=report_norm)])
        app.train()(train)
        strategy = Settings().make_strategy(fraction_evaluate=0.0)
        arrays = strategy.start(InProcessGrid(app, 3), to_arrays(model), 2).arrays
        assert not any(report.rejected for report in strategy.reports)
        ends.append([array.data for array in arrays.values()])
    assert ends[0] == ends[1]
