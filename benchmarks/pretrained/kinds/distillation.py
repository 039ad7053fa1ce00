"""Knowledge distillation: sites without labels teach a small student with a frozen teacher, which does not travel."""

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
    decaying,
    descend,
    dirichlet_shares,
    small_fashion,
)

_TEMPERATURE = 4.0
_SITE_IMAGES = 50_000
_TEACHER_IMAGES = np.arange(_SITE_IMAGES, 55_000)
_HELD_OUT = np.arange(55_000, 60_000)


def _trained_teacher(pixels: Tensor, labels: Tensor) -> nn.Module:
    teacher = nn.Sequential(nn.Linear(196, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU(), nn.Linear(256, 10))
    optimiser = torch.optim.Adam(teacher.parameters(), 0.002, fused=True)
    for rows in torch.randint(len(pixels), (400, 64)):
        descend(optimiser, functional.cross_entropy(teacher(pixels[rows]), labels[rows]))
    return teacher.requires_grad_(False)


def distillation(data: Path, seed: int) -> Task:
    """Match a teacher's softened outputs on Fashion-MNIST, on eight unequal, non-IID sites, with SGD and momentum."""
    images, labels = small_fashion(data, 60_000)
    pixels = (images.flatten(1) - 0.29) / 0.32
    teacher = _trained_teacher(pixels[_TEACHER_IMAGES], labels[_TEACHER_IMAGES])
    soft_targets = functional.softmax(teacher(pixels[:_SITE_IMAGES]) / _TEMPERATURE, dim=1)
    student = nn.Sequential(nn.Linear(196, 128), nn.LayerNorm(128), nn.GELU(), nn.Linear(128, 10))
    rates = decaying(0.02, 25)

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return student(pixels[rows]), labels[rows]

    def take_steps(server_round: int, batches: Iterable[Any]) -> None:
        optimiser = torch.optim.SGD(student.parameters(), rates[server_round - 1], momentum=0.9, weight_decay=5e-4)
        for rows in batches:
            log_probabilities = functional.log_softmax(student(pixels[rows]) / _TEMPERATURE, dim=1)
            divergence = functional.kl_div(log_probabilities, soft_targets[rows], reduction="batchmean")
            descend(optimiser, _TEMPERATURE**2 * divergence)

    shares = dirichlet_shares(labels, seed, nodes=8)
    return Task(student, predict, shares, _HELD_OUT, rates, seed, batch=32, take_steps=take_steps, scored_rounds=3)
