"""The ClientApp: a few steps on the node's share of the texts."""

from functools import cache

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from transformers import AutoModel

from flwr_robustcomp import configured_mod
from minilm_app import task

app = ClientApp(mods=[configured_mod])
load_model = cache(task.Classifier)


def initial_arrays(context: Context) -> dict[str, torch.Tensor]:
    """Return the pretrained weights, which this node loads in any case."""
    return AutoModel.from_pretrained(context.run_config["model"]).state_dict()


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the received model; reply with its new weights."""
    config, partition = context.run_config, context.node_config["partition-id"]
    server_round = msg.content["config"]["server-round"]
    model = load_model(config["model"], config["data"], config["max-tokens"])
    model.load_state_dict(msg.content["arrays"].to_torch_state_dict(), assign=True)

    share = task.load_data(config["data"], train=True)[partition :: context.node_config["num-partitions"]]
    rng = np.random.default_rng([config["seed"], server_round, partition])
    torch.manual_seed(rng.integers(2**32))  # for dropout
    steps = rng.integers(len(share), size=(config["local-steps"], config["batch-size"]))
    decay = 1 - (server_round - 1) / config["num-server-rounds"]
    loss = task.train(model, ([share[row] for row in rows] for rows in steps), config["learning-rate"] * decay)

    metrics = MetricRecord({"train_loss": loss, "num-examples": len(share)})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=msg)
