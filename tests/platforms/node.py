"""A node that answers pickled messages on its standard streams, so that another platform's Python can run it."""

import hashlib
import pickle
import platform
import sys

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import configured_mod
from flwr_robustcomp.kernels.library import in_use
from flwr_robustcomp.wire.flower import assume_identity

SHAPES = {"conv": (48, 32, 3, 3), "dense": (257, 301), "bias": (257,), "embedding": (500, 64)}

app = ClientApp(mods=[configured_mod])


def draw_model(seed):
    """Return bell-shaped weights. They come from integers, so that every platform draws the same."""
    rng = np.random.default_rng(seed)
    return {name: rng.integers(-(2**20), 2**20, (3, *shape)).sum(0) / 2**25 for name, shape in SHAPES.items()}


OPTIMUM = draw_model(1)


def digest(content):
    return hashlib.sha256(b"".join(array.data for array in content["arrays"].values())).hexdigest()


@app.train()
def train(message, context):
    context.node_config["model"] = digest(message.content)
    offsets = draw_model(context.node_id)
    trained = ArrayRecord()
    for name, array in message.content["arrays"].items():
        weights = array.numpy()
        step = (OPTIMUM[name] + offsets[name] / 4 - weights) / 8
        if name == "embedding":
            step[50:] = 0
        trained[name] = Array((weights + step).astype(weights.dtype))
    return Message(RecordDict({"arrays": trained, "metrics": MetricRecord({"num-examples": 8})}), reply_to=message)


def send(stream, value):
    pickle.dump(value, stream, protocol=4)
    stream.flush()


if __name__ == "__main__":
    assume_identity(1)
    send(sys.stdout.buffer, f"{sys.platform} {platform.machine()}, Python {platform.python_version()}, kernels: {in_use()}")
    while sys.stdin.buffer.peek(1):
        message, context = pickle.load(sys.stdin.buffer)
        send(sys.stdout.buffer, (app(message, context), context))
