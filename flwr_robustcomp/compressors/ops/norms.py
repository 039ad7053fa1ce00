"""Sums and norms of long vectors: accurate at any length and scale, bit-identical on every processor.

A library's sum has the order that suits the processor: how many numbers a register holds, how many threads there are. Here the
order is ours: the upper half of the numbers is added to the lower half, entry by entry, until one is left. An addition of two
arrays has no order to choose, and IEEE 754 rounds it in one way only. It also is pairwise summation, whose error grows with
the logarithm of the count.
"""

from __future__ import annotations

import math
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
"""Columns at a time: what is made of them stays in a core's cache. It decides the order of a sum, so it depends on nothing."""

_ENTRIES = 1 << 18
"""Entries of short rows at a time: a call costs as much as a few hundred additions, so that many rows share it."""

_SHORT = 64
"""Entries added in single precision before anything is widened: their roundings, 2^-24 each, have no bias."""

_FEW = 512
"""Columns up to which single precision saves nothing."""

_TINY = 1e-30
"""A mean square from which on those that vanish in single precision, below 1e-38 each, do not count."""

Rows = npt.NDArray[np.floating]
Sums = npt.NDArray[np.float64]


def magnitudes(rows: Rows) -> Sums:
    """Return sum_j |x_ij| of each row, shape (k,), of a matrix, shape (k, d).

    A row's number does not depend on the others. It is finite if and only if all entries are and a double can hold it. Single
    precision is added up 64 entries at a time before it is widened, at half the cost: 4e-7 off at the very worst, and less by
    orders of magnitude for long rows.
    """
    if rows.dtype != np.float32 or rows.shape[1] <= _FEW:
        return wide_magnitudes(rows)
    with np.errstate(over="ignore"):
        sums = _sums(rows, np.abs, np.dtype(np.float32))
    if (doubtful := ~np.isfinite(sums)).any():
        sums[doubtful] = wide_magnitudes(rows[doubtful])
    return sums


def squares(rows: Rows) -> Sums:
    """Return sum_j x_ij^2 of each row, shape (k,), of a matrix, shape (k, d).

    As `magnitudes`, whatever the size of the entries: where single precision cannot hold their squares, doubles are added.
    """
    if rows.dtype != np.float32 or rows.shape[1] <= _FEW:
        return wide_squares(rows)
    with np.errstate(over="ignore", under="ignore"):
        sums = _sums(rows, np.square, np.dtype(np.float32))
    if (doubtful := ~((sums > rows.shape[1] * _TINY) & np.isfinite(sums))).any():
        sums[doubtful] = wide_squares(rows[doubtful])
    return sums


def wide_magnitudes(rows: Rows) -> Sums:
    """Return `magnitudes`, added up in double precision throughout."""
    with np.errstate(over="ignore"):
        return _sums(rows, np.abs, np.dtype(np.float64))


def wide_squares(rows: Rows) -> Sums:
    """Return `squares`, added up in double precision throughout; infinite where a double cannot hold a square."""
    with np.errstate(over="ignore", under="ignore"):
        return _sums(rows, np.square, np.dtype(np.float64))


def total(values: npt.NDArray[np.float64]) -> Sums:
    """Return the sums over the first axis of an array, shape (n, ...), float64, as an array of shape (...).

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
    """Return the sums of a function of the entries, 64 of them at a time in a dtype and then in double precision."""
    k, d = rows.shape
    name = f"{'wide_' if dtype == np.float64 else ''}{'magnitudes' if of is np.abs else 'squares'}_f{8 * rows.itemsize}"
    if rows.flags.c_contiguous and (kernel := kernels.kernel(name)) is not None:
        sums, parts = np.empty(k), np.empty(d // _SHORT + _SHORT)
        kernel(kernels.address(sums), kernels.address(parts), kernels.address(rows), k, d)
        return sums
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
    """Return the sums over the second axis, shape (k, ...), of an array of shape (k, n, ...), which is written over."""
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
"""The orders q of ||.||_q that norm thresholding understands."""

_SQUARABLE = (2.0**-480, 2.0**480)
"""Norms whose square, and that of entries that matter to it, a double holds with all its digits."""

_SHORT_VECTOR = 256
"""Entries up to which `math.fsum`, which rounds the exact sum once, is the fastest sum that has no order."""

_LONG = 4096
"""Entries above which a vector is widened in parts that stay in the cache; in one piece the short ones take half the time."""


def vector_norm(x: Tensor, order: float) -> float:
    """Return ||x||_q as a Python float, summed in double precision.

    Parameters
    ----------
    x : Tensor, any shape, floating
        Finite.
    order : {1, 2, inf}
        q.

    Notes
    -----
    The squares of entries below 1e-162 are zero, and those above 1e154 infinite: a vector of such entries is measured in units
    of its largest one. Otherwise a sender could pass a vector of norm 1e-170 for one of norm zero beside honest ones of 1e-300.

    Norms decide who is kept. So they are summed in an order of our own (`sums`), and not in one that depends on the
    processor and the number of threads: the same replies give the same decision everywhere.
    """
    flat = x.detach().reshape(-1)
    return array_norm(flat.to(working_dtype(flat.dtype)).cpu().numpy(), order)


def array_norm(x: npt.NDArray[np.floating], order: float = 2) -> float:
    """Return ||x||_q of a numpy vector, shape (d,), as `vector_norm` does; for q = inf it is finite where all entries are."""
    if order == math.inf:
        return _largest(x)
    if order == 1:
        return _sum(x, np.abs)
    norm = math.sqrt(_sum(x, np.square))
    if x.dtype != np.float64 or _SQUARABLE[0] < norm < _SQUARABLE[1]:
        return norm
    peak = _largest(x)
    return peak * math.sqrt(_sum(x / peak, np.square)) if 0 < peak < math.inf else norm


def _largest(x: npt.NDArray[np.floating]) -> float:
    """Return max |x_j|, or NaN if there is one."""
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
        with np.errstate(over="ignore", under="ignore"):
            return float(total(of(x.astype(np.float64))))
    terms = map(abs, x.tolist()) if of is np.abs else [entry * entry for entry in x.tolist()]
    try:
        return math.fsum(terms)
    except OverflowError:  # the terms are finite, and their sum is not
        return math.inf


def in_units(x: Tensor) -> tuple[Tensor, float]:
    """Return a tensor in units of its largest entry, and that entry: no square vanishes or overflows. Zeros stay."""
    peak = float(x.abs().max()) if x.numel() else 0.0
    return (x / peak, peak) if 0 < peak < math.inf else (x, 1.0)
