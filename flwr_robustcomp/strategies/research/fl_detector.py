"""FLDetector, which removes the nodes whose updates do not follow from their earlier ones."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import ClassVar, Unpack

import numpy as np
import torch
from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.defence.verdicts import Verdict
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.rules.consistency import hessian_product, upper_cluster
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.core.round import Outcome, Round, SkippedRound
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.strategies.state import Tensors
from flwr_robustcomp.wire.flower import LOG

__all__ = ["FLDetector"]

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
