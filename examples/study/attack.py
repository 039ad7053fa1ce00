"""An attack on a node's update."""

import numpy as np
import torch

from flwr_robustcomp.clients import UpdateAttack


class ReverseLargest(UpdateAttack):
    """Reverse the largest tenth of the update's entries, and make them ten times as large."""

    name = "reverse-largest"

    def transform(self, x: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return what the node sends in the place of its flat update ``x``."""
        return torch.where(x.abs() >= x.abs().quantile(0.9), -10 * x, x)
