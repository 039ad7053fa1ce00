"""The ClientApp: a few steps on the node's share of the text."""

import numpy as np
import torch
from filelock import FileLock
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import configured_mod
from smollm_app import task


def take_turns(msg: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Wait for the other nodes whose config has the same ``lock-file``, so that one at a time holds a model."""
    if "lock-file" not in context.node_config:
        return call_next(msg, context)
    with FileLock(context.node_config["lock-file"]):
        return call_next(msg, context)


app = ClientApp(mods=[take_turns, configured_mod])  # a waiting node has not yet unpacked its message


def initial_arrays(context: Context) -> dict[str, torch.Tensor]:
    """Return the pretrained weights, from this node's folder or its cache of Hugging Face."""
    return task.pretrained_weights(context.run_config["model"])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the received model; reply with its new weights."""
    config, partition = context.run_config, context.node_config["partition-id"]
    server_round = msg.content["config"]["server-round"]
    sequences = task.load_data(config["model"], config["data"], config["sequence-length"], train=True)
    share = sequences[partition :: context.node_config["num-partitions"]]
    rng = np.random.default_rng([config["seed"], server_round, partition])
    steps = rng.integers(len(share), size=(config["local-steps"], config["batch-size"]))

    model = task.load_model(config["model"], msg.content["arrays"])
    loss = task.train(model, (share[rows] for rows in steps), config["learning-rate"])

    metrics = MetricRecord({"train_loss": loss, "num-examples": len(share)})
    return Message(RecordDict({"arrays": task.unload_model(model), "metrics": metrics}), reply_to=msg)
