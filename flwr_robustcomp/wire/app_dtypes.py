"""The Array that tells a node which arrays of a packed model were converted to floats, and from which dtypes."""

from __future__ import annotations

import json
from collections.abc import Mapping

from flwr.app import Array, ArrayRecord

from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.dense import record_of

__all__ = ["NAME", "STYPE", "attach", "detach"]

NAME = "robustcomp.dtypes"
STYPE = "robustcomp/dtypes/1"

_KNOWN = (*COMPLEX, *INTEGERS, "longdouble")


def attach(arrays: ArrayRecord, app_dtypes: Mapping[str, str]) -> ArrayRecord:
    """Return a packed model with the Array added; the same record if nothing was converted."""
    if not app_dtypes:
        return arrays
    data = json.dumps(dict(app_dtypes), separators=(",", ":")).encode()
    return record_of([*arrays.items(), (NAME, Array("uint8", (len(data),), STYPE, data))])


def detach(arrays: ArrayRecord) -> tuple[ArrayRecord, dict[str, str]]:
    """Invert `attach` for an untrusted record; `WireError` if the Array is malformed."""
    if NAME not in arrays:
        return arrays, {}
    if arrays[NAME].stype != STYPE:
        raise WireError(f"stype of {NAME} must be {STYPE!r}, got {arrays[NAME].stype[:64]!r}")
    try:
        app_dtypes = json.loads(arrays[NAME].data)
    except (ValueError, RecursionError) as error:
        raise WireError(f"{NAME} must be JSON") from error
    if not isinstance(app_dtypes, dict) or not all(dtype in _KNOWN for dtype in app_dtypes.values()):
        raise WireError(f"{NAME} must map the names of arrays to some of {', '.join(_KNOWN)}")
    return record_of((name, array) for name, array in arrays.items() if name != NAME), app_dtypes
