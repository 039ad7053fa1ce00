"""Mixtures of experts, whose routers send each example to one expert."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.tasks import (
    Task,
    interleaved_shares,
    small_fashion,
)

_SITES = 5
_EXPERTS = 8
_EXAMPLES = 12_000
_TRAINING_EXAMPLES = 10_000
_HELD_OUT = np.arange(_TRAINING_EXAMPLES, _EXAMPLES)
_DOMAIN_CLASSES = 6

_CAMERAS = (
    lambda images: images,
    lambda images: 1 - images,
    lambda images: images.mT,
    lambda images: 0.5 + 0.5 * images.flip(1),
    lambda images: -images,
)


class _Mixture(nn.Module):
    """Each expert has its own arrays."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(64, _EXPERTS)
        self.experts = nn.ModuleList(
            nn.Sequential(nn.Linear(64, 192), nn.ReLU(), nn.Linear(192, _DOMAIN_CLASSES)) for _ in range(_EXPERTS)
        )

    def forward(self, x: Tensor) -> Tensor:
        gates, choices = self.router(x).softmax(dim=1).max(dim=1)
        outputs = torch.zeros(len(x), _DOMAIN_CLASSES)
        for expert in choices.unique().tolist():
            routed = choices == expert
            outputs[routed] = self.experts[expert](x[routed])
        return gates[:, None] * outputs


class _Switch(nn.Module):
    """All experts share one array for each layer."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(196, _EXPERTS)
        self.head = nn.Linear(64, 10)
        self.up = nn.Parameter(torch.randn(_EXPERTS, 196, 64) / 14)
        self.down = nn.Parameter(torch.randn(_EXPERTS, 64, 64) / 8)

    def forward(self, x: Tensor) -> Tensor:
        gates, choices = self.router(x).softmax(dim=1).max(dim=1)
        features = torch.zeros(len(x), 64)
        for expert in choices.unique().tolist():
            routed = choices == expert
            hidden = functional.relu(x[routed] @ self.up[expert])
            features[routed] = hidden @ self.down[expert]
        return self.head(gates[:, None] * features)


def _classifier(model: nn.Module, inputs: Tensor, labels: Tensor, rates: list[float], seed: int) -> Task:
    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(inputs[rows]), labels[rows]

    shares = interleaved_shares(_TRAINING_EXAMPLES, _SITES)
    return Task(model, predict, shares, _HELD_OUT, rates, seed, optimiser=torch.optim.Adam, batch=64, scored_rounds=5)


def experts(data: Path, seed: int) -> Task:
    """Classify a synthetic domain on each of five sites. Some experts get the examples of only one site."""
    domains = torch.arange(_EXAMPLES) % _SITES
    latents = torch.randn(_EXAMPLES, 12)
    mixing = torch.randn(12, 64) / 12**0.5
    centres = 2 * torch.randn(_SITES, 64)
    rules = torch.randn(_SITES, 12, _DOMAIN_CLASSES)
    inputs = latents @ mixing + centres[domains]
    labels = torch.einsum("nl,nlc->nc", latents, rules[domains]).argmax(dim=1)
    return _classifier(_Mixture(), inputs, labels, [0.001] * 20, seed)


def switch(data: Path, seed: int) -> Task:
    """Classify Fashion-MNIST on five sites, whose cameras invert, turn or dim the images."""
    images, labels = small_fashion(data, _EXAMPLES)
    for site, camera in enumerate(_CAMERAS):
        images[site::_SITES] = camera(images[site::_SITES].clone())
    return _classifier(_Switch(), images.flatten(1), labels, [0.002] * 40, seed)
