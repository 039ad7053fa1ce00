"""Sums and norms of long vectors: accurate at any length and scale, bit-identical on every processor.

A library's summation order depends on the register width and the thread count. Here the order is fixed: the upper half is added
elementwise to the lower half until one number is left, and IEEE 754 determines each rounding. This is pairwise summation, so
the error grows with the logarithm of the length.
"""

from __future__ import annotations

import math
import operator
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.payload import working_dtype

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "NORM_ORDERS",
    "array_norm",
    "in_units",
    "magnitudes",
    "squares",
    "total",
    "vector_norm",
    "wide_magnitudes",
    "wide_squares",
]

_BLOCK = 1 << 16
"""Long rows are summed this many columns at a time, to fit a core's cache. It fixes the rounding, so must not change."""

_ENTRIES = 1 << 18
"""Short rows are summed in batches of about this many entries, as each NumPy call costs a few hundred additions."""

_SHORT = 64
"""A norm's terms are summed in float32 in groups of this many, then in float64. The rounding errors have no bias."""

_FEW = 512
"""Rows up to this length are summed directly in float64, because float32 would be no faster."""

_TINY = 1e-30
"""A float32 sum of squares is redone in float64 unless the mean square exceeds this, since squares below 1e-38 underflow."""

_SINGLE, _DOUBLE = np.dtype(np.float32), np.dtype(np.float64)

Rows = npt.NDArray[np.floating]
Sums = npt.NDArray[np.float64]


def magnitudes(rows: Rows) -> Sums:
    """Return the l1 norm of each row of a matrix of shape (k, d), as shape (k,).

    Each result is independent of the other rows. It is finite exactly if all entries are and the sum fits in float64. float32
    is summed 64 entries at a time before widening, which halves the cost. The relative error is at most 4e-7, and far smaller
    for long rows.
    """
    if rows.dtype != _SINGLE or rows.shape[1] <= _FEW:
        return wide_magnitudes(rows)
    sums = _sums(rows, np.abs, _SINGLE)
    if not sums.max(initial=0.0) < math.inf:
        doubtful = ~np.isfinite(sums)
        sums[doubtful] = wide_magnitudes(rows[doubtful])
    return sums


def squares(rows: Rows) -> Sums:
    """Return the squared l2 norm of each row of a matrix of shape (k, d), as shape (k,).

    Accuracy is as for `magnitudes` at any scale: rows whose squares overflow or underflow in float32 are summed in float64.
    """
    if rows.dtype != _SINGLE or rows.shape[1] <= _FEW:
        return wide_squares(rows)
    sums = _sums(rows, np.square, _SINGLE)
    if (doubtful := ~((sums > rows.shape[1] * _TINY) & np.isfinite(sums))).any():
        sums[doubtful] = wide_squares(rows[doubtful])
    return sums


def wide_magnitudes(rows: Rows) -> Sums:
    """Return the l1 norm of each row, summed entirely in float64."""
    return _sums(rows, np.abs, _DOUBLE)


def wide_squares(rows: Rows) -> Sums:
    """Return the squared l2 norm of each row, summed entirely in float64; infinite on overflow."""
    return _sums(rows, np.square, _DOUBLE)


def total(values: npt.NDArray[np.float64]) -> Sums:
    """Sum a float64 array over its first axis in a fixed pairwise order, which gives the same bits on every machine.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.ops.norms import total
    >>> total(np.array([[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]])).tolist()
    [9.0, 12.0]
    """
    sums: Sums = _fold(values[None].copy())[0]
    return sums


