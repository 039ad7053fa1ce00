"""How a training reply marks its zero padding (`packing.padding`). Its update is zero in the padded entries.

The string ``padded`` in the record of `wire.exact` has comma-separated items ``array.axis.mask``: an index into the model's
compressed arrays, an axis, and one bit for each index along that axis, in hexadecimal with the first bit highest.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.padding import Padding
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.exact import RECORD

__all__ = ["FORMAT", "fits", "read", "write"]

FORMAT = "robustcomp/padding/1"
"""A server that reads padding lists this among its stypes (`offer.READS`)."""

_FIELD = "padded"
_ITEM = re.compile(r"([0-9]{1,9})\.([0-9]{1,2})\.([0-9a-f]+)")

_LONGEST = 2**18
"""The most characters in the field, which must leave room for a reply's metrics."""


def _text(layout: Layout, paddings: Mapping[str, Padding]) -> str:
    return ",".join(
        f"{index}.{axis}.{np.packbits(mask).tobytes().hex()}"
        for index, slot in enumerate(layout.compressed)
        for axis, mask in paddings.get(slot.name, {}).items()
    )


def fits(layout: Layout, paddings: Mapping[str, Padding]) -> bool:
    """Whether a reply has room for these masks."""
    return len(_text(layout, paddings)) <= _LONGEST


def write(content: RecordDict, layout: Layout, paddings: Mapping[str, Padding]) -> None:
    """Add the padding of the named arrays, if any, to a reply's content."""
    if paddings:
        content[RECORD] = ConfigRecord({**content.config_records.get(RECORD, {}), _FIELD: _text(layout, paddings)})


def read(content: RecordDict, layout: Layout, *, offered: bool) -> dict[str, Padding]:
    """Parse a reply's padding, by array name; `WireError` if it is malformed, or if the server has not ``offered`` it."""
    if RECORD not in content or (text := content[RECORD].get(_FIELD)) is None:
        return {}
    if not offered:
        raise WireError(f"{RECORD}.{_FIELD} must be absent, because the server has not offered {FORMAT}")
    if not isinstance(text, str) or len(text) > _LONGEST:
        raise WireError(f"{RECORD}.{_FIELD} must be text of at most {_LONGEST} characters")
    paddings: dict[str, Padding] = {}
    for item in text.split(","):
        if (match := _ITEM.fullmatch(item)) is None or int(match[1]) >= len(layout.compressed):
            raise WireError(f"{RECORD}.{_FIELD} must list array.axis.mask for the model's arrays, got {item[:32]!r}")
        slot, axis = layout.compressed[int(match[1])], int(match[2])
        padding = paddings.get(slot.name, {})
        if axis >= len(slot.sides) or axis in padding or len(match[3]) != 2 * -(-slot.sides[axis] // 8):
            raise WireError(f"{RECORD}.{_FIELD} must have at most one whole mask per axis of {slot.sides}, got {item[:32]!r}")
        bits = np.unpackbits(np.array([*bytes.fromhex(match[3])], np.uint8), count=slot.sides[axis])
        paddings[slot.name] = {**padding, axis: bits.astype(np.bool_)}
    return paddings
