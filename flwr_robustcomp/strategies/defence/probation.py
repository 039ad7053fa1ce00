"""`Probation`, a stricter record of each node's agreement with the majority, for noisy compressors and error feedback."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Self

import numpy as np
from pydantic import Field

from flwr_robustcomp.filters import Matrix, Opposition, Vectors
from flwr_robustcomp.filters.vectors import agreement_of
from flwr_robustcomp.strategies.defence.agreement import SUDDEN, Agreement

__all__ = ["Probation"]

_RECENT = 3
"""With error feedback, a node's switch from honest to hostile updates can take this many rounds to show in full."""

_FADING = 0.98
"""A suspect node's worst cosine with the majority decays by this factor per round, so an honest node is eventually cleared."""


class Probation(Agreement, frozen=True):
    """Averages each node's cosine with the majority, like `Agreement`, but detects gradual attacks and remembers suspects.

    Error feedback mixes a node's earlier honest updates into its attack, so no single round shows a sudden change. A node's
    average is therefore reset if it opposes the majority strongly within `_RECENT` rounds of agreeing with it.

    Once attackers are dropped, the honest updates soon cancel, and all scores fade into compression noise. Readmitted attackers
    would quickly undo much training. So a node that opposed the majority in two rounds keeps its lowest score -s, which decays
    slowly, until its average reaches +s. Beating the median is not enough: when honest updates cancel, they score below zero,
    and an unrelated update scores best.

    Attributes
    ----------
    agreed_in : dict
        By node id, the last round in which it agreed at least half as much as the median node.
    opposed : dict
        By node id, its lowest average cosine, before any discount, and whether it has opposed more than once.
    """

    agreed_in: dict[int, int] = Field(default_factory=dict)
    opposed: dict[int, tuple[Annotated[float, Field(ge=-2, le=0)], bool]] = Field(default_factory=dict)

    def after(self, round_: int, nodes: Sequence[int], vectors: Vectors, trim: int, dimension: int) -> Self:
        """Return a copy with this round's cosines and suspects added. History is cleared if ``round_`` has not advanced."""
        past = self if round_ > self.last_round else type(self)()
        ids = np.array(nodes, object)
        cosines = np.clip(agreement_of(vectors, trim), -1, 1)
        agreed_in = {node: last for node, last in past.agreed_in.items() if round_ - last <= _RECENT}
        turned = agreed_in.keys() & set(ids[Opposition(deviations=SUDDEN).excess(cosines, trim, dimension) > 0])
        agreed_in = {node: last for node, last in agreed_in.items() if node not in turned}
        agreed_in |= dict.fromkeys(ids[2 * cosines > np.median(cosines)] if np.median(cosines) > 0 else (), round_)
        kept = {node: entry for node, entry in past.nodes.items() if node not in turned}
        history = Agreement.after(past.model_copy(update={"nodes": kept}), round_, nodes, vectors, trim, dimension)

        opposed = {
            node: (_FADING * lowest, repeatedly)
            for node, (lowest, repeatedly) in past.opposed.items()
            if node in history.nodes and history.nodes[node][0] < -lowest
        }
        for node in ids[Opposition().excess(history.of(nodes), trim, dimension) > 0]:
            opposed[node] = min(history.nodes[node][0], opposed.get(node, (0.0,))[0]), node in opposed
        return history.model_copy(update={"agreed_in": agreed_in, "opposed": opposed})

    def of(self, nodes: Sequence[int]) -> Matrix:
        """Return each node's average cosine with the majority, shape (m,); for a repeat suspect, its lowest past average."""
        lowest = {node: agreement for node, (agreement, repeatedly) in self.opposed.items() if repeatedly}
        return np.minimum(super().of(nodes), [lowest.get(node, np.inf) for node in nodes])
