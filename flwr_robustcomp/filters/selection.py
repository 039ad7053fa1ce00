"""`Selection`, the coefficient matrix of a filter that only drops vectors, in memory that is linear in their number."""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import numpy.typing as npt
from numpy.lib.mixins import NDArrayOperatorsMixin

__all__ = ["Selection", "selection"]


class Selection(NDArrayOperatorsMixin):
    """The rows ``kept`` of the m x m identity. Column sums come from the indices, and any other use builds the matrix."""

    ndim = 2

    def __init__(self, kept: npt.NDArray[np.intp], m: int) -> None:
        self.kept, self.shape = kept, (kept.size, m)

    def sum(self, axis: int | None = None, **options: Any) -> Any:
        """Sum like an array."""
        if axis != 0 or options:
            return np.asarray(self).sum(axis, **options)
        return np.bincount(self.kept, minlength=self.shape[1]).astype(float)

    def mean(self, axis: int | None = None, **options: Any) -> Any:
        """Average like an array."""
        return self.sum(0) / len(self) if axis == 0 and not options else np.asarray(self).mean(axis, **options)

    def __array__(self, dtype: npt.DTypeLike | None = None, copy: bool | None = None) -> npt.NDArray[np.float64]:
        rows = np.zeros(self.shape, dtype)
        rows[np.arange(self.kept.size), self.kept] = 1
        return rows

    def __len__(self) -> int:
        return self.kept.size

    def __getitem__(self, key: Any) -> Any:
        return np.asarray(self)[key]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # NumPy and pickle look for protocols
            raise AttributeError(name)
        return getattr(np.asarray(self), name)


def selection(kept: npt.NDArray[np.intp], m: int) -> npt.NDArray[np.float64]:
    """Return a `Selection`, typed as the matrix that it stands for."""
    return cast("npt.NDArray[np.float64]", Selection(kept, m))  # type: ignore[abstract]  # ufuncs use __array__
