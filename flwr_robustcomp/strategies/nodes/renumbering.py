"""Moves saved state from the former ids of sites to their new ones.

Flower draws an id from 64 random bits, so a number that equals one is that id. No part of the state, not even a user's stage,
has to say where it keeps its ids.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp._internal.node_ids import Replace, with_ids

__all__ = ["renumbered"]


def renumbered(state: RecordDict, new_ids: Mapping[int, int]) -> RecordDict:
    """Return the ``state`` with each former id replaced. ``new_ids`` has a site's former ids in the order in which it had them.

    A record that already knows a site under its new id keeps that entry. Otherwise the entry of the latest former id moves.
    """
    return RecordDict({name: _renumbered(record, new_ids) for name, record in state.items()})


def _renumbered(record: Any, new_ids: Mapping[int, int]) -> Any:
    found: set[int] = set()

    def note(node: int) -> int:
        found.add(node)
        return node

    _with_ids(record, note)
    latest = {new: former for former, new in new_ids.items() if former in found and new not in found}
    moved = {former: new for new, former in latest.items()}
    return _with_ids(record, lambda node: moved.get(node, node)) if moved else record


def _with_ids(record: Any, replace: Replace) -> Any:
    if isinstance(record, ArrayRecord):
        return ArrayRecord({with_ids(name, replace): _array_with_ids(array, replace) for name, array in record.items()})
    return type(record)(with_ids(dict(record), replace))


def _array_with_ids(array: Array, replace: Replace) -> Array:
    """Replace the ids in an array of uint64, or in one with the eight bytes of an id in each row."""
    if array.dtype != "uint64" and (array.dtype, tuple(array.shape[1:])) != ("uint8", (8,)):
        return array
    stored = array.numpy()
    ids = stored.reshape(-1).view("<u8").tolist()
    return Array(np.array(with_ids(ids, replace), "<u8").view(stored.dtype).reshape(stored.shape))
