"""Each node's cosine similarity with the majority's updates, averaged over recent rounds, for the filter `Opposition`."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Annotated, Self

import numpy as np
from flwr.app import ConfigRecord, RecordDict
from pydantic import BaseModel, Field, ValidationError

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import Matrix, Opposition, Vectors
from flwr_robustcomp.filters.vectors import agreement_of

__all__ = ["RECORD", "Agreement", "Probation"]

RECORD = "robustcomp.agreement"
"""Name of the checkpoint record that stores each node's average cosine similarity with the majority (`Agreement`)."""

_KEEP = 0.9
"""The decay per round of the moving average of a node's cosine similarity with the majority."""

_DISCOUNT = 1 / 3
"""If a node's average cosine with the majority is negative but was once positive, it is multiplied by this factor.

This is lenient to honest non-IID nodes, whose updates begin to oppose each other near the optimum.
"""

_SUDDEN = 5.0
"""A node's average cosine with the majority is reset if one round's cosine is this many standard deviations too low."""

_UNKNOWN = (0.0, 0.0, False)

_NEGLIGIBLE = 0.1
"""To bound memory, an absent node's moving average of cosines is discarded once its total weight decays to this value."""


class Agreement(BaseModel, frozen=True):
    """Each node's agreement: a moving average of the cosine similarity between its updates and the majority's.

    ``nodes`` maps a node id to that average, its total weight, and whether it was ever positive.
    """

    last_round: int = 0
    nodes: dict[int, tuple[Annotated[float, Field(ge=-2, le=2)], Annotated[float, Field(gt=0, le=11)], bool]] = {}

    def after(self, round_: int, nodes: Sequence[int], vectors: Vectors, trim: int, dimension: int) -> Self:
        """Return a copy in which each node's moving average includes this round's cosine with the majority's updates.

        The majority excludes the ``trim`` updates least aligned with the rest. If a node used to agree and suddenly opposes, by
        more than chance allows in the model's ``dimension``, its average is reset, so that its past cannot mask the attack. All
        averages restart unless ``round_`` is later than the last one seen.
        """
        past = self.nodes if round_ > self.last_round else {}
        faded = {node: (mean, _KEEP * weight, agreed) for node, (mean, weight, agreed) in past.items() if weight > _NEGLIGIBLE}
        cosines = np.clip(agreement_of(vectors, trim), -1, 1)
        opposing = Opposition(deviations=_SUDDEN).excess(cosines, trim, dimension) > 0
        typical = statistics.median([faded[node][0] for node in nodes if node in faded] or [0.0])
        for node, cosine, opposes in zip(nodes, cosines.tolist(), opposing, strict=True):
            mean, weight, agreed = faded.get(node, _UNKNOWN)
            if opposes and 2 * mean > typical > 0:
                mean, weight, agreed = _UNKNOWN
            mean = (weight * mean + cosine) / (weight + 1)
            faded[node] = mean, weight + 1, agreed or mean > 0
        return self.model_construct(last_round=round_, nodes=faded)

    def of(self, nodes: Sequence[int]) -> Matrix:
        """Return each node's average cosine with the majority's updates, shape (m,), corrected in favour of honest nodes.

        Near the optimum honest updates sum to about zero, so their cosines are negative, most of all for long updates. If the
        median score is negative, all scores are therefore raised by twice its magnitude. A score that is still negative is then
        shrunk if the node's average was ever positive.
        """
        means, _, agreed = np.array([self.nodes[node] for node in nodes]).T
        means -= 2 * min(0.0, float(np.median(means)))
        return np.asarray(np.where((agreed > 0) & (means < 0), _DISCOUNT * means, means))

    def save(self) -> RecordDict:
        """Serialise the nodes' average cosines with the majority for a checkpoint."""
        return RecordDict({RECORD: ConfigRecord({"json": self.model_dump_json()})})

    @classmethod
    def load(cls, records: RecordDict) -> Self:
        """Load the nodes' average cosines from a checkpoint; empty if it has none, `ConfigurationError` if damaged."""
        if RECORD not in records:
            return cls()
        try:
            return cls.model_validate_json(str(records[RECORD].get("json")))
        except ValidationError as error:
            raise ConfigurationError(f"{RECORD!r} must be as a checkpoint keeps it, got other values") from error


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
        turned = agreed_in.keys() & set(ids[Opposition(deviations=_SUDDEN).excess(cosines, trim, dimension) > 0])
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
