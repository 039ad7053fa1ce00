"""An ordinary PyTorch app that trains on the pretend device, with dropout and optionally batch normalisation."""

import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import nn

from flwr_robustcomp.clients import training_images, training_labels
from tests.support.pretend_device import DEVICE

CLASSES = 10
HIDDEN = 512
"""A much smaller model would be sent uncompressed."""


def network(*, batch_norm=False):
    """Return a classifier of 8 x 8 images, on the default device."""
    normalisation = nn.BatchNorm1d(HIDDEN) if batch_norm else nn.Identity()
    hidden = [nn.Linear(64, HIDDEN), normalisation, nn.ReLU(), nn.Dropout(0.1)]
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(HIDDEN, CLASSES))


def placed_network():
    return network().to(DEVICE)


def initial(**options):
    torch.manual_seed(0)
    return ArrayRecord(network(**options).state_dict())


def examples(partition):
    images = torch.rand(32, 1, 8, 8, generator=torch.Generator().manual_seed(partition), device="cpu").to(DEVICE)
    return images, images.flatten(1)[:, :CLASSES].argmax(1)


def loaded(arrays):
    module = network(batch_norm="2.running_mean" in arrays).to(DEVICE)
    module.load_state_dict(arrays.to_torch_state_dict())
    return module


def trained(arrays, images, labels):
    """Take a step, and return the state dict, still on the device."""
    module = loaded(arrays)
    optimiser = torch.optim.SGD(module.parameters(), 0.05)
    nn.functional.cross_entropy(module(images), labels).backward()
    optimiser.step()
    return module.state_dict()


def loss(server_round, arrays):
    images, labels = examples(0)
    with torch.no_grad():
        return float(nn.functional.cross_entropy(loaded(arrays).eval()(images), labels))


def evaluate(server_round, arrays):
    return MetricRecord({"loss": loss(server_round, arrays)})


def train(message, context):
    images, labels = examples(context.node_config["partition-id"])
    images = training_images(images, message)
    labels = training_labels(labels, CLASSES, message, context)
    arrays = ArrayRecord(trained(message.content["arrays"], images, labels))
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": len(labels)})}), reply_to=message)


def client_app(mods=()):
    app = ClientApp(mods=list(mods))
    app.train()(train)
    return app
