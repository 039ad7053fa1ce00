"""Generative adversarial networks on non-IID sites. Their score is the energy distance to held-out images."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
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
    descend,
    dirichlet_shares,
    small_fashion,
)

_NOISE = 32
_PIXELS = 14 * 14
_BATCH = 64


def _energy_distance(fake: Tensor, real: Tensor) -> Tensor:
    between = torch.cdist(fake, real).mean()
    within_fake = torch.cdist(fake, fake).mean()
    within_real = torch.cdist(real, real).mean()
    return 2 * between - within_fake - within_real


def _adversarial_task(
    generator: nn.Module,
    discriminator: nn.Module,
    images: Tensor,
    shares: list[Any],
    held_out: Any,
    rates: list[float],
    betas: tuple[float, float],
    seed: int,
) -> Task:
    """Return a task that alternates Adam's steps on the non-saturating loss."""
    test_noise = torch.randn(len(images), _NOISE)  # the same under every server

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        return generator(test_noise[rows]), images[rows]

    def take_steps(server_round: int, batches: Iterable[Any]) -> None:
        adam = partial(torch.optim.Adam, lr=rates[server_round - 1], betas=betas, fused=True)
        generator_optimiser = adam(generator.parameters())
        discriminator_optimiser = adam(discriminator.parameters())
        for rows in batches:
            fake = generator(torch.randn(len(rows), _NOISE))
            real_logits, fake_logits = discriminator(torch.cat([images[rows], fake.detach()])).chunk(2)
            discriminator_losses = functional.softplus(-real_logits) + functional.softplus(fake_logits)
            descend(discriminator_optimiser, discriminator_losses.mean())
            generator_losses = functional.softplus(-discriminator(fake))
            descend(generator_optimiser, generator_losses.mean())

    model = nn.ModuleDict({"generator": generator, "discriminator": discriminator})
    return Task(
        model,
        predict,
        shares,
        held_out,
        rates,
        seed,
        batch=_BATCH,
        loss=_energy_distance,
        take_steps=take_steps,
        scored_rounds=5,
    )


def gan(data: Path, seed: int) -> Task:
    """Generate Fashion-MNIST on five sites with two classes each. The discriminator has spectral norm."""
    images, labels = small_fashion(data, 7000)
    generator = nn.Sequential(nn.Linear(_NOISE, 192), nn.ReLU(), nn.Linear(192, _PIXELS), nn.Sigmoid())
    discriminator = nn.Sequential(
        parametrizations.spectral_norm(nn.Linear(_PIXELS, 192)),
        nn.LeakyReLU(0.2),
        parametrizations.spectral_norm(nn.Linear(192, 128)),
        nn.LeakyReLU(0.2),
        parametrizations.spectral_norm(nn.Linear(128, 1)),
    )
    shares = [np.flatnonzero(labels[:6000] // 2 == site) for site in range(5)]
    held_out = np.arange(6400, 7000)
    return _adversarial_task(generator, discriminator, images.flatten(1), shares, held_out, [0.001] * 30, (0.5, 0.99), seed)


def sampled_gan(data: Path, seed: int) -> Task:
    """Generate Fashion-MNIST on twenty unequal, non-IID sites, of which ten train in a round. The generator has BatchNorm."""
    images, labels = small_fashion(data, 51_000)
    pixels = 2 * images.flatten(1) - 1
    generator = nn.Sequential(nn.Linear(_NOISE, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, _PIXELS), nn.Tanh())
    discriminator = nn.Sequential(nn.Linear(_PIXELS, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1))
    shares = dirichlet_shares(labels, seed, nodes=20)
    held_out = np.arange(50_000, 51_000)
    task = _adversarial_task(generator, discriminator, pixels, shares, held_out, decaying(0.001, 40), (0.5, 0.999), seed)
    return replace(task, fraction=0.5)
