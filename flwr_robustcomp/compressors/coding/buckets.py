"""Bucketed quantisation: a scale for each run of coordinates, stochastic rounding, and sums of levels.

One norm for d coordinates makes the variance of random rounding grow with sqrt(d). One norm for each B of them makes it grow
with sqrt(B) instead, and costs 32/B bits per coordinate (Alistarh et al. 2017, section 4).
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.values import values_from_bytes
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.norms import array_norm, wide_squares

_LEAST, _MOST = 8, 1 << 20

_SQUARABLE = (2.0**-480, 2.0**480)
"""An l2 norm in this range can be computed directly in float64; outside it, squared entries may underflow or overflow."""

Numbers = npt.NDArray[np.floating]
Counts = npt.NDArray[np.int64]


def check_bucket(bucket: int | None) -> int | None:
    """Validate a bucket size and return it, mapping 0 (TOML has no null) to None, which means one bucket for the whole vector.

    Raises `ConfigurationError` unless the size is 0, None or a power of two in [8, 2**20]. Such buckets start at byte
    boundaries of a bitmap, and their size fits in five header bits.
    """
    fits = bucket is None or (isinstance(bucket, int) and (bucket == 0 or _LEAST <= bucket <= _MOST))
    wanted = "a power of two in [8, 2**20], or None or 0 for the whole vector"
    require(fits and (bucket is None or bucket & (bucket - 1) == 0), "bucket", bucket, wanted)
    return bucket or None


def exponent_of_bucket(bucket: int | None) -> int:
    """Return log2 of the bucket size, as stored in a payload header; 0 for None."""
    return bucket.bit_length() - 1 if bucket else 0


def bucket_of_exponent(exponent: int) -> int | None:
    """Return the bucket size 2**exponent from a payload header; None (no buckets) for exponent 0."""
    return 1 << exponent if exponent else None


def in_bucket(d: int, bucket: int | None) -> int:
    """Return the size of the largest bucket of a vector with d coordinates."""
    return d if bucket is None else min(d, bucket)


def bucket_starts(d: int, bucket: int | None) -> Counts:
    """Return the first coordinate of each bucket, shape (n,), n = ceil(d / bucket)."""
    return np.arange(0, d, bucket or d, dtype=np.int64)


@functools.lru_cache(maxsize=8)
def bucket_sizes(d: int, bucket: int | None) -> Counts:
    """Return the size of each bucket as a read-only array, shape (n,); the last bucket may be shorter."""
    sizes = np.diff(bucket_starts(d, bucket), append=d)
    sizes.flags.writeable = False
    return sizes


def bucket_norms(x: Numbers, bucket: int | None) -> npt.NDArray[np.float64]:
    """Return the l2 norm of each run of ``bucket`` coordinates of a finite vector (None: of all of it), in float64."""
    if bucket is None:
        return np.array([array_norm(x.astype(np.float64, copy=False))])
    whole = x.size - x.size % bucket
    rows = [part for part in (x[:whole].reshape(-1, bucket), x[None, whole:]) if part.size]
    norms: npt.NDArray[np.float64] = np.sqrt(np.concatenate([wide_squares(part) for part in rows]))
    doubtful = ~((norms > _SQUARABLE[0]) & (norms < _SQUARABLE[1]))
    if doubtful.any():
        doubtful &= bucket_peaks(x, bucket) > 0
        for b in np.flatnonzero(doubtful):
            norms[b] = array_norm(x[b * bucket : (b + 1) * bucket].astype(np.float64, copy=False))
    return norms


def root_mean_squares(x: Numbers, bucket: int | None) -> npt.NDArray[np.float64]:
    """Return the root mean square of each bucket of a finite vector, shape (n,)."""
    if bucket is not None:
        return np.asarray(bucket_norms(x, bucket) / np.sqrt(bucket_sizes(x.size, bucket)))
    with np.errstate(over="ignore"):
        rms = math.sqrt(float(np.square(x, dtype=np.float64).mean()))
    if not 1e-140 < rms < 1e140:  # squares that matter were lost
        rms = array_norm(x) / math.sqrt(x.size)
    return np.array([rms])


def bucket_peaks(x: Numbers, bucket: int | None) -> npt.NDArray[np.float64]:
    """Return the largest magnitude in each bucket of a finite vector, shape (n,), float64."""
    return np.maximum.reduceat(np.abs(x), bucket_starts(x.size, bucket)).astype(np.float64)


def spread(values: Numbers, bucket: int | None, start: int, stop: int) -> Numbers:
    """Expand per-bucket ``values``, shape (n,), to one value per coordinate in [start, stop).

    With a single bucket the result has shape (), for broadcasting.
    """
    if values.size == 1 or bucket is None:
        return values.reshape(())
    first = start // bucket
    inside = np.repeat(values[first : -(-stop // bucket)], bucket)
    return inside[start - first * bucket : stop - first * bucket]


def values_size(d: int, bucket: int | None, dtype: torch.dtype) -> int:
    """Return the bytes that the per-bucket scales of a length-d vector take in a payload's body; the header holds the first."""
    return (-(-d // (bucket or d)) - 1) * dtype.itemsize


def bucket_values(payload: Payload, bucket: int | None, dtype: torch.dtype) -> npt.NDArray[np.float64]:
    """Read a payload's per-bucket scales or norms as float64, shape (n,); raises `WireError` if the body is too short.

    The first is the header's last scalar. The other n - 1 start the body, in ``dtype``.
    """
    size = values_size(payload.size, bucket, dtype)
    if len(payload.body) < size:
        raise WireError("truncated norms or scales")
    values = np.empty(size // dtype.itemsize + 1)
    values[0] = payload.scalars[-1]
    if size:
        values[1:] = values_from_bytes(payload.body[:size], dtype).double().numpy()
    return values


_PART = 1 << 16
"""Quantisation levels are processed in cache-sized chunks of this many. A power of two, so no smaller bucket spans chunks."""


@dataclass(frozen=True, eq=False)
class Magnitudes:
    """Per-bucket statistics of the magnitudes of quantisation levels in [-s, s].

    Attributes
    ----------
    numbers : numpy.ndarray, shape (n, 5), int64
        The columns are: non-zero count, count of magnitude s, sum of magnitudes, sum of squares, largest magnitude.
    """

    numbers: Counts

    @classmethod
    def of_cells(cls, numbers: Counts, cells: int) -> Magnitudes:
        """Build per-bucket statistics from ``numbers``, whose rows describe parts of buckets; ``cells`` rows make a bucket."""
        if cells == 1:
            return cls(numbers)
        starts = np.arange(0, len(numbers), cells)
        added = np.add.reduceat(numbers[:, :4], starts)
        return cls(np.column_stack([added, np.maximum.reduceat(numbers[:, 4], starts)]))

    @property
    def some(self) -> Counts:
        """The number of non-zero quantisation levels in each of the n buckets, shape (n,)."""
        return self.numbers[:, 0]

    @property
    def tops(self) -> Counts:
        """The number of levels in each bucket that have the maximum possible magnitude s."""
        return self.numbers[:, 1]

    @property
    def sums(self) -> Counts:
        """The sum of the absolute levels in each bucket."""
        return self.numbers[:, 2]

    @property
    def squares(self) -> Counts:
        """The sum of the squared levels in each bucket."""
        return self.numbers[:, 3]

    @property
    def peaks(self) -> Counts:
        """The largest absolute level in each bucket."""
        return self.numbers[:, 4]


def magnitudes_of(levels: npt.NDArray[np.signedinteger], s: int, bucket: int | None) -> Magnitudes:
    """Return statistics of |level| for each run of ``bucket`` levels (a power of two; None for all); levels lie in [-s, s]."""
    cell = min(bucket or _PART, _PART)
    cells = []
    for start in range(0, levels.size, _PART):
        part = levels[start : start + _PART]
        width = min(cell, part.size)
        magnitudes = np.zeros(part.size + -part.size % width, np.int32)
        magnitudes[: part.size] = part
        rows = np.abs(magnitudes, out=magnitudes).reshape(-1, width)
        added = [terms.sum(axis=1, dtype=np.int32) for terms in (rows != 0, rows == s, rows)]
        cells.append(np.column_stack([*added, np.square(rows).sum(axis=1, dtype=np.int64), rows.max(axis=1)]))
    numbers = np.concatenate(cells)
    return Magnitudes.of_cells(numbers, bucket // cell if bucket else len(numbers))


def add_levels(
    out: npt.NDArray[np.floating], levels: npt.NDArray[np.signedinteger], steps: npt.NDArray[np.floating], bucket: int | None
) -> None:
    """Dequantise ``levels`` (d,) and add them to ``out`` in place; ``steps`` has one step size per ``bucket`` coordinates."""
    for start in range(0, out.size, _PART):
        stop = min(start + _PART, out.size)
        out[start:stop] += levels[start:stop].astype(out.dtype) * spread(steps, bucket, start, stop)


Floats = npt.NDArray[np.floating]
Levels = npt.NDArray[np.int16]
Norms = npt.NDArray[np.float64]

_STEPS = 1 << 16

_SINGLE, _DOUBLE = 1e-30, 1e-290
"""The smallest norms whose reciprocals can scale entries without loss of precision, in float32 and in float64."""


def coin_flips(
    values: npt.NDArray[np.floating], one: float | npt.NDArray[np.floating], rng: np.random.Generator
) -> npt.NDArray[np.bool_]:
    """Draw independent Bernoulli bits, shape (d,), that are True with probability exactly ``values / one``.

    Parameters
    ----------
    values : numpy.ndarray, shape (d,), float32 or float64
        In [0, one]; overwritten.
    one : float or numpy.ndarray, shape (d,) or ()
        The value that means probability 1. Positive; 2**16 / one must be finite in the values' dtype.
    rng : numpy.random.Generator
        Supplies 16 bits per entry, and a double for each of the rare ties.

    Notes
    -----
    16 random bits u locate a uniform number in [u, u + 1) / 2^16. That decides the bit unless the probability lies in the same
    interval; then the offset within it is drawn too. This is faster than drawing float32, which needs twice the random bits.
    """
    values *= np.asarray(_STEPS / one, values.dtype)
    step = np.minimum(values, values.dtype.type(_STEPS - 1)).astype(np.uint16)
    drawn = rng.integers(0, _STEPS, values.size, dtype=np.uint16)
    bits: npt.NDArray[np.bool_] = drawn < step
    undecided = np.flatnonzero(drawn == step)
    bits[undecided] = rng.random(undecided.size) < values[undecided] - step[undecided]
    return bits


def round_at_random(values: npt.NDArray[np.floating], rng: np.random.Generator) -> npt.NDArray[np.int32]:
    """Round values in [0, 2**31), shape (d,), to integers by unbiased stochastic rounding."""
    whole = values.astype(np.int32)
    whole += coin_flips(values - whole, 1.0, rng)
    return whole


def levels_at_random(x: Floats, norms: Norms, s: int, bucket: int | None, rng: np.random.Generator) -> Levels:
    """Quantise x to int16 levels in [-s, s] by stochastic rounding, with expectation s x_i / ||x|| in each bucket.

    Parameters
    ----------
    x : numpy.ndarray, shape (d,), float32 or float64
        Finite.
    norms : numpy.ndarray, shape (n,), float64
        The norm of each bucket, at least as large as every magnitude in it; may be zero.
    s : int
        The largest level, below 2**15.
    bucket : int or None
        Size of a bucket; None for one bucket.
    rng : numpy.random.Generator
        Draws as `coin_flips` does.
    """
    least, units = _units(norms)
    if least > _SINGLE and x.dtype == np.float32:
        factors = (s / units).astype(np.float32)
        scaled = np.abs(x) * spread(factors, bucket, 0, x.size)
    elif least > _DOUBLE:
        scaled = np.abs(x, dtype=np.float64) * spread(s / units, bucket, 0, x.size)
    else:
        scaled = np.abs(x, dtype=np.float64) / spread(units, bucket, 0, x.size) * s
    return _signed(np.minimum(round_at_random(scaled, rng), s), x)


def signs_at_random(x: Floats, peaks: Norms, bucket: int | None, rng: np.random.Generator) -> Levels:
    """Ternarise x: return sign(x_i) with probability |x_i| / peak, else 0; ``peaks`` holds each bucket's largest |x_i|."""
    least, units = _units(peaks)
    magnitudes, ones = np.abs(x), spread(units, bucket, 0, x.size)
    if least <= _SINGLE:
        magnitudes = magnitudes.astype(np.float64)
    if least <= _DOUBLE:
        magnitudes, ones = magnitudes / ones, np.ones(())
    return _signed(coin_flips(magnitudes, ones, rng), x)


def _units(norms: Norms) -> tuple[float, Norms]:
    """Replace zero norms by 1 to make them safe divisors; return the smallest divisor and all divisors."""
    units = np.where(norms > 0, norms, 1.0)
    return float(units.min()), units


def _signed(levels: npt.NDArray[np.generic], x: Floats) -> Levels:
    signs = 1 - 2 * (x < 0).view(np.int8)
    return np.asarray(levels.astype(np.int16) * signs)