def _sums(rows: Rows, of: np.ufunc, dtype: np.dtype[np.floating]) -> Sums:
    """Return the row sums of ``of(rows)``: groups of 64 entries are summed in ``dtype``, and the groups in float64."""
    k, d = rows.shape
    name = f"{'wide_' if dtype is _DOUBLE else ''}{'magnitudes' if of is np.abs else 'squares'}_f{8 * rows.itemsize}"
    if rows.flags.c_contiguous and (kernel := kernels.kernel(name)) is not None:
        sums, parts = np.empty(k), np.empty(d // _SHORT + _SHORT)
        kernel(kernels.address(sums), kernels.address(parts), kernels.address(rows), k, d)
        return sums
    return _sums_with_numpy(rows, of, dtype)


@np.errstate(over="ignore", under="ignore")
def _sums_with_numpy(rows: Rows, of: np.ufunc, dtype: np.dtype[np.floating]) -> Sums:
    k, d = rows.shape
    step = max(1, _ENTRIES // max(1, d))  # rows at a time
    if k > step:
        return np.concatenate([_sums(rows[first : first + step], of, dtype) for first in range(0, k, step)])
    whole = d - d % _SHORT
    parts = np.empty((whole // _SHORT + d % _SHORT, k))
    buffer = np.empty(k * min(_BLOCK, whole), dtype)
    for start in range(0, whole, _BLOCK):
        taken = rows[:, start : min(start + _BLOCK, whole)]
        made = buffer[: taken.size].reshape(taken.shape)
        if taken.dtype == dtype:
            of(taken, out=made)
        else:
            made[:] = taken
            of(made, out=made)
        first, count = start // _SHORT, taken.shape[1] // _SHORT
        parts[first : first + count] = _fold(made.reshape(k, _SHORT, count)).T
    parts[whole // _SHORT :] = of(rows[:, whole:].astype(np.float64)).T
    return total(parts)


def _fold(x: npt.NDArray[np.floating]) -> npt.NDArray[np.floating]:
    """Sum x, shape (k, n, ...), pairwise over its second axis; overwrites x."""
    n = x.shape[1]
    if not n:
        return np.zeros(x.shape[:1] + x.shape[2:], x.dtype)
    half = 1 << (n - 1).bit_length() >> 1  # the largest power of two below n
    while half:
        lower = x[:, : n - half]
        np.add(lower, x[:, half:n], out=lower)
        n, half = half, half >> 1
    return x[:, 0]


NORM_ORDERS = (1, 2, math.inf)
"""The norms by which norm thresholding can rank updates: l1, l2 and max."""

_SQUARABLE = (2.0**-480, 2.0**480)
"""An l2 norm in this range can be computed directly in float64; outside it, squared entries may underflow or overflow."""

_SHORT_VECTOR = 256
"""Up to this length, the exactly rounded `math.fsum` is the fastest reproducible sum."""

_LONG = 4096
"""The norm of a vector longer than this is computed in float64 chunks. Up to it, converting all at once is twice as fast."""


def vector_norm(x: Tensor, order: float) -> float:
    """Return the l1, l2 or max norm (``order`` 1, 2 or inf) of a finite floating tensor of any shape, summed in float64.

    Squares underflow for entries below 1e-162 and overflow above 1e154, so such vectors are first divided by their largest
    entry. Otherwise a Byzantine update of norm 1e-170 could pass as zero among honest ones of norm 1e-300.

    Norms decide which updates are kept, so the summation order is fixed: the same replies give the same decision on every
    processor and with any thread count.
    """
    flat = x.detach().reshape(-1)
    if order == math.inf and flat.element_size() == 2 and flat.numel():  # without a wider copy
        return float(max(map(abs, flat.aminmax())))
    if order == 2 and flat.element_size() == 2 and flat.numel() > _ENTRIES:
        return math.hypot(*(vector_norm(flat[start : start + _ENTRIES], 2) for start in range(0, len(flat), _ENTRIES)))
    return array_norm(flat.to(working_dtype(flat.dtype)).cpu().numpy(), order)


def array_norm(x: npt.NDArray[np.floating], order: float = 2) -> float:
    """Return the l1, l2 or max norm (``order`` 1, 2 or inf) of a NumPy vector; the max norm is finite if all entries are."""
    if order == math.inf:
        return _largest(x)
    if order == 1:
        return _sum(x, np.abs)
    norm = math.sqrt(_sum(x, np.square))
    if x.dtype != _DOUBLE or _SQUARABLE[0] < norm < _SQUARABLE[1]:
        return norm
    peak = _largest(x)
    return peak * math.sqrt(_sum(x / peak, np.square)) if 0 < peak < math.inf else norm


def _largest(x: npt.NDArray[np.floating]) -> float:
    """Return max |x_j|, or NaN if x contains a NaN."""
    kernel = kernels.kernel(f"largest_f{8 * x.itemsize}") if x.flags.c_contiguous else None
    if kernel is None:
        return max(abs(float(x.max(initial=0.0))), abs(float(x.min(initial=0.0))))
    largest = np.zeros(1, x.dtype)
    kernel(kernels.address(largest), kernels.address(x), x.size, x.size)
    return float(largest[0])


def _sum(x: npt.NDArray[np.floating], of: np.ufunc) -> float:
    """Return the sum of the magnitudes or the squares of a vector's entries, in double precision."""
    if x.size > _LONG:
        return float((wide_magnitudes if of is np.abs else wide_squares)(x[None])[0])
    if x.size > _SHORT_VECTOR:
        if of is np.square and x.dtype in (_SINGLE, _DOUBLE) and x.flags.c_contiguous:
            kernel = kernels.kernel(f"folded_squares_f{8 * x.itemsize}")
            if kernel is not None:
                result = np.empty(1)
                kernel(kernels.address(result), kernels.address(x), x.size)
                return float(result[0])
        with np.errstate(over="ignore", under="ignore"):
            return float(total(of(x.astype(np.float64))))
    entries = x.tolist()
    terms = map(abs, entries) if of is np.abs else map(operator.mul, entries, entries)
    try:
        return math.fsum(terms)
    except OverflowError:  # the terms are finite, and their sum is not
        return math.inf


def in_units(x: Tensor) -> tuple[Tensor, float]:
    """Return (x / peak, peak) with peak = max |x|, so that squaring is safe; (x, 1.0) if the peak is zero or not finite."""
    peak = float(x.abs().max()) if x.numel() else 0.0
    return (x / peak, peak) if 0 < peak < math.inf else (x, 1.0)
