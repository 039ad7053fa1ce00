"""Layer-wise training, in which a layer pauses for two rounds out of three."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.tasks import (
    Task,
    descend,
    interleaved_shares,
    small_fashion,
)

_TRAINING_IMAGES = 10_000
_IMAGES = 12_000
_WIDTH = 224


def layers_in_turn(data: Path, seed: int) -> Task:
    """Classify Fashion-MNIST on five IID sites, which train the head and one of three hidden layers in each round."""
    images, labels = small_fashion(data, _IMAGES)
    layers = [nn.Sequential(nn.Linear(inputs, _WIDTH), nn.ReLU()) for inputs in (196, _WIDTH, _WIDTH)]
    head = nn.Linear(_WIDTH, 10)
    model = nn.Sequential(nn.Flatten(), *layers, head)
    rates = [0.001] * 24

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(images[rows]), labels[rows]

    def take_steps(server_round: int, batches: Iterable[Any]) -> None:
        layer = layers[server_round % len(layers)]
        optimiser = torch.optim.Adam([*layer.parameters(), *head.parameters()], rates[server_round - 1], fused=True)
        for rows in batches:
            descend(optimiser, functional.cross_entropy(*predict(rows)))

    shares = interleaved_shares(_TRAINING_IMAGES)
    held_out = np.arange(_TRAINING_IMAGES, _IMAGES)
    return Task(model, predict, shares, held_out, rates, seed, batch=32, take_steps=take_steps, scored_rounds=3)
