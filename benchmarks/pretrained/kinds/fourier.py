"""A Fourier neural operator, whose spectral weights are complex."""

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
    equal_shares,
)

_POINTS = 64
_WIDTH = 32
_MODES = 12
_VISCOSITY = 0.1
_TRAINING_FLOWS = 2000
_FLOWS = 2500


def _burgers(count: int) -> tuple[Tensor, Tensor]:
    """Return random periodic velocities at the times 0 and 1. The Cole-Hopf transform solves Burgers' equation exactly."""
    wavenumbers = torch.arange(_POINTS // 2 + 1, dtype=torch.float64)

    def derivative(values: Tensor) -> Tensor:
        return torch.fft.irfft(1j * wavenumbers * torch.fft.rfft(values))

    amplitudes = 40 / (1 + wavenumbers**2) ** 1.25
    potential = torch.fft.irfft(amplitudes * torch.randn(count, len(wavenumbers), dtype=torch.complex128))
    first_heat = torch.exp(-potential / (2 * _VISCOSITY))
    damping = torch.exp(-_VISCOSITY * wavenumbers**2)
    last_heat = torch.fft.irfft(damping * torch.fft.rfft(first_heat))
    last_velocity = -2 * _VISCOSITY * derivative(last_heat) / last_heat
    return derivative(potential).float(), last_velocity.float()


class _FourierLayer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.spectral = nn.Parameter(torch.rand(_MODES, _WIDTH, _WIDTH, dtype=torch.complex64) / _WIDTH**2)
        self.pointwise = nn.Linear(_WIDTH, _WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        modes = torch.fft.rfft(x, dim=1)[:, :_MODES]  # (batch, modes, width)
        mixed = torch.einsum("bmi,mio->bmo", modes, self.spectral)
        return functional.gelu(torch.fft.irfft(mixed, _POINTS, dim=1) + self.pointwise(x))


def _relative_error(outputs: Tensor, targets: Tensor) -> Tensor:
    errors = (outputs - targets).norm(dim=1)
    return (errors / targets.norm(dim=1)).mean()


def _unfused_adam(parameters: Iterable[Tensor], rate: float, fused: bool) -> torch.optim.Optimizer:
    """Return Adam without its fused kernel, which refuses complex weights."""
    return torch.optim.Adam(parameters, rate)


def fourier(data: Path, seed: int) -> Task:
    """Learn the solution operator of Burgers' equation on five IID sites."""
    first_velocities, last_velocities = _burgers(_FLOWS)
    model = nn.Sequential(nn.Linear(1, _WIDTH), *(_FourierLayer() for _ in range(3)), nn.Linear(_WIDTH, 1), nn.Flatten())

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return model(first_velocities[rows, :, None]), last_velocities[rows]

    shares = equal_shares(_TRAINING_FLOWS)
    held_out = np.arange(_TRAINING_FLOWS, _FLOWS)
    return Task(model, predict, shares, held_out, decaying(0.003, 20), seed, optimiser=_unfused_adam, loss=_relative_error)
