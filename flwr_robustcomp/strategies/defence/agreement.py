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
"""Name of the record in a checkpoint."""

_KEEP = 0.9
"""Of the past, in each round."""

_DISCOUNT = 1 / 3
"""Of the opposition of a node that once agreed. An unusual site agrees at first, and opposes the others near the optimum."""

SUDDEN = 5.0
"""Standard deviations by which a single round must stand out."""

_UNKNOWN = (0.0, 0.0, False)

_NEGLIGIBLE = 0.1
"""A node whose rounds weigh less is forgotten, so the history does not grow with the federation."""


class Agreement(BaseModel, frozen=True):
    """By node id, the fading mean of its cosines, the total weight of the rounds in it, and whether it was ever positive."""

    last_round: int = 0
    nodes: dict[int, tuple[Annotated[float, Field(ge=-2, le=2)], Annotated[float, Field(gt=0, le=11)], bool]] = {}

    def after(self, round_: int, nodes: Sequence[int], vectors: Vectors, trim: int, dimension: int) -> Self:
        """Return the history with a round's updates. A round that does not follow the last begins anew.

        A node that agreed like the others, and suddenly opposes them, loses its past: that would only shield it.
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
        """Return the discounted means of remembered nodes, shape (m,).

        Where updates cancel, every honest node opposes the others, and a long update does so most. So twice the median
        opposition is taken off.
        """
        means, _, agreed = np.array([self.nodes[node] for node in nodes]).T
        means -= 2 * min(0.0, float(np.median(means)))
        return np.asarray(np.where((agreed > 0) & (means < 0), _DISCOUNT * means, means))

    def record(self) -> ConfigRecord:
        """Return what a checkpoint keeps."""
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
