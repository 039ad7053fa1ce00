"""Each node's agreement with the majority, averaged over the last rounds, for the filter `Opposition`."""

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

__all__ = ["RECORD", "SUDDEN", "Agreement"]

RECORD = "robustcomp.agreement"
"""Name of the checkpoint record that stores the `Agreement` history."""

_KEEP = 0.9
"""The decay factor per round of a node's agreement history."""

_DISCOUNT = 1 / 3
"""Scales the negative agreement of a node that once agreed: an honest non-IID node opposes the others near the optimum."""

SUDDEN = 5.0
"""The threshold, in standard deviations, above which a node's opposition in a single round resets its history."""

_UNKNOWN = (0.0, 0.0, False)

_NEGLIGIBLE = 0.1
"""A node's history is dropped when its weight decays to this, so that memory does not grow with the federation."""


class Agreement(BaseModel, frozen=True):
    """Each node's agreement: a moving average of the cosine similarity between its updates and the majority's.

    ``nodes`` maps a node id to that average, its total weight, and whether it was ever positive.
    """

    last_round: int = 0
    nodes: dict[int, tuple[Annotated[float, Field(ge=-2, le=2)], Annotated[float, Field(gt=0, le=11)], bool]] = {}

    def after(self, round_: int, nodes: Sequence[int], vectors: Vectors, trim: int, dimension: int) -> Self:
        """Return the history with a round's updates added. It restarts unless ``round_`` is later than the last round.

        A node that used to agree and suddenly opposes the majority has its history reset, because that would mask the attack.
        """
        past = self.nodes if round_ > self.last_round else {}
        faded = {node: (mean, _KEEP * weight, agreed) for node, (mean, weight, agreed) in past.items() if weight > _NEGLIGIBLE}
        cosines = np.clip(agreement_of(vectors.cosines, trim), -1, 1)
        opposing = Opposition(deviations=SUDDEN).excess(cosines, trim, dimension) > 0
        typical = statistics.median([faded[node][0] for node in nodes if node in faded] or [0.0])
        for node, cosine, opposes in zip(nodes, cosines.tolist(), opposing, strict=True):
            mean, weight, agreed = faded.get(node, _UNKNOWN)
            if opposes and 2 * mean > typical > 0:
                mean, weight, agreed = _UNKNOWN
            mean = (weight * mean + cosine) / (weight + 1)
            faded[node] = mean, weight + 1, agreed or mean > 0
        return self.model_construct(last_round=round_, nodes=faded)

    def of(self, nodes: Sequence[int]) -> Matrix:
        """Return the agreement scores of known nodes, shape (m,). Negative scores are discounted if the node once agreed.

        When updates cancel, all honest nodes score below zero, and long updates most. So a negative median is subtracted twice.
        """
        means, _, agreed = np.array([self.nodes[node] for node in nodes]).T
        means -= 2 * min(0.0, float(np.median(means)))
        return np.asarray(np.where((agreed > 0) & (means < 0), _DISCOUNT * means, means))

    def record(self) -> ConfigRecord:
        """Serialise the history for a checkpoint."""
        return ConfigRecord({"json": self.model_dump_json()})

    @classmethod
    def restored(cls, state: RecordDict) -> Self:
        """Return the history in a checkpoint, or an empty one; `ConfigurationError` if it is damaged."""
        if RECORD not in state:
            return cls()
        try:
            return cls.model_validate_json(str(state[RECORD].get("json")))
        except ValidationError as error:
            raise ConfigurationError(f"{RECORD!r} must be as a checkpoint keeps it, got other values") from error
