"""An adaptive attack on weighted aggregation. It knows the nodes' weights and tests its updates on a copy of the defence."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import Beside, Matrix, Vectors
from flwr_robustcomp.filters.base import walk
from flwr_robustcomp.filters.weights import Weights, explained_lengths, weight_budget
from flwr_robustcomp.simulations.attacks.base import Seen
from flwr_robustcomp.simulations.attacks.search import Unseen, believed_trim, gram_of, row_lengths

__all__ = ["WeightAware"]

_TURNS = (0.5, 1.0, 2.0, 16.0)
_STRETCHES = (1.0, 2.0, 4.0)


@dataclass(frozen=True)
class WeightAware(Unseen):
    """Try twelve directions and norms each round, and send the updates that most harm the weighted, filtered mean.

    Parameters
    ----------
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    Let u be the unit vector opposite to the weighted honest mean. Colluder j tilts its honest update to x_j / ||x_j|| + s u,
    and scales that to c times the norm expected for its declared data size. Each pair (s, c) goes through the compressor, the
    server's rescaling of norms by data size, the filters and the weighted mean. The pair that moves the aggregate farthest
    along u is sent. So the attack also gains by skewing that rescaling, or by getting an honest node of large weight clipped.
    Original to this project.
    """

    name: ClassVar[str] = "weight-aware"

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, (b, d), that most harm the server's weighted mean, and ``state`` unchanged."""
        honest, h = seen.honest, len(seen.honest)
        sizes = np.maximum(np.array(seen.sizes or [1] * seen.m, dtype=np.float64), 1.0)
        shares = sizes / sizes.sum()
        budget = weight_budget(believed_trim(seen, self.trim) / seen.m, sizes) * max(1.0, seen.total_size / sizes.sum())
        weights = Weights(shares, np.array(seen.trusted or [False] * seen.m), budget)
        norms = row_lengths(torch.cat([honest, seen.own])).flatten().double().numpy()
        scales = explained_lengths(norms, sizes)
        explained = torch.from_numpy(np.median(norms / scales) * scales[h:, None]).to(honest.dtype)  # (b, 1)
        mean = torch.from_numpy(shares[:h]).to(honest.dtype) @ honest
        honest_gram = (honest @ honest.T).double().numpy()
        best, least_progress = seen.own, np.inf
        for turn in _TURNS:
            rows = seen.own / row_lengths(seen.own) - turn * mean / row_lengths(mean)
            decoded = seen.sent(rows)
            factors = explained / row_lengths(decoded)
            unstretched = gram_of(honest_gram, honest, decoded * factors)
            for stretch in _STRETCHES:
                stretches = np.where(np.arange(seen.m) < h, 1.0, stretch)
                gram = unstretched * np.outer(stretches, stretches)
                progress = self._coefficients(seen, gram, weights) @ gram[:, :h] @ shares[:h]
                if progress < least_progress:
                    best, least_progress = rows * factors * stretch, progress
        return best, state

    def _coefficients(self, seen: Seen, gram: Matrix, weights: Weights) -> Matrix:
        """Return each update's weight in the aggregate, shape (m,), by simulating the server's filters and weighted mean."""
        unequal = weights.trusted.any() or np.ptp(weights.shares) > 0
        beside = Beside(weights=weights if unequal else None, dimension=seen.honest.shape[1])
        vectors, filters = Vectors.of_gram(gram, beside), self.chain(seen)
        rescaled = vectors.scaled(1 / explained_lengths(vectors.norms, weights.shares))
        try:
            rows = walk(filters, rescaled, [True] * len(filters)).rows
        except ConfigurationError:  # the server skips such a round
            return np.zeros(seen.m)
        return weights.average(rows)[0].ravel()
