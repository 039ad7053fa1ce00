"""Node ids as the stages store them in a checkpoint."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

__all__ = ["ids_from_bytes", "ids_to_bytes"]


def ids_to_bytes(nodes: Iterable[int]) -> npt.NDArray[np.uint8]:
    """Return m node ids as a checkpoint stores them, shape (m, 8)."""
    return np.array([*nodes], "<u8")[:, None].view(np.uint8)


def ids_from_bytes(stored: npt.NDArray[np.uint8]) -> list[int]:
    """Return the node ids that `ids_to_bytes` stored."""
    return [int(node) for node in stored.astype(np.uint8).view("<u8").ravel()]
