"""`KnownResponses`, the attackers' copy of the means by which the stage "response" judges them and their victim."""

from __future__ import annotations

from typing import NamedTuple, Self

import torch
from torch import Tensor

from flwr_robustcomp.simulations.attacks.base import Seen
from flwr_robustcomp.simulations.attacks.search import unit

__all__ = ["KnownResponses"]

_MARGIN = 0.05
"""The response that the attackers aim at. They do not know the server's sample, so zero would not do."""


class KnownResponses(NamedTuple):
    """The means over the earlier rounds, in all d coordinates."""

    rounds: int
    model: Tensor  # (d,)
    own: Tensor  # (b, d): of the attackers' updates
    victim: Tensor  # (d,): of the updates of the honest node to frame

    def after(self, model: Tensor, sent: Tensor, victim: Tensor) -> Self:
        """Return the means with one more round."""
        share = 1 / (self.rounds + 1)
        return type(self)(
            self.rounds + 1, self.model.lerp(model, share), self.own.lerp(sent, share), self.victim.lerp(victim, share)
        )

    def disguised(self, updates: Tensor, model: Tensor, seen: Seen) -> Tensor:
        """Add just enough of the model's movement to some updates, shape (b, d), to make their responses positive."""
        movement = unit(model - self.model)
        changes = updates - self.own
        shortfalls: Tensor = _MARGIN * torch.linalg.vector_norm(changes, dim=1) - changes @ movement
        return updates + shortfalls.clamp(min=0)[:, None] * seen.sketch(movement)
