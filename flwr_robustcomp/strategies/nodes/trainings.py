"""Numbers the trainings that follow each other on one Grid, so that nodes know when their state is of an earlier one."""

from __future__ import annotations

from dataclasses import dataclass

from flwr.app import ArrayRecord
from flwr.serverapp import Grid

from flwr_robustcomp.flower.grids import grids_in
from flwr_robustcomp.strategies.replies.receiver import same_model

__all__ = ["Training", "training_on"]


@dataclass
class Training:
    """The current training of a Grid's nodes, and its latest model."""

    number: int = 0
    model: ArrayRecord | None = None
    resumed: bool = False
    """Whether the Grid's first round was not round 1. Its nodes then keep what they kept for the run before."""

    def enter_round(self, server_round: int, model: ArrayRecord) -> int:
        """Return the training's number. A first round begins a new one, unless it goes on from the latest model."""
        self.resumed |= server_round > 1 and self.model is None
        if server_round == 1 and self.model is not None and not same_model(model, self.model):
            self.number += 1
        self.model = model
        return self.number


def training_on(grid: Grid) -> Training:
    """Return a Grid's training. It is kept on the innermost Grid, which outlives strategies as the nodes' state does."""
    training: Training = getattr(grids_in(grid)[-1], "__dict__", {}).setdefault("_robustcomp_training", Training())
    return training
