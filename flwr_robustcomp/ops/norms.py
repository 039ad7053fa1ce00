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

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.namespace import (
    Array,
    Doubles,
    Floats,
    astype,
    namespace,
    to_device,
    to_host,
)

if TYPE_CHECKING:
    from torch import Tensor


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


def magnitudes(rows: Array) -> Doubles:
    """Return the l1 norm of each row of a matrix of shape (k, d), as shape (k,).

    Each result is independent of the other rows. It is finite exactly if all entries are and the sum fits in float64. float32
    is summed 64 entries at a time before widening, which halves the cost. The relative error is at most 4e-7, and far smaller
    for long rows.
    """
    if rows.itemsize != 4 or rows.shape[1] <= _FEW:
        return wide_magnitudes(rows)
    sums = _sums(rows, 1, False)
    if not sums.max(initial=0.0) < math.inf:
        doubtful = ~np.isfinite(sums)
        sums[doubtful] = wide_magnitudes(rows[to_device(doubtful, rows)])
    return sums


def squares(rows: Array) -> Doubles:
    """Return the squared l2 norm of each row of a matrix of shape (k, d), as shape (k,).

    Accuracy is as for `magnitudes` at any scale: rows whose squares overflow or underflow in float32 are summed in float64.
    """
    if rows.itemsize != 4 or rows.shape[1] <= _FEW:
        return wide_squares(rows)
    sums = _sums(rows, 2, False)
    if (doubtful := ~((sums > rows.shape[1] * _TINY) & np.isfinite(sums))).any():
        sums[doubtful] = wide_squares(rows[to_device(doubtful, rows)])
    return sums


def wide_magnitudes(rows: Array) -> Doubles:
    """Return the l1 norm of each row, summed entirely in float64."""
    return _sums(rows, 1, True)


def wide_squares(rows: Array) -> Doubles:
    """Return the squared l2 norm of each row, summed entirely in float64; infinite on overflow."""
    return _sums(rows, 2, True)


def total(values: npt.NDArray[np.float64]) -> Doubles:
    """Sum a float64 array over its first axis in a fixed pairwise order, which gives the same bits on every machine.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.ops.norms import total
    >>> total(np.array([[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]])).tolist()
    [9.0, 12.0]
    """
    sums: Doubles = _fold(values[None].copy())[0]
    return sums


@accelerator.row_sums
@np.errstate(over="ignore", under="ignore")
def _sums(rows: Array, power: int, wide: bool) -> Doubles:
    """Return the row sums of |x|^power. Groups of 64 entries are summed in float32 unless ``wide``, and then in float64."""
    xp = namespace(rows)
    k, d = rows.shape
    step = max(1, _ENTRIES // max(1, d))  # rows at a time
    if k > step:
        return np.concatenate([_sums(rows[first : first + step], power, wide) for first in range(0, k, step)])
    of = xp.abs if power == 1 else xp.square
    whole = d - d % _SHORT
    parts = xp.empty((k, whole // _SHORT + d % _SHORT), dtype=xp.float64, device=rows.device)
    buffer = xp.empty(k * min(_BLOCK, whole), dtype=xp.float64 if wide else xp.float32, device=rows.device)
    for start in range(0, whole, _BLOCK):
        taken = rows[:, start : min(start + _BLOCK, whole)]
        terms = buffer[: k * taken.shape[1]].reshape(taken.shape)
        if taken.dtype == terms.dtype:
            of(taken, out=terms)
        else:
            terms[...] = taken
            of(terms, out=terms)
        first = start // _SHORT
        count = taken.shape[1] // _SHORT
        parts[:, first : first + count] = _fold(terms.reshape(k, _SHORT, count))
    parts[:, whole // _SHORT :] = of(astype(rows[:, whole:], xp.float64))
    return to_host(_fold(parts)).copy()


def _fold(x: Array) -> Array:
    """Sum x, shape (k, n, ...), pairwise over its second axis; overwrites x."""
    n = x.shape[1]
    if not n:
        return x.sum(1)
    half = 1 << (n - 1).bit_length() >> 1  # the largest power of two below n
    while half:
        lower = x[:, : n - half]
        lower += x[:, half:n]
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
    return array_norm(to_host(flat if flat.dtype == torch.float64 else flat.float()), order)


def array_norm(x: npt.NDArray[np.floating], order: float = 2) -> float:
    """Return the l1, l2 or max norm (``order`` 1, 2 or inf) of a NumPy vector; the max norm is finite if all entries are."""
    if order == math.inf:
        return _largest(x)
    if order == 1:
        return _sum(x, np.abs)
    norm = math.sqrt(_sum(x, np.square))
    if x.itemsize != 8 or _SQUARABLE[0] < norm < _SQUARABLE[1]:
        return norm
    peak = _largest(x)
    return peak * math.sqrt(_sum(x / peak, np.square)) if 0 < peak < math.inf else norm


@accelerator.largest
def _largest(x: Floats) -> float:
    """Return max |x_j|, or NaN if x contains a NaN."""
    return max(abs(float(x.max(initial=0.0))), abs(float(x.min(initial=0.0))))


@accelerator.short_squares
@np.errstate(over="ignore", under="ignore")
def _short_squares(x: Floats) -> float:
    return float(total(np.square(x.astype(np.float64))))


def _sum(x: npt.NDArray[np.floating], of: np.ufunc) -> float:
    """Return the sum of the magnitudes or the squares of a vector's entries, in double precision."""
    if x.size > _LONG:
        return float((wide_magnitudes if of is np.abs else wide_squares)(x[None])[0])
    if x.size > _SHORT_VECTOR:
        if of is np.square:
            return _short_squares(x)
        with np.errstate(over="ignore", under="ignore"):
            return float(total(np.abs(x.astype(np.float64))))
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
