"""Two published defences against backdoors that clip the updates and add noise to their mean, for comparisons."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from typing import Unpack

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.defence.checks import checked_seed
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.flame import majority_cluster
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.wire.flower import LOG

__all__ = ["NoisyFlame", "WeakDP"]


class _NoisyMean(CompressedStrategy):
    """Base of the strategies that add Gaussian noise to a weighted sum of the updates."""

    seed: int

    def __init__(self, *, noise: float, step_size: float, seed: int | None, **options: Unpack[SharedOptions]) -> None:
        require(0 <= noise < math.inf, "noise", noise, "at least 0 and finite")
        check_step_size(step_size)
        super().__init__(**options)
        self.noise = noise
        self.step_size = step_size
        self.seed = checked_seed(seed)

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> %s: noise %g, step size %g", type(self).__name__, self.noise, self.step_size)
        super().summary()

    def _outcome(self, round_: Round, weights: Matrix, deviation: float) -> Outcome:
        step = round_.sum(weights.tolist())
        noise = generator(self.seed, "noise on the mean", round_=round_.number).normal(0.0, deviation, len(step))
        step += torch.from_numpy(noise)
        norms = dict(zip(round_.nodes, round_.norms(), strict=True))
        return Outcome(step, weights.tolist(), self.step_size, norms=norms)


class WeakDP(_NoisyMean):
    """Clip the updates to a fixed norm, average them, and add a little Gaussian noise (Sun et al. 2019).

    Parameters
    ----------
    clipping_norm : float
        The largest l2 norm of an update. Set it near the honest updates' norms, which depend on the model.
    noise : float
        The standard deviation of the noise in each coordinate of the mean; 0 for clipping alone.
    step_size : float
        The server learning rate.
    seed : int, optional
        Seeds the noise. Secret and checkpointed by default.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    It stops a few scaled updates, but not attackers who take part in every round, and it gives no useful privacy guarantee.

    The clipped mean equals FLPoison's, and BackFed's if the nodes have equal sizes. BackFed also adds the noise to the mean.
    FLPoison adds it to each of the m updates, which leaves sqrt(m) times less. The defaults suit small networks. The paper
    has a norm of 5 and a noise of 0.025.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.strategies import WeakDP
    >>> WeakDP(compressor=L1Sign(), clipping_norm=3.0).clipping_norm
    3.0
    """

    def __init__(
        self,
        *,
        clipping_norm: float = 1.0,
        noise: float = 0.002,
        step_size: float = 1.0,
        seed: int | None = None,
        **options: Unpack[SharedOptions],
    ) -> None:
        require(0 < clipping_norm < math.inf, "clipping_norm", clipping_norm, "positive and finite")
        super().__init__(noise=noise, step_size=step_size, seed=seed, **options)
        self.clipping_norm = clipping_norm

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the mean of the clipped updates, plus noise."""
        shares = shortening(np.array(round_.norms()), self.clipping_norm)
        return self._outcome(round_, shares / len(round_), self.noise)


class NoisyFlame(_NoisyMean):
    """All of FLAME: keep the majority cluster, clip it to the median norm, and add noise to its mean (Nguyen et al. 2022).

    Parameters
    ----------
    noise : float
        The paper's lambda: the standard deviation of the noise in each coordinate, over the median norm of the updates.
    step_size : float
        The server learning rate.
    seed : int, optional
        Seeds the noise. Secret and checkpointed by default.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    Unlike the filter `Flame`, it clusters the nodes' models instead of their updates, as the paper does. Among non-IID
    nodes, that keeps backdoors out which the filter lets in.

    It keeps the same nodes as FLPoison, which clips to the mean of the two middle norms where this takes the lower one. BackFed
    clusters only the last layer. Both also multiply the noise by each array's standard deviation, which the paper does not.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.strategies import NoisyFlame
    >>> NoisyFlame(compressor=L1Sign()).noise
    0.001
    """

    def __init__(
        self, *, noise: float = 0.001, step_size: float = 1.0, seed: int | None = None, **options: Unpack[SharedOptions]
    ) -> None:
        super().__init__(noise=noise, step_size=step_size, seed=seed, **options)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the clipped mean of the majority cluster, plus noise."""
        kept = majority_cluster(1.0 - self._local_models(round_).cosines)
        norms = np.array(round_.norms())
        median_norm = float(statistics.median_low(norms))
        weights = np.zeros(len(round_))
        weights[kept] = shortening(norms[kept], median_norm) / len(kept)
        return self._outcome(round_, weights, self.noise * median_norm)

    def _local_models(self, round_: Round) -> Vectors:
        """Return the models w - step_size x_i by their inner products, without decoding an update."""
        model = round_.layout.flatten_finite(round_.model)
        along = self.step_size * round_.dot(model)  # (m,)
        return Vectors.of_gram(round_.model_norm**2 - along[:, None] - along + self.step_size**2 * round_.gram())
