"""The ClientApp: a few steps on the node's share of the images."""

import time

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import configured_mod
from resnet_app import task
from resnet_app.model import pretrained_weights, resnet18

app = ClientApp(mods=[configured_mod])


def initial_arrays(context: Context) -> dict[str, torch.Tensor]:
    """Return the pretrained weights. If this node does not have them, the server sends them."""
    return pretrained_weights(context.run_config["model"], download=False)


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the received model; reply with its new weights."""
    started = time.monotonic()
    config, partition = context.run_config, context.node_config["partition-id"]
    server_round = msg.content["config"]["server-round"]
    with torch.device("meta"):  # skips the random initialisation
        model = resnet18()
    model.load_state_dict(msg.content["arrays"].to_torch_state_dict(), assign=True)

    images, labels = task.load_data(config["data"], train=True)
    share = np.arange(partition, len(labels), context.node_config["num-partitions"])
    rng = np.random.default_rng([config["seed"], server_round, partition])
    steps = rng.choice(share, (config["local-steps"], config["batch-size"]))
    batches = ((task.preprocess(images[rows], config["image-size"]), labels[rows]) for rows in steps)
    loss = task.train(model, batches, task.learning_rate(config, server_round))

    metrics = MetricRecord({"train_loss": loss, "train_seconds": time.monotonic() - started, "num-examples": len(share)})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=msg)
