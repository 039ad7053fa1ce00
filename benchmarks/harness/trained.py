"""Trained updates for the benchmarks: each node takes three steps from one model, on batches of its own.

Random vectors lack what decides the speed of real ones: dead units, dark pixels and unused rows of an embedding.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

__all__ = ["MLP", "SMALL", "image_source", "images", "resnet18", "train", "weights"]

MLP = ((1000, 784), (1000,), (10, 1000), (10,))
"""Shapes of the paper's network: d = 795,010."""

SMALL = ((100, 99), (100,))
"""d = 10,000, to see that everything works."""

_STEPS, _BATCH = 3, 32

Task = tuple[nn.Module, Callable[[int], Tensor]]
"""A model, and its loss on a node's batch, which is drawn from torch's generator."""


def image_source() -> str:
    """Name the images: MNIST where the variable MNIST names its folder, else scikit-learn's digits, enlarged."""
    return "MNIST" if os.environ.get("MNIST") else "digits"


def images() -> tuple[Tensor, Tensor]:
    """Return images in [0, 1], shape (n, 1, 28, 28), and their labels."""
    if folder := os.environ.get("MNIST"):
        from flwr_robustcomp.simulations.problems.folder import read_folder

        split = read_folder(Path(folder).expanduser()).train
        return split.pixels / 255, split.labels
    from sklearn.datasets import load_digits

    digits = load_digits()
    return functional.interpolate(torch.tensor(digits.images[:, None] / 16).float(), 28), torch.tensor(digits.target)


def weights(model: str, node: int | None = None) -> dict[str, Tensor]:
    """Return the weights that `train` left of a node; without one, those that all nodes started from."""
    return torch.load(_file(model, node))


def train(model: str, nodes: int) -> None:
    """Train the nodes that have no file yet; ``model`` is "resnet18", "minilm", or "mlp-" and a number of hidden units.

    With "-non-iid" after the name of an image model, each node holds two of the ten classes.
    """
    if _file(model, nodes - 1).exists():
        return
    torch.manual_seed(0)
    network, loss = _text_task() if model == "minilm" else _image_task(model)
    _save(network, _file(model, None))
    for node in range(nodes):
        torch.manual_seed(node)
        network.train().load_state_dict(weights(model))
        parameters = network.parameters()
        optimizer = torch.optim.Adam(parameters, 5e-5) if model == "minilm" else torch.optim.SGD(parameters, 0.05)
        for _ in range(_STEPS):
            optimizer.zero_grad()
            loss(node).backward()
            optimizer.step()
        _save(network, _file(model, node))


def _file(model: str, node: int | None) -> Path:
    return Path("out/bench", image_source(), model, f"{'start' if node is None else node}.pt")


def _save(network: nn.Module, file: Path) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    torch.save(network.state_dict(), partial := file.with_suffix(".partial"))
    partial.replace(file)


def _image_task(name: str) -> Task:
    model = name.removesuffix("-non-iid")
    if model == "resnet18":
        network, channels = resnet18(), 3
    else:
        hidden = int(model.removeprefix("mlp-"))
        network, channels = nn.Sequential(nn.Flatten(), nn.Linear(784, hidden), nn.ReLU(), nn.Linear(hidden, 10)), 1
    pixels, labels = images()

    def loss(node: int) -> Tensor:
        held = torch.arange(len(labels))
        if name != model:
            first = node % 10
            second = (first + 1 + node // 10 % 9) % 10
            held = held[(labels == first) | (labels == second)]
        batch = held[torch.randint(len(held), (_BATCH,))]
        return functional.cross_entropy(network(pixels[batch].expand(-1, channels, -1, -1)), labels[batch])

    return network, loss


def _text_task() -> Task:
    """Tell which topic of Python's reference manual a paragraph is from: English text that every installation has."""
    from pydoc_data.topics import topics

    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    name = "sentence-transformers/all-MiniLM-L6-v2"
    tokenizer = AutoTokenizer.from_pretrained(name)
    network = AutoModelForSequenceClassification.from_pretrained(name, num_labels=len(topics))
    examples = [(text, label) for label, topic in enumerate(topics.values()) for text in topic.split("\n\n") if len(text) > 99]

    def loss(_: int) -> Tensor:
        texts, labels = zip(*(examples[i] for i in torch.randint(len(examples), (_BATCH,))), strict=True)
        batch = tokenizer(list(texts), padding=True, truncation=True, max_length=32, return_tensors="pt")
        return network(**batch, labels=torch.tensor(labels)).loss

    return network, loss


class _Block(nn.Module):
    """The basic block of He et al. (2016), with the names that the published weights have."""

    def __init__(self, before: int, width: int) -> None:
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(before, width, 3, width // before, 1, bias=False), nn.BatchNorm2d(width)
        self.conv2, self.bn2 = nn.Conv2d(width, width, 3, 1, 1, bias=False), nn.BatchNorm2d(width)
        projection = [] if before == width else [nn.Conv2d(before, width, 1, 2, bias=False), nn.BatchNorm2d(width)]
        self.downsample = nn.Sequential(*projection)

    def forward(self, x: Tensor) -> Tensor:
        return (self.bn2(self.conv2(self.bn1(self.conv1(x)).relu())) + self.downsample(x)).relu()


def resnet18() -> nn.Module:
    """Return the pretrained ``timm/resnet18.a1_in1k`` with a new head for ten classes; it enlarges images to 64 x 64."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    network = nn.Sequential(nn.Upsample(64))
    network.conv1, network.bn1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False), nn.BatchNorm2d(64)
    network.pool = nn.Sequential(nn.ReLU(), nn.MaxPool2d(3, 2, 1))
    for stage, width in enumerate((64, 128, 256, 512), start=1):
        network.add_module(f"layer{stage}", nn.Sequential(_Block(max(64, width // 2), width), _Block(width, width)))
    network.mean, network.fc = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten()), nn.Linear(512, 1000)
    network.load_state_dict(load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")))
    network.fc = nn.Linear(512, 10)
    return network
