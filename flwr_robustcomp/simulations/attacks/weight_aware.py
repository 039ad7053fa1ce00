"""An adaptive attack on weighted aggregation: it knows the roster, and tries its updates on a copy of the defence."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import Beside, Matrix, Vectors
from flwr_robustcomp.filters.chains import chain_as_left
from flwr_robustcomp.filters.weights import Weights, explained_lengths, weight_budget
from flwr_robustcomp.simulations.attacks.base import Seen
from flwr_robustcomp.simulations.attacks.search import Unseen, believed_trim, gram_of

__all__ = ["WeightAware"]

_TURNS = (0.5, 1.0, 2.0, 16.0)
_STRETCHES = (1.0, 2.0, 4.0)


@dataclass(frozen=True)
class WeightAware(Unseen):
    """Send the updates that set the weighted, filtered mean back the most, of twelve turns and lengths tried in each round.

    Parameters
    ----------
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget t; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    Let u be the unit vector against the weighted honest mean. Colluder j turns its honest update to x_j / ||x_j|| + s u, and
    sends that at c times the length that its declared size explains. Each pair (s, c) goes through the compressor, the fit of
    lengths to sizes, the filters and the weighted mean; the one whose aggregate goes farthest along u is sent. So the attack
    also profits where it bends the fit, or gets a heavy honest node clipped. The construction is this project's.
    """

    name: ClassVar[str] = "weight-aware"

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node."""
        honest, h = seen.honest, len(seen.honest)
        sizes = np.maximum(np.array(seen.sizes or [1] * seen.m, dtype=np.float64), 1.0)
        shares = sizes / sizes.sum()
        budget = weight_budget(believed_trim(seen, self.trim) / seen.m, sizes) * max(1.0, seen.total_size / sizes.sum())
        weights = Weights(shares, np.array(seen.trusted or [False] * seen.m), budget)
        norms = _lengths(torch.cat([honest, seen.own])).flatten().double().numpy()
        scales = explained_lengths(norms, sizes)
        explained = torch.from_numpy(np.median(norms / scales) * scales[h:, None]).to(honest.dtype)  # (b, 1)
        mean = torch.from_numpy(shares[:h]).to(honest.dtype) @ honest
        honest_gram = (honest @ honest.T).double().numpy()
        best, least_progress = seen.own, np.inf
        for turn in _TURNS:
            rows = seen.own / _lengths(seen.own) - turn * mean / _lengths(mean)
            decoded = seen.sent(rows)
            factors = explained / _lengths(decoded)
            unstretched = gram_of(honest_gram, honest, decoded * factors)
            for stretch in _STRETCHES:
                stretches = np.where(np.arange(seen.m) < h, 1.0, stretch)
                gram = unstretched * np.outer(stretches, stretches)
                progress = self._coefficients(seen, gram, weights) @ gram[:, :h] @ shares[:h]
                if progress < least_progress:
                    best, least_progress = rows * factors * stretch, progress
        return best, state

    def _coefficients(self, seen: Seen, gram: Matrix, weights: Weights) -> Matrix:
        """Return the coefficient of each update in the server's aggregate, shape (m,)."""
        unequal = weights.trusted.any() or np.ptp(weights.shares) > 0
        beside = Beside(weights=weights if unequal else None, dimension=seen.honest.shape[1])
        vectors, filters = Vectors.of_gram(gram, beside), self.chain(seen)
        rescaled = vectors.scaled(1 / explained_lengths(vectors.norms, weights.shares))
        try:
            rows, _ = chain_as_left(filters, rescaled, [True] * len(filters))
        except ConfigurationError:  # the server skips such a round
            return np.zeros(seen.m)
        return weights.average(rows)[0].ravel()


def _lengths(rows: Tensor) -> Tensor:
    """Return l2 norms to divide by: 1 for a zero vector."""
    norms = torch.linalg.vector_norm(rows, dim=-1, keepdim=True)
    return torch.where(norms > 0, norms, 1.0)
