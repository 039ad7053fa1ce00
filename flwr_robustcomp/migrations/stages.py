"""Conversion of the states of the defence's stages, which checkpoints and pickled aggregators hold."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire

SUCCESSORS = {
    "coordinate-clipping": "coordinate-limit",
    "excess": "overreach",
    "extrapolation": "catch-up",
    "input-watch": "trigger-screen",
    "learnt-weights": "root-witness",
    "length-clipping": "norm-limit",
    "strict-coordinate-clipping": "coordinate-limit",
}
"""The stages that take the place of those of earlier releases. They start with their defaults, and without a state."""

_PREFIX = "robustcomp.stage."

Arrays = dict[str, Any]


def upgrade_stage_records(records: RecordDict) -> None:
    """Convert the stages' records in place. A stage is known by its arrays, since a user's subclass has a name of its own."""
    for name in SUCCESSORS:
        records.pop(_PREFIX + name, None)
    for name, record in list(records.array_records.items()):
        if not name.startswith(_PREFIX):
            continue
        for keys, upgraded in _CONVERSIONS.items():
            if record.keys() >= set(keys.split()):
                arrays = upgraded({key: tensor.numpy() for key, tensor in wire.from_arrays(record).items()})
                records[name] = ArrayRecord({key: Array(np.asarray(value)) for key, value in arrays.items()})


def _comparison(arrays: Arrays) -> Arrays:
    """Add what releases up to 0.8.0 did not measure. They list only some of the known nodes, or none."""
    no_nodes = np.zeros((0, 8), np.uint8)
    defaults = {"agreements": np.zeros(0), "typical": no_nodes, "consistency": np.zeros(3), "settled": False}
    if "known" not in arrays:
        listed = [arrays.get("typical", no_nodes), arrays.pop("atypical", no_nodes), arrays.get("nodes", no_nodes)]
        arrays["known"] = np.unique(np.concatenate(listed), axis=0)
    return defaults | arrays


def _catch_up(arrays: Arrays) -> Arrays:
    return {"opposed": 0} | arrays


def _response(arrays: Arrays) -> Arrays:
    return {"deviation": 0.0, "responses": np.zeros(len(arrays["replies"]), np.float32)} | arrays


def _root_witness(arrays: Arrays) -> Arrays:
    """Drop the second value of the agreement, which format 6 has and nothing reads."""
    return arrays | {"agreement": arrays["agreement"][:1]}


_CONVERSIONS = {
    "spread": _comparison,
    "skew vector end progress": _catch_up,
    "places scales replies debts": _response,
    "records agreement scalars renewal": _root_witness,
}
