"""A deep Q-network, whose target network travels with it and changes only every few rounds."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.pretrained.tasks import (
    Task,
    descend,
    equal_shares,
)

_THRUSTS = torch.tensor([[0.0, 0.0], [1.0, 0.0], [-1.0, 0.0], [0.0, 1.0], [0.0, -1.0]])
_TRANSITIONS = 20_000
_DISCOUNT = 0.9
_EPISODE_STEPS = 20
_ROUNDS_PER_COPY = 4


def _move(states: Tensor, actions: Tensor) -> tuple[Tensor, Tensor]:
    """Push point masses in a plane; return the next positions and velocities, and the distances from the origin."""
    positions, velocities = states.chunk(2, dim=1)
    velocities = 0.8 * velocities + 0.3 * _THRUSTS[actions]
    positions = positions + 0.4 * velocities
    return torch.cat([positions, velocities], dim=1), positions.norm(dim=1)


def dqn(data: Path, seed: int) -> Task:
    """Steer a point mass to the origin, from five sites' replay buffers. The score is the greedy policy's mean distance."""
    states = torch.randn(_TRANSITIONS, 4) * torch.tensor([1.5, 1.5, 0.5, 0.5])
    actions = torch.randint(len(_THRUSTS), (_TRANSITIONS,))
    next_states, distances = _move(states, actions)
    rewards = -distances
    test_starts = functional.pad(torch.randn(500, 2), (0, 2))  # at rest
    online = nn.Sequential(nn.Linear(4, 192), nn.ReLU(), nn.Linear(192, 192), nn.ReLU(), nn.Linear(192, len(_THRUSTS)))
    target = copy.deepcopy(online)
    rates = [0.001] * 32

    def predict(rows: Any) -> tuple[Tensor, Tensor]:
        values = online(states[rows]).gather(1, actions[rows, None])
        with torch.no_grad():
            next_values = target(next_states[rows]).amax(dim=1)
        return values.squeeze(1), rewards[rows] + _DISCOUNT * next_values

    def take_steps(server_round: int, batches: Iterable[Any]) -> None:
        if server_round % _ROUNDS_PER_COPY == 0:
            target.load_state_dict(online.state_dict())
        optimiser = torch.optim.Adam(online.parameters(), rates[server_round - 1], fused=True)
        for rows in batches:
            descend(optimiser, functional.smooth_l1_loss(*predict(rows)))

    def score() -> dict[str, float]:
        current = test_starts
        total_distance = 0.0
        for _ in range(_EPISODE_STEPS):
            current, remaining = _move(current, online(current).argmax(dim=1))
            total_distance += remaining.mean().item()
        return {"loss": total_distance / _EPISODE_STEPS}

    model = nn.ModuleDict({"online": online, "target": target})
    shares = equal_shares(_TRANSITIONS)
    return Task(model, predict, shares, None, rates, seed, batch=64, take_steps=take_steps, score=score, scored_rounds=8)
