"""The trainings that are set aside: they test a finished codec, and nothing may be tuned on their runs below one bit."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.apps import APPS
from benchmarks.pretrained.tasks import Task, decaying, dirichlet_shares, equal_shares, fashion

_TRAINING_IMAGES = 50_000
_HELD_OUT = np.arange(_TRAINING_IMAGES, 60_000)
_PIXELS = 28 * 28
_LATENT = 16


class _KerasTask(Task):
    """A Keras model, whose arrays travel in the order and layout of ``get_weights``."""

    def arrays(self) -> ArrayRecord:
        return ArrayRecord(self.model.get_weights())

    def load(self, arrays: ArrayRecord) -> None:
        self.model.set_weights(arrays.to_numpy_ndarrays())


def keras_cnn(data: Path, seed: int) -> Task:
    """Classify Fashion-MNIST with a Keras CNN, which flattens 1,152 features into 128 units."""
    os.environ["KERAS_BACKEND"] = "torch"
    import keras

    keras.utils.set_random_seed(seed)
    images, labels = fashion(data)
    layers = [
        keras.Input((28, 28, 1)),
        keras.layers.Conv2D(16, 3, strides=2, activation="relu"),
        keras.layers.Conv2D(32, 3, strides=2, activation="relu"),
        keras.layers.Flatten(),
        keras.layers.Dense(128, activation="relu"),
        keras.layers.Dense(10),
    ]
    model = keras.Sequential(layers)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(images[rows, :, :, None] / 255), labels[rows]

    return _KerasTask(model, predict, equal_shares(_TRAINING_IMAGES), _HELD_OUT, decaying(0.003, 15), seed)


def peft_lora(data: Path, seed: int) -> Task:
    """Adapt MiniLM to Banking77 with peft. The head travels, and adapters of rank 8 for the queries and values."""
    from peft import LoraConfig, get_peft_model

    app = APPS["minilm"].module("task")
    folder = str(data / "banking77")
    model = app.Classifier("sentence-transformers/all-MiniLM-L6-v2", folder, 16)
    model.initialise_head()
    model.encoder = get_peft_model(model.encoder, LoraConfig(r=8, lora_alpha=16, target_modules=["query", "value"]))
    examples = app.load_data(folder, train=True)
    order = np.random.default_rng(seed).permutation(len(examples))

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model([examples[row] for row in rows])

    return Task(model, predict, np.array_split(order[1500:], 5), order[:1500], decaying(0.003, 10), seed, batch=8)


def _convolution(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1), nn.GroupNorm(4, outputs), nn.ReLU())


class _UNet(nn.Module):
    def __init__(self, classes: int) -> None:
        super().__init__()
        self.down = nn.ModuleList([_convolution(1, 16), _convolution(16, 32, stride=2)])
        self.bottom = nn.Sequential(_convolution(32, 96, stride=2), _convolution(96, 96))
        self.up = nn.ModuleList([_convolution(96 + 32, 32), _convolution(32 + 16, 16)])
        self.head = nn.Conv2d(16, classes, 1)

    def forward(self, x: Tensor) -> Tensor:
        skips = []
        for block in self.down:
            x = block(x)
            skips.append(x)
        x = self.bottom(x)
        for block, skip in zip(self.up, reversed(skips), strict=True):
            x = functional.interpolate(x, skip.shape[2:])
            x = block(torch.cat([x, skip], dim=1))
        return self.head(x)


def unet(data: Path, seed: int) -> Task:
    """Segment Fashion-MNIST at 14 x 14 pixels: a bright pixel has its image's class, and a dark one is background."""
    images, labels = fashion(data)
    model = _UNet(classes=11)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        pixels = functional.avg_pool2d(images[rows] / 255, 2)
        masks = torch.where(pixels > 0.1, labels[rows, None, None], 10)
        return model(pixels[:, None]), masks

    return Task(model, predict, equal_shares(_TRAINING_IMAGES), _HELD_OUT[:3000], [0.003] * 14, seed, batch=8)


def _negative_elbo(outputs: Tensor, pixels: Tensor) -> Tensor:
    """Return a variational autoencoder's loss, in nats for an image."""
    logits, mean, log_variance = outputs.split([_PIXELS, _LATENT, _LATENT], dim=1)
    reconstruction = functional.binary_cross_entropy_with_logits(logits, pixels, reduction="sum")
    divergence = (mean.square() + log_variance.exp() - log_variance - 1).sum() / 2
    return (reconstruction + divergence) / len(pixels)


def vae(data: Path, seed: int) -> Task:
    """Generate Fashion-MNIST with a variational autoencoder."""
    images, _ = fashion(data)
    encoder = nn.Sequential(nn.Linear(_PIXELS, 192), nn.ReLU(), nn.Linear(192, 2 * _LATENT))
    decoder = nn.Sequential(nn.Linear(_LATENT, 192), nn.ReLU(), nn.Linear(192, _PIXELS))
    model = nn.ModuleDict({"encoder": encoder, "decoder": decoder})
    test_noise = torch.randn(len(images), _LATENT)  # the same under every server

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        pixels = images[rows].flatten(1) / 255
        mean, log_variance = encoder(pixels).chunk(2, dim=1)
        noise = torch.randn_like(mean) if model.training else test_noise[rows]
        logits = decoder(mean + noise * (log_variance / 2).exp())
        return torch.cat([logits, mean, log_variance], dim=1), pixels

    return Task(model, predict, equal_shares(_TRAINING_IMAGES), _HELD_OUT, [0.002] * 20, seed, batch=32, loss=_negative_elbo)


def vit(data: Path, seed: int) -> Task:
    """Fine-tune the first four of DINOv2's twelve blocks and a new head on Fashion-MNIST, on three nodes."""
    from transformers import AutoModel

    images, labels = fashion(data)
    preprocess = APPS["resnet18"].module("task").preprocess
    encoder = AutoModel.from_pretrained("facebook/dinov2-small")
    del encoder.encoder.layer[4:]
    head = nn.Linear(5 * encoder.config.hidden_size, 10)  # the class token and four patches
    model = nn.ModuleDict({"encoder": encoder, "head": head})

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        tokens = encoder(preprocess(images[rows], 28)).last_hidden_state
        return head(tokens.flatten(1)), labels[rows]

    return Task(model, predict, equal_shares(_TRAINING_IMAGES, nodes=3), _HELD_OUT[:3000], decaying(1e-4, 10), seed)


def long_run(data: Path, seed: int) -> Task:
    """Train an MLP with two hidden layers on five non-IID nodes, with SGD at a constant rate for 200 rounds."""
    images, labels = fashion(data)
    model = nn.Sequential(nn.Flatten(), nn.Linear(_PIXELS, 192), nn.ReLU(), nn.Linear(192, 128), nn.ReLU(), nn.Linear(128, 10))

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(images[rows] / 255), labels[rows]

    shares = dirichlet_shares(labels, seed, alpha=1.0, nodes=5)
    return Task(model, predict, shares, _HELD_OUT, [0.05] * 200, seed, optimiser=torch.optim.SGD, batch=32)


SET_ASIDE_TASKS = {"keras-cnn": keras_cnn, "peft-lora": peft_lora, "unet": unet, "vae": vae, "vit": vit, "long-run": long_run}
