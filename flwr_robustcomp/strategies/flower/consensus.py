"""`Consensus`, which removes the rounding error from a mean of identical values, so that frozen weights stay frozen."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

__all__ = ["Consensus"]


class Consensus:
    """Tracks the entries of one array that have had the same value in all replies so far, if given ``among`` a mask.

    Examples
    --------
    >>> import torch
    >>> consensus = Consensus(torch.tensor([1.0, 1.0, 1.0]))
    >>> consensus.add(torch.tensor([1.0, 1.0, 3.0]))
    >>> consensus.restored(torch.tensor([1.0000001, 0.5, 2.0]), tolerance=1e-6).tolist()
    [1.0, 0.5, 2.0]
    """

    def __init__(self, first: Tensor, among: Tensor | None = None) -> None:
        self._values: Tensor | None = first  # None once no entry is left
        self._agreed = np.ones(first.shape, np.bool_) if among is None else among.numpy()

    def add(self, array: Tensor) -> None:
        """Take another reply's array into account."""
        if self._values is not None:
            self._agreed &= array.shape == self._values.shape and array.numpy() == self._values.numpy()
            self._values = self._values if self._agreed.any() else None

    def restored(self, combined: Tensor, tolerance: float) -> Tensor:
        """Return ``combined`` with the agreed value in each entry that is within a relative ``tolerance`` of it."""
        if self._values is None or combined.shape != self._values.shape:
            return combined
        values = self._values.numpy()
        result = (combined.float() if combined.dtype == torch.bfloat16 else combined).numpy()
        close = self._agreed.copy()
        with np.errstate(all="ignore"):
            close[self._agreed] = _is_close(result[self._agreed], values[self._agreed], tolerance)
            if result.dtype.kind == "f" and values.dtype.kind in "biu":  # float64 would round a large integer
                result = np.rint(result).astype(values.dtype)
        if close.any():
            result = np.where(close, values, result)
        return torch.from_numpy(np.asarray(result))


def _is_close(means: np.ndarray, values: np.ndarray, tolerance: float) -> np.ndarray:
    """Compare within a relative tolerance. This overwrites ``means``, which can have overflowed among the largest values."""
    return np.asarray(np.isclose(np.nan_to_num(means, copy=False, nan=np.nan), values, rtol=tolerance, atol=0))
