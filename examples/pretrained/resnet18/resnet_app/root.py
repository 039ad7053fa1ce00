"""The server's own training on a few clean images, from which it learns the nodes' weights."""

import math
from collections.abc import Callable

import numpy as np
import torch
from flwr.app import ArrayRecord

from resnet_app import task
from resnet_app.model import resnet18


def root_training(config: dict) -> Callable[[int, ArrayRecord], dict] | None:
    """Return a function that trains like a node, in one pass over the server's images; None if it has none."""
    if not config["root-examples"]:
        return None
    images, labels = task.load_data(config["data"], train=True)  # never the test set
    sample = np.random.default_rng(config["seed"]).choice(len(labels), config["root-examples"], replace=False)
    images, labels = task.preprocess(images[sample], config["image-size"]), labels[sample]
    num_steps = min(config["local-steps"], math.ceil(len(labels) / config["batch-size"]))

    def train(server_round: int, arrays: ArrayRecord) -> dict:
        with torch.device("meta"):  # skips the random initialisation
            model = resnet18()
        model.load_state_dict(arrays.to_torch_state_dict(), assign=True)
        steps = np.array_split(np.random.default_rng(server_round).permutation(len(labels)), num_steps)
        task.train(model, ((images[rows], labels[rows]) for rows in steps), task.learning_rate(config, server_round))
        return model.state_dict()

    return train
