"""Numbering of consecutive training runs on one Grid, so that nodes can discard state from an earlier run."""

from __future__ import annotations

from dataclasses import dataclass

from flwr.app import ArrayRecord
from flwr.serverapp import Grid

from flwr_robustcomp.strategies.replies.receiver import same_model
from flwr_robustcomp.wire.flower.grids import grids_in

__all__ = ["Training", "training_on"]


@dataclass
class Training:
    """The number and latest model of the current training run on a Grid."""

    number: int = 0
    model: ArrayRecord | None = None
    resumed: bool = False
    """Whether the first round on this Grid was later than round 1, as after a checkpoint. If so, nodes keep their state."""
    branch: str = ""
    """The checkpoint's latest rollback, if any. Nodes drop the state that they have from another branch."""

    def enter_round(self, server_round: int, model: ArrayRecord) -> None:
        """Record a round. Round 1 starts a new run if ``model`` is not the last round's."""
        if server_round > 1 and self.model is None:
            self.resumed = True
        if server_round == 1 and self.model is not None and not same_model(model, self.model):
            self.number += 1
        self.model = model


def training_on(grid: Grid) -> Training:
    """Return the tracker of a Grid's training runs. It is stored on the unwrapped Grid, so successive strategies share it."""
    attributes = getattr(grids_in(grid)[-1], "__dict__", {})
    training: Training = attributes.setdefault("_robustcomp_training", Training())
    return training
