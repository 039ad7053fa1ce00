"""Published defences with a state or noise: CClip, FLDetector, FLAME, weak DP and the robust learning rate."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from typing import ClassVar, Unpack

import numpy as np
import torch
from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.defence.filter_chain import checked_seed
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.server_step import check_step_size
from flwr_robustcomp.defence.verdicts import Verdict
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.base import shortening, trim_of
from flwr_robustcomp.filters.clusters import majority_cluster
from flwr_robustcomp.filters.rules.consistency import hessian_product, upper_cluster
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.state import Tensors
from flwr_robustcomp.wire.flower import LOG

_CENTRE = "centre"


class CClip(CompressedStrategy):
    """Move the last aggregate by the mean of the updates' differences from it, each clipped (Karimireddy et al. 2021).

    Parameters
    ----------
    tau : float
        The l2 norm to which a difference is clipped, positive. The default is ByzFL's, and suits only updates of that scale.
    iterations : int
        Steps in each round, at least 1.
    step_size : float
        The server learning rate.
    **options
        See `CompressedStrategy`.

    Notes
    -----
    It holds a matrix of m x d numbers. The filter ``centred-clipping`` needs none, but starts from zero in each round, and
    chooses its own radius.

    Examples
    --------
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.strategies import CClip
    >>> CClip(compressor=Identity(), tau=1.0).iterations
    1
    """

    def __init__(
        self, *, tau: float = 100.0, iterations: int = 1, step_size: float = 1.0, **options: Unpack[SharedOptions]
    ) -> None:
        require(0 < tau < math.inf, "tau", tau, "positive and finite")
        require(iterations >= 1, "iterations", iterations, "at least 1")
        check_step_size(step_size)
        super().__init__(**options)
        self.tau = tau
        self.iterations = iterations
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> CClip: tau %g, %d iterations, step size %g", self.tau, self.iterations, self.step_size)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the new centre, which is also the next round's state."""
        rows = round_.rows(round_.layout.working_dtype)  # (m, d)
        centre = state.get(_CENTRE, torch.zeros_like(rows[0]))
        for _ in range(self.iterations):
            differences = rows - centre
            distances = torch.linalg.vector_norm(differences, dim=1, dtype=torch.float64)
            factors = torch.from_numpy(shortening(distances.numpy(), self.tau) / len(rows))
            centre = centre + factors.to(rows.dtype) @ differences
        return Outcome(centre.clone(), [1 / len(rows)] * len(rows), self.step_size, state={_CENTRE: centre})


_FIRST = "first model"


