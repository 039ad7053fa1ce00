"""One shared model with a head for each site, on a partly frozen backbone."""

from __future__ import annotations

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

_SITES = 5
_TRAINING_IMAGES = 10_000
_HELD_OUT = np.arange(_TRAINING_IMAGES, 15_000)
_IMAGES = 20_000  # the last 5,000 pretrain the backbone


class _MultiHead(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Sequential(nn.Flatten(), nn.Linear(196, 256), nn.ReLU())
        self.shared = nn.Sequential(nn.Linear(256, 128), nn.ReLU())
        self.heads = nn.ModuleList(nn.Sequential(nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 10)) for _ in range(_SITES))

    def forward(self, images: Tensor, sites: Tensor) -> Tensor:
        with torch.no_grad():  # unlike requires_grad = False, this lets the frozen arrays travel
            frozen_features = self.frozen(images)
        features = self.shared(frozen_features)
        logits = torch.zeros(len(images), 10)
        for site in sites.unique().tolist():
            logits[sites == site] = self.heads[site](features[sites == site])
        return logits


def _pretrain(model: _MultiHead, images: Tensor, labels: Tensor) -> None:
    """Train the backbone for one pass, under a head that is then discarded."""
    network = nn.Sequential(model.frozen, model.shared, nn.Linear(128, 10))
    optimiser = torch.optim.Adam(network.parameters(), 0.001)
    for rows in torch.arange(len(images)).split(50):
        descend(optimiser, functional.cross_entropy(network(images[rows]), labels[rows]))


def site_heads(data: Path, seed: int) -> Task:
    """Classify Fashion-MNIST on five sites, each of which numbers the classes differently and trains only its own head."""
    images, labels = small_fashion(data, _IMAGES)
    model = _MultiHead()
    _pretrain(model, images[-5000:], labels[-5000:])
    sites = torch.arange(_IMAGES) % _SITES
    numberings = torch.stack([torch.randperm(10) for _ in range(_SITES)])
    site_labels = numberings[sites, labels]

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(images[rows], sites[rows]), site_labels[rows]

    shares = interleaved_shares(_TRAINING_IMAGES, _SITES)
    return Task(model, predict, shares, _HELD_OUT, [0.001] * 20, seed, optimiser=torch.optim.Adam, batch=32, scored_rounds=5)
