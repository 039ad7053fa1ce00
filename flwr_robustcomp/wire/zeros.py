"""The place of the masks of zeros (`compressors.coding.zeros`) in a reply, and in a change of the model.

A reply lists its masks in the field `FIELD` of `wire.exact.RECORD`, as ``array:length`` items between commas. The masks follow
one another in the Array `ARRAY`. On the downlink, `attached` puts a mask in front of a compressed change: one of zeros, or
one of the slices that the change leaves untouched.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import npy
from flwr_robustcomp.wire.exact import RECORD

FORMAT = "robustcomp/zeros/1"
"""A server that reads masks lists this among its stypes (`offer.READS`)."""

EVERY_ZERO = "robustcomp/zeros/every"
"""A server lists this too if the app's own code reads the replies. Each changed array with any zero then has a mask."""

UNTOUCHED_FORMAT = "robustcomp/untouched/1"
"""That of a change's mask of untouched slices (`packing.padding.write_slices`)."""

FIELD = "zeros"
ARRAY = "robustcomp.zeros"

_LENGTH = struct.Struct("<I")
_ITEM = re.compile(r"([0-9]{1,9}):([0-9]{1,12})")


# -- in a reply ----------------------------------------------------------------------------------------------------------


def write(content: RecordDict, arrays: ArrayRecord, layout: Layout, masks: Mapping[str, bytes]) -> None:
    """Add the masks of the named arrays, if any, to a reply's ``content`` and its ``arrays``."""
    listed = dict(sorted((layout.numbers[name], mask) for name, mask in masks.items()))
    if not listed:
        return
    items = ",".join(f"{index}:{len(mask)}" for index, mask in listed.items())
    content[RECORD] = ConfigRecord({**content.config_records.get(RECORD, {}), FIELD: items})
    arrays[ARRAY] = npy.write(npy.Stored(np.frombuffer(b"".join(listed.values()), np.uint8), "uint8"))


def is_listed(content: RecordDict) -> bool:
    """Whether a reply says that it has masks."""
    return RECORD in content and FIELD in content[RECORD]


def read(content: RecordDict, array: Array, layout: Layout) -> dict[str, bytes]:
    """Split a reply's Array of masks by the names of the model's arrays; `WireError` if it does not fit their list."""
    text = content[RECORD][FIELD]
    items = [_ITEM.fullmatch(item) for item in text.split(",", len(layout.compressed))] if isinstance(text, str) else [None]
    lengths = {int(item[1]): int(item[2]) for item in items if item is not None}
    if len(lengths) < len(items) or max(lengths) >= len(layout.compressed):
        raise WireError(f"{RECORD}.{FIELD} must list array:length once for some of the model's arrays")
    data = npy.read(array, (sum(lengths.values()),), "uint8").entries
    masks = np.split(data, np.cumsum(list(lengths.values()))[:-1])
    return {layout.compressed[index].name: mask.tobytes() for index, mask in zip(lengths, masks, strict=True)}


# -- on the downlink -----------------------------------------------------------------------------------------------------


def attached(change: Array, mask: bytes | None, format_: str) -> Array:
    """Return a compressed change with a mask of this format, if there is one."""
    if mask is None:
        return change
    return Array(change.dtype, change.shape, f"{format_}+{change.stype}", _LENGTH.pack(len(mask)) + mask + change.data)


def detached(array: Array, format_: str) -> tuple[Array, bytes | None]:
    """Invert `attached` for an untrusted Array. The mask is None if it has none."""
    prefix = f"{format_}+"
    if not array.stype.startswith(prefix):
        return array, None
    end = _LENGTH.size
    if end <= len(array.data):
        end += _LENGTH.unpack_from(array.data)[0]
    if end > len(array.data):
        raise WireError(f"a change with a mask must have at least {end} bytes, got {len(array.data)}")
    return Array(array.dtype, array.shape, array.stype.removeprefix(prefix), array.data[end:]), array.data[_LENGTH.size : end]
