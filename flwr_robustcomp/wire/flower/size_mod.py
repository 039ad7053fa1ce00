"""A repair of Flower's `arrays_size_mod`, which decodes every Array without a shape as NumPy's in order to count its entries.

That fails on a packed scalar, and on any compressed model of the old API, where Flower itself drops the shapes. The mod runs
before ours, and released nodes read no other form of these Arrays, so only the count can change.
"""

from __future__ import annotations

import copy
import functools
from typing import Any

from flwr.app import Array, ArrayRecord, Message, RecordDict

from flwr_robustcomp.wire.flower import internal

_COUNTER = "_get_array_record_size_stats"


@functools.cache
def count_packed_arrays() -> None:
    """Let the mod count each of our shapeless Arrays as one entry. Its byte counts and the message stay as they are."""
    module = internal("flwr.clientapp.mod:comms_mods")
    count = getattr(module, _COUNTER, None)
    if count is None:
        return

    def count_with_shapes(message: Message) -> Any:
        shown = copy.copy(message)
        shown.content = RecordDict()
        for key, record in message.content.array_records.items():
            shown.content[key] = ArrayRecord({name: _with_shape(array) for name, array in record.items()})
        return count(shown)

    setattr(module, _COUNTER, count_with_shapes)


def _with_shape(array: Array) -> Array:
    if array.shape or not array.stype.startswith("robustcomp/"):
        return array
    shown = copy.copy(array)
    shown.shape = (1,)
    return shown
