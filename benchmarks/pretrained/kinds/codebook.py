"""A VQ-VAE whose codebook follows moving averages, which are buffers of the model."""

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
    fashion,
    interleaved_shares,
)

_CODES = 512
_CODE_WIDTH = 16
_LATENT = 128
_AVERAGING_RATE = 0.05
_COMMITMENT = 0.05


class _VQVAE(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Linear(784, _LATENT)
        self.decoder = nn.Sequential(nn.Linear(_LATENT, 128), nn.ReLU(), nn.Linear(128, 784))
        self.register_buffer("codes", 0.3 * torch.randn(_CODES, _CODE_WIDTH))
        self.register_buffer("code_sums", self.codes.clone())
        self.register_buffer("code_counts", torch.ones(_CODES))

    def forward(self, pixels: Tensor) -> tuple[Tensor, Tensor]:
        """Return the reconstruction and the commitment loss."""
        latents = self.encoder(pixels - 0.3).view(-1, _CODE_WIDTH)
        nearest = torch.cdist(latents.detach(), self.codes).argmin(dim=1)
        quantised = self.codes[nearest]
        if self.training:
            self._update_codes(latents.detach(), nearest)
        straight_through = latents + (quantised - latents).detach()
        return self.decoder(straight_through.view(-1, _LATENT)), functional.mse_loss(latents, quantised)

    def _update_codes(self, latents: Tensor, nearest: Tensor) -> None:
        """Make each code the running sum of its latents over their running count."""
        counts = nearest.bincount(minlength=_CODES).float()
        sums = torch.zeros_like(self.code_sums).index_add_(0, nearest, latents)
        self.code_counts.lerp_(counts, _AVERAGING_RATE)
        self.code_sums.lerp_(sums, _AVERAGING_RATE)
        self.codes.copy_(self.code_sums / (self.code_counts[:, None] + 1e-5))


def codebook(data: Path, seed: int) -> Task:
    """Reconstruct Fashion-MNIST on five IID sites."""
    images, _ = fashion(data)
    pixels = images[:6000].flatten(1) / 255
    model = _VQVAE()
    rates = [0.001] * 20

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        reconstruction, _ = model(pixels[rows])
        return reconstruction, pixels[rows]

    def take_steps(server_round: int, batches: Iterable[Any]) -> None:
        optimiser = torch.optim.Adam(model.parameters(), rates[server_round - 1], fused=True)
        for rows in batches:
            reconstruction, commitment = model(pixels[rows])
            descend(optimiser, functional.mse_loss(reconstruction, pixels[rows]) + _COMMITMENT * commitment)

    shares = interleaved_shares(5000)
    held_out = np.arange(5000, 6000)
    return Task(model, predict, shares, held_out, rates, seed, batch=32, loss=functional.mse_loss, take_steps=take_steps)
