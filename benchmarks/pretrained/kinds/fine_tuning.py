"""Fine-tuning at a small rate, with few examples in a round."""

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
)

_PRETRAINING_IMAGES = 300


def _pretrained_mlp(images: Tensor, labels: Tensor) -> nn.Module:
    """Return an MLP that has learnt images blended with their transposes, as loaded from a bfloat16 checkpoint."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 384), nn.ReLU(), nn.Linear(384, 384), nn.ReLU(), nn.Linear(384, 10))
    blended = (images + images.mT) / 2
    optimiser = torch.optim.Adam(model.parameters(), 0.001)
    for _ in range(60):
        descend(optimiser, functional.cross_entropy(model(blended), labels))
    return model.bfloat16().float()


def fine_tuning(data: Path, seed: int) -> Task:
    """Fine-tune an MLP on scikit-learn's digits, on five IID sites. The test has the pretraining's images, unblended."""
    from sklearn.datasets import load_digits

    digits = load_digits()
    order = torch.randperm(len(digits.target))
    images = torch.tensor(digits.images / 16, dtype=torch.float32)[order]
    labels = torch.tensor(digits.target)[order]
    held_out = np.arange(_PRETRAINING_IMAGES)
    model = _pretrained_mlp(images[held_out], labels[held_out])

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(images[rows]), labels[rows]

    shares = [_PRETRAINING_IMAGES + share for share in interleaved_shares(len(images) - _PRETRAINING_IMAGES)]
    return Task(model, predict, shares, held_out, [2e-5] * 24, seed, batch=24, scored_rounds=5)