class FLDetector(CompressedStrategy):
    """Average the updates until some nodes prove inconsistent; then start again without them (Zhang, Cao, Jia and Gong 2022).

    Parameters
    ----------
    window : int
        The paper's N: the number of rounds that estimate the Hessian, and that a node's score averages.
    step_size : float
        The server learning rate.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    A node's last update and an L-BFGS estimate of the Hessian predict its next one, and its score is the mean error. Once the
    gap statistic finds two clusters of scores, the higher one is removed if it is a minority. That happens at most once, and
    in round 2 N + 1 at the earliest. Until then nothing is defended. With few or unequal nodes, honest ones can stand out.

    Only a node that replies in two successive rounds is scored, and most nodes need N scores, so small samples delay the test
    for long. The server keeps m + 2 N + 3 dense vectors, also in checkpoints. Uncompressed buffers do not start again.

    The Hessian's products equal BackFed's, which goes on testing after each restart. FLPoison never restarts, and drops the
    higher cluster in every round, because its count of clusters is never below two. It also pairs each change of the
    gradient with the step after it, instead of the step before.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.strategies import FLDetector
    >>> FLDetector(compressor=L1Sign()).window
    10
    """

    scores_record: ClassVar[str] = "robustcomp.fl-detector"
    """Name of the checkpoint record that stores each node's last scores. An infinite one marks a removed node."""

    def __init__(self, *, window: int = 10, step_size: float = 1.0, **options: Unpack[SharedOptions]) -> None:
        require(type(window) is int and window >= 1, "window", window, "an integer from 1")
        check_step_size(step_size)
        super().__init__(**options)
        self.window = window
        self.step_size = step_size
        self._scores: dict[int, list[float]] = {}

    @property
    def removed(self) -> set[int]:
        """The ids of the nodes that were detected."""
        return {node for node, scores in self._scores.items() if np.inf in scores}

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> FLDetector: window %d, step size %g", self.window, self.step_size)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the mean of the nodes that are not removed, or in the round that removes them, the step to the first model."""
        model = round_.layout.flatten_finite(round_.model)
        next_state = {}
        if not self.removed:
            next_state = self._observe(round_, model, state)
        dropped = dict.fromkeys(self.removed.intersection(round_.nodes), Verdict("fl-detector", share=0.0))
        count = len(round_) - len(dropped)
        if not count:
            raise SkippedRound("FLDetector has removed every node of this round", filtered=dropped)
        weights = [0.0 if node in dropped else 1 / count for node in round_.nodes]
        if self.removed and _FIRST in state:
            labels = ", ".join(map(self.history.nodes.label, sorted(self.removed)))
            LOG.warning("FLDetector removes the nodes %s, and returns to the first model", labels)
            return Outcome(model - state[_FIRST], weights, filtered=dropped)
        return Outcome(round_.packed_sum(weights), weights, self.step_size, state=next_state, filtered=dropped)

    def _observe(self, round_: Round, model: Tensor, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Score the updates, remove the nodes that stand out, and return the vectors that the next round needs."""
        updates = round_.rows(round_.layout.working_dtype)  # (m, d)
        models = _history(state, "model")
        means = _history(state, "mean")
        if len(models) > self.window:
            steps = torch.stack(models).double().diff(dim=0)
            changes = torch.stack(means).double().diff(dim=0)
            self._score(round_, updates, state, hessian_product(steps, changes, model.double() - models[-1]))
            self._detect(round_)
        next_state = {f"node {node}": update for node, update in zip(round_.nodes, updates, strict=True)}
        next_state[_FIRST] = state.get(_FIRST, model)
        for name, vectors in (("model", [*models, model]), ("mean", [*means, updates.mean(dim=0)])):
            next_state |= {f"{name} {i}": vector for i, vector in enumerate(vectors[-self.window - 1 :])}
        return next_state

    def _score(self, round_: Round, updates: Tensor, state: Mapping[str, Tensor], expected_change: Tensor) -> None:
        """Note how far each update lies from its prediction, as a multiple of the round's mean."""
        distances = {}
        for node, update in zip(round_.nodes, updates, strict=True):
            self._scores.setdefault(node, [])
            last = state.get(f"node {node}")
            if last is not None and node not in round_.stand_ins:
                distances[node] = float(torch.linalg.vector_norm(last + expected_change - update))
        total = sum(distances.values())
        if len(distances) < 2 or not 0 < total < np.inf:
            return
        for node, distance in distances.items():
            self._scores[node] = [*self._scores[node], len(distances) * distance / total][-self.window :]

    def _detect(self, round_: Round) -> None:
        nodes = [node for node, scores in self._scores.items() if len(scores) == self.window]
        if 2 * len(nodes) <= len(self._scores):
            return
        means = np.array([statistics.fmean(self._scores[node]) for node in nodes])
        suspects = upper_cluster(means, generator(0, "gap statistic", round_=round_.number))
        if 2 * len(suspects) < len(nodes):
            self._scores |= {nodes[i]: [np.inf] for i in suspects}

    def state(self) -> RecordDict:
        """Return the checkpoint state, with the nodes' scores."""
        scores = {str(node): torch.tensor(last, dtype=torch.float64, device="cpu") for node, last in self._scores.items()}
        return RecordDict({**super().state(), self.scores_record: wire.to_arrays(scores)})

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint made by `state`. An invalid state raises `ConfigurationError` and changes nothing."""
        scores = Tensors(self.scores_record).read(state)
        for node, last in scores.items():
            is_valid = node.isascii() and node.isdecimal() and last.dim() == 1 and bool((last >= 0).all())
            require(is_valid, repr(self.scores_record), node, "a vector of scores from 0 for each node id")
        super().restore(state)
        self._scores = {int(node): last.tolist() for node, last in scores.items()}


def _history(state: Mapping[str, Tensor], name: str) -> list[Tensor]:
    """Return the last rounds' vectors of one kind, oldest first."""
    return [state[key] for i in range(len(state)) if (key := f"{name} {i}") in state]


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


_DEVIATIONS = 1.25
"""The default margin, in standard deviations of a sum of random signs."""


class RobustLearningRate(CompressedStrategy):
    """Average the updates, and reverse each coordinate on whose sign too few of them agree (Ozdayi et al. 2021).

    Parameters
    ----------
    threshold : float, optional
        The least margin of a coordinate's signs, as a share of the m updates; in (0, 1]. The paper's theta is a count. By
        default it is 1.25 sqrt(m), rounded up.
    step_size : float
        The server learning rate.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    The margin is the absolute sum of the signs, and must be well above the attackers' number. The default gives the margins
    of the authors' experiments (``src/runner.sh``), in which a tenth of the nodes attack: 4 of 10, 8 of 33 and 8 of 40. Non-IID
    nodes often miss it, which costs accuracy. The rule bounds no length, and a compressor's noise changes signs. It holds a
    matrix of m x d numbers.

    It gives the step of BackFed, except that the updates have equal weights, because a node can lie about its size.

    Examples
    --------
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.strategies import RobustLearningRate
    >>> RobustLearningRate(compressor=Identity()).least_margin(10)
    4
    """

    def __init__(self, *, threshold: float | None = None, step_size: float = 1.0, **options: Unpack[SharedOptions]) -> None:
        require(threshold is None or 0 < threshold <= 1, "threshold", threshold, "a share of the updates, in (0, 1]")
        check_step_size(step_size)
        super().__init__(**options)
        self.threshold = threshold
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> RobustLearningRate: threshold %s, step size %g", self.threshold or "by the nodes", self.step_size)
        super().summary()

    def least_margin(self, updates: int) -> int:
        """Return the paper's theta for a round with this number of updates."""
        if self.threshold is None:
            return min(updates, math.ceil(_DEVIATIONS * math.sqrt(updates)))
        return trim_of(float(self.threshold), updates)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the mean, reversed in the disputed coordinates."""
        weights = [1 / len(round_)] * len(round_)
        mean = round_.sum(weights)
        margins = round_.rows(round_.layout.working_dtype).sign_().sum(dim=0).abs()
        agreed = margins >= self.least_margin(len(round_))
        return Outcome(torch.where(agreed, mean, -mean), weights, self.step_size)
