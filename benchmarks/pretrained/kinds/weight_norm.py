"""A temporal convolutional network with weight norm, whose directions and lengths are separate arrays."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parametrizations

from benchmarks.pretrained.tasks import (
    Task,
    decaying,
)

_CONTEXT = 32
_WIDTH = 64
_TEST_WINDOWS = 500


class _CausalBlock(nn.Module):
    def __init__(self, dilation: int) -> None:
        super().__init__()
        self.padding = 2 * dilation
        self.convolution = parametrizations.weight_norm(nn.Conv1d(_WIDTH, _WIDTH, 3, dilation=dilation))

    def forward(self, x: Tensor) -> Tensor:
        padded = functional.pad(x, (self.padding, 0))
        return x + functional.relu(self.convolution(padded))


def weight_norm(data: Path, seed: int) -> Task:
    """Predict Shakespeare's next letter on five sites, each with a consecutive fifth of the plays."""
    text = torch.tensor(list((data / "shakespeare" / "plays.txt").read_bytes()))
    windows = text.unfold(0, _CONTEXT + 1, _CONTEXT)
    model = nn.ModuleDict(
        {
            "letters": nn.Embedding(128, _WIDTH),
            "blocks": nn.Sequential(*(_CausalBlock(dilation) for dilation in (1, 2, 4))),
            "head": parametrizations.weight_norm(nn.Linear(_WIDTH, 128)),
        }
    )

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        states = model["blocks"](model["letters"](windows[rows, :-1]).mT)  # (batch, width, context)
        return model["head"](states.mT).flatten(0, 1), windows[rows, 1:].flatten()

    held_out = np.random.default_rng(seed).choice(len(windows), _TEST_WINDOWS, replace=False)
    shares = np.array_split(np.setdiff1d(np.arange(len(windows)), held_out), 5)
    return Task(model, predict, shares, held_out, decaying(0.004, 20), seed, optimiser=torch.optim.Adam, batch=12)
