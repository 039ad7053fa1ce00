"""The records that hold spent privacy. Nobody can check the figure that a node reports."""

from __future__ import annotations

import math
from typing import NamedTuple

from flwr.app import ConfigRecord, RecordDict

RECORD = "robustcomp.epsilon"
"""Name of the ConfigRecord of a training reply with the node's total ``epsilon`` so far, and its ``delta``."""

REPLIES_RECORD = "robustcomp.privacy"
"""Name of the ConfigRecord in a node's state in which `LocalPrivacy` counts its ``replies``."""

SPENT_RECORD = "robustcomp.privacy-spent"
"""Name of the checkpoint's ConfigRecord with the privacy accountant's state."""

REPLACE_ONE = "replace-one"
"""The neighbours for which `LocalPrivacy` counts, by Flower's name."""


class Spent(NamedTuple):
    """The differential privacy that a node has spent so far.

    The guarantee is for ``neighbours`` that differ in one node: ``"replace-one"`` gives that node any other data set, and
    ``"add-or-remove-one"`` leaves it out. The first needs twice the noise for the same epsilon. None stands for a record
    that does not say.
    """

    epsilon: float
    delta: float
    neighbours: str | None


def records(epsilon: float, delta: float) -> dict[str, ConfigRecord]:
    """Return the record under its name, to be added to a reply."""
    return {RECORD: ConfigRecord({"epsilon": float(epsilon), "delta": float(delta)})}


def read(content: RecordDict) -> Spent | None:
    """Return what a reply reports; None if it reports nothing that could be true."""
    record = content.get(RECORD)
    if not isinstance(record, ConfigRecord):
        return None
    epsilon, delta = record.get("epsilon"), record.get("delta")
    if isinstance(epsilon, float) and isinstance(delta, float) and 0 <= epsilon < math.inf and 0 < delta < 1:
        return Spent(epsilon, delta, REPLACE_ONE)
    return None
