"""Payloads and a checkpoint from below one bit, written by whichever release is imported."""

import json
import math
from pathlib import Path

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import flwr_robustcomp as ours
from flwr_robustcomp.simulations import InProcessGrid

if __package__:
    from tests.releases import stored
else:
    import stored

PAYLOADS = {
    "tall": {"bits": 0.25, "shapes": [(4096, 64)]},
    "wide": {"bits": 1 / 32, "shapes": [(64, 4096)], "dtype": "bfloat16"},
    "odd": {"bits": 0.3, "shapes": [(131, 67, 3, 3), (40001,), (70, 30), (20,)], "zeros": 9000},
    "feedback": {"bits": 0.5, "shapes": [(256, 256)], "feedback": True},
    "exact": {"bits": 0.25, "shapes": [(128, 256), (128, 256)], "zeros": 127 * 256, "exact": [0]},
}

CONFIG = {"robustcomp.bits": 0.25}
SHAPES = {"tall": (4096, 64), "wide": (256, 512), "bias": (20,)}
TRAINED_ENTRIES = 2048
"""The rest of each array stays zero, so that the archive is small."""

STOPPED, ROUNDS = 2, 4

app = ClientApp(mods=[ours.configured_mod])


def draw(name, seed):
    array = np.zeros(SHAPES[name], np.float32)
    array.flat[:TRAINED_ENTRIES] = np.random.RandomState(seed).normal(size=TRAINED_ENTRIES)
    return array


@app.train()
def train(message, context):
    seed = [context.node_config["partition-id"], message.content["config"]["server-round"]]
    model = {name: array.numpy() for name, array in message.content["arrays"].items()}
    trained = {name: Array(array + draw(name, 0) + 0.5 * draw(name, seed)) for name, array in model.items()}
    return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


def build():
    return ours.configured_strategy(FedAvg(fraction_evaluate=0.0), CONFIG | {"robustcomp.strategy.seed": 0})


def run(strategy, rounds):
    """Return the model's fingerprint, and how many of the nodes' common steps each array has taken."""
    initial = ArrayRecord({name: Array(np.zeros(shape, np.float32)) for name, shape in SHAPES.items()})
    with InProcessGrid(app, stored.NODES, run_config=CONFIG) as grid:
        model = strategy.start(grid, initial, rounds).arrays
    steps = [float(np.vdot(model[name].numpy(), draw(name, 0)) / np.sum(draw(name, 0) ** 2)) for name in SHAPES]
    return {"model": stored.fingerprint(*model.to_numpy_ndarrays()), "steps": steps}


def compressor(case):
    return ours.Arraywise(case["bits"]).for_shapes(case["shapes"]).for_round(3)


def _payload(case):
    sender = compressor(case).with_exact(case.get("exact", ()))
    if case.get("feedback"):
        sender = sender.for_feedback()
    update = np.random.RandomState(1).normal(size=sum(map(math.prod, case["shapes"])))
    update[: case.get("zeros", 0)] = 0
    payload = sender.compress(torch.from_numpy(update).to(getattr(torch, case.get("dtype", "float32"))))
    record = RecordDict({"arrays": ArrayRecord({"x": ours.wire.pack(payload, sender)})})
    return case | {"sent": stored.to_text(record), "decoded": stored.fingerprint(sender.decompress(payload).double())}


def write():
    """Write everything into the working directory, with the release's own results in ``folded.json``."""
    expected = {"payloads": {name: _payload(case) for name, case in PAYLOADS.items()}}
    run(ours.Checkpointed(build(), "checkpoint"), STOPPED)
    Path("folded.json").write_text(json.dumps(expected, indent=1))
