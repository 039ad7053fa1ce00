"""EDEN: a few bits per coordinate in a rotated basis, on Lloyd-Max levels for the normal distribution."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._rotated import PART, ScaledBlocks, scale_blocks
from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.coding.bits import check_padding, look_up, pack_codes, packed_size, set_codes, view_bytes
from flwr_robustcomp.compressors.coding.values import values_to_bytes
from flwr_robustcomp.compressors.drive import Drive
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.hadamard import block_sizes, runs_of_blocks, unrotate
from flwr_robustcomp.ops.norms import array_norm, wide_magnitudes, wide_squares

if TYPE_CHECKING:
    from torch import Tensor


# Lloyd-Max levels of the standard normal, as integers: the committed constants of `Eden`.
#
# The levels of b bits minimise the mean squared error of a standard normal variable among all symmetric tables of 2^b levels
# (Lloyd 1982, Max 1960); a test computes them again by Lloyd's iteration. They are rounded to multiples of 1/`UNIT`, which
# costs 3 % more error at eight bits and less elsewhere, and buys sums without rounding: `MAX_BLOCK` levels of at most 2357 add
# up to less than 2^24, which float32 holds exactly, in any order of additions.

UNIT = 512
"""Quantisation levels are stored as integers in fixed point: the integer n stands for the level n / 512."""

# fmt: off
POSITIVE_LEVELS: dict[int, tuple[int, ...]] = {
    1: (512,),
    2: (232, 773),
    3: (125, 387, 688, 1102),
    4: (66, 199, 336, 482, 643, 828, 1059, 1399),
    5: (34, 101, 170, 239, 310, 383, 458, 537, 620, 710, 807, 915, 1039, 1187, 1378, 1669),
    6: (
        17, 51, 86, 120, 155, 190, 225, 260, 296, 333, 370, 407, 446, 485, 525, 567,
        609, 653, 699, 747, 797, 849, 905, 965, 1029, 1099, 1177, 1265, 1368, 1494, 1659, 1917,
    ),
    7: (
        9, 26, 43, 60, 78, 95, 112, 130, 147, 165, 182, 200, 218, 235, 253, 271,
        289, 308, 326, 344, 363, 382, 401, 420, 440, 459, 479, 499, 519, 540, 561, 582,
        604, 625, 648, 670, 694, 717, 741, 766, 792, 818, 844, 872, 900, 929, 960, 991,
        1024, 1059, 1095, 1133, 1173, 1215, 1261, 1310, 1364, 1423, 1489, 1565, 1655, 1765, 1912, 2145,
    ),
    8: (
        4, 13, 22, 30, 39, 48, 56, 65, 74, 82, 91, 100, 108, 117, 126, 135,
        143, 152, 161, 170, 178, 187, 196, 205, 214, 223, 232, 241, 250, 259, 268, 277,
        286, 295, 304, 313, 323, 332, 341, 351, 360, 369, 379, 388, 398, 407, 417, 427,
        436, 446, 456, 466, 476, 486, 496, 506, 516, 527, 537, 547, 558, 569, 579, 590,
        601, 612, 623, 634, 645, 656, 668, 679, 691, 703, 715, 727, 739, 751, 764, 776,
        789, 802, 815, 828, 842, 856, 869, 884, 898, 912, 927, 942, 958, 973, 989, 1006,
        1022, 1039, 1057, 1074, 1093, 1111, 1130, 1150, 1171, 1192, 1213, 1236, 1259, 1283, 1308, 1335,
        1362, 1391, 1421, 1453, 1488, 1524, 1564, 1606, 1653, 1705, 1763, 1831, 1911, 2010, 2144, 2357,
    ),
}
# fmt: on
"""The positive Lloyd-Max quantisation levels for each bit width, ascending, times 512. The one-bit level is arbitrary."""


_UNBOUNDED = 1 << 40
"""An integer used in place of infinity as the squared upper edge of the quantiser's outermost interval.

It is small enough that its sum over a block of 4096 entries stays below 2^53, and so is exact in float64.
"""

_SQUARABLE = (1e-100, 1e100)
"""Range of a block's largest magnitude in which its entries can be squared in float64 without rescaling."""

Floats = npt.NDArray[np.floating]
Doubles = npt.NDArray[np.float64]
Codes = npt.NDArray[np.uint8]
Counts = npt.NDArray[np.int64]


@functools.cache
def cells_of(bits: int) -> Cells:
    """Return the cached Lloyd-Max quantiser with 2^bits levels."""
    return Cells(bits)


class Cells:
    """A b-bit Lloyd-Max quantiser: its levels, and the decision thresholds (edges) half-way between them.

    Attributes
    ----------
    bits : int
        The bit width b.
    levels : numpy.ndarray, shape (2**b,), float64
        Ascending, whole multiples of 1/`UNIT`. A code is an index into this array.
    zero : int
        The code that zero rounds to. A value on an edge rounds away from zero.
    error : float
        The bound on E||Q(x) - x||^2 / ||x||^2 derived in `Eden`.

    Notes
    -----
    Edges are integer multiples of 1 / (2 `UNIT`), so their squares are exact. Blocks are normalised to mean square 1.
    """

    def __init__(self, bits: int) -> None:
        self.bits = bits
        positive = np.array(POSITIVE_LEVELS[bits], np.int64)
        edges = positive[1:] + positive[:-1]
        below, above = np.append(0, np.square(edges)), np.append(np.square(edges), _UNBOUNDED)
        self.zero = positive.size
        self.levels: Doubles = np.concatenate([-positive[::-1], positive]) / UNIT
        self.error = 0.5 if bits == 1 else _error(positive / UNIT, edges / (2 * UNIT))
        self._inner, self._outer = np.append(below[::-1], below), np.append(above[::-1], above)
        places = np.arange(edges[-1] + 1 if edges.size else 1)
        self._by_place = (self.zero + np.searchsorted(edges, places, side="right")).astype(np.uint8)

    def nearest(self, rows: Doubles) -> tuple[Codes, Doubles]:
        """Normalise each rotated block, shape (n, B), by its root mean square, and round it to the nearest levels.

        Returns the codes, shape (n, B), and the least-error scales, shape (n,). An all-zero block has scale zero.
        """
        magnitudes = np.abs(rows)
        peaks = magnitudes.max(axis=1)
        units = np.where((peaks > _SQUARABLE[0]) & (peaks < _SQUARABLE[1]) | (peaks == 0), 1.0, peaks)
        if (units != 1).any():
            magnitudes /= units[:, None]  # their squares neither vanish nor overflow
        norms = np.sqrt(wide_squares(magnitudes))
        factors = 2 * UNIT * math.sqrt(rows.shape[1]) / np.where(norms > 0, norms, 1.0)
        # Edges are whole numbers here, so that the integer part of a magnitude decides its cell.
        places = magnitudes * factors[:, None]
        np.minimum(places, self._by_place.size - 1.0, out=places)
        codes = self._by_place.take(places.astype(np.int64))
        q = self.levels.take(codes)
        scales = units * (wide_magnitudes(magnitudes * q) / wide_squares(q))
        codes ^= (rows < 0) * np.uint8(2 * self.zero - 1)  # the level of the other sign
        return codes, scales

    def pack(self, y: Floats) -> tuple[Codes, Doubles]:
        """Quantise a rotated vector, shape (d,); return its codes packed into ceil(d b / 8) bytes, and the block scales."""
        sizes = block_sizes(y.size)
        scales = np.empty(len(sizes))
        codes = np.empty(y.size, np.uint8)
        for first, part, count in runs_of_blocks(sizes):
            rows = y[part].reshape(count, -1).astype(np.float64)
            codes[part], scales[first : first + count] = (made.reshape(-1) for made in self.nearest(rows))
        return view_bytes(pack_codes(codes, self.bits)), scales

    def unpack(self, out: Floats, packed: Codes) -> None:
        """Decode packed codes into their unscaled levels, and write these to ``out``, shape (d,)."""
        out[:] = look_up(packed.tobytes(), self.levels.astype(out.dtype), out.size)

    def counts(self, packed: Codes, d: int) -> Counts:
        """Return each block's histogram of codes, shape (blocks, 2**b), for a vector of d coordinates."""
        sizes, width = block_sizes(d), self.levels.size
        histogram = np.empty((len(sizes), width), np.int64)
        codes = look_up(packed.tobytes(), np.arange(width, dtype=np.uint8), d)
        for first, part, n in runs_of_blocks(sizes):
            places = codes[part].reshape(n, -1) + width * np.arange(n)[:, None]
            histogram[first : first + n] = np.bincount(places.reshape(-1), minlength=n * width).reshape(n, width)
        return histogram

    def squares(self, counts: Counts) -> Doubles:
        """Return the exact squared norm of each block's levels, shape (n,), from its histogram of codes."""
        return np.asarray(counts @ np.square(self.levels))

    def possible(self, counts: Counts) -> npt.NDArray[np.bool_]:
        """Return for each block whether quantising some unit-RMS block could produce its histogram of codes, ``counts``."""
        size = counts.sum(axis=1) * (2 * UNIT) ** 2
        return np.asarray((counts @ self._inner <= size) & (size <= counts @ self._outer))

    def longest(self, counts: Counts) -> Doubles:
        """Return an upper bound on each block's original norm divided by its scale, ||x|| / c, from its histogram of codes.

        Notes
        -----
        Let y be the rotated block of B entries, q its levels, and z = sqrt(B) y / ||x||. As c = <y, q> / ||q||^2, the ratio is
        sqrt(B) ||q||^2 / <z, q>. Each |z_j| lies between its level's thresholds l_j and u_j, where u_j <= sqrt(B). So
        |z_j| >= (z_j^2 + l_j u_j) / (l_j + u_j), and <z, q> >= sum_j l_j |q_j| + w (B - sum_j l_j^2), with w the least
        |q_j| / (l_j + u_j).
        """
        size = counts.sum(axis=1)
        q, low, high = np.abs(self.levels), np.sqrt(self._inner) / (2 * UNIT), np.sqrt(self._outer) / (2 * UNIT)
        slopes = q / (low + np.minimum(high, np.sqrt(size)[:, None]))  # (n, 2**b)
        least = np.where(counts > 0, slopes, np.inf).min(axis=1)
        products = counts @ (q * low) + least * np.maximum(size - counts @ np.square(low), 0.0)
        return np.asarray(np.sqrt(size) * self.squares(counts) / products)


def _error(levels: npt.NDArray[np.float64], edges: npt.NDArray[np.float64]) -> float:
    """Return a bound on `Eden`'s expected relative squared error, given its positive levels and the thresholds between them."""
    inner, outer = np.append(0.0, edges), np.append(edges, np.inf)
    errors = []
    for t in np.arange(1, 50) / 100:
        # Below its level a cell's worst place is the inner edge; above it, where (z - q)^2 exp(-t z^2) peaks: t z (z - q) = 1.
        worst = np.stack([inner, np.minimum(outer, (levels + np.sqrt(levels**2 + 4 / t)) / 2)])
        largest = (np.square(worst - levels) * np.exp(-t * np.square(worst))).max()
        errors.append(float(largest) / math.sqrt(1 - 2 * t))
    return min(errors)


@dataclass(frozen=True)
class Eden(ScaledBlocks):
    """Rotate, and round each coordinate to the nearest of 2^b levels made for the normal distribution (Vargaftik et al. 2022).

    Parameters
    ----------
    bits : int
        b, in [1, 8], for each coordinate. With one bit it is `Drive`.
    seed : int
        Rotation seed in [0, 2**64), equal on all nodes.

    Notes
    -----
    For a block x of B coordinates let y = R x, and z = sqrt(B) y / ||x||, of mean square 1. A rotated coordinate is close to
    normal, so each z_j is rounded to the nearest level q_j of the Lloyd-Max table of the standard normal. Then
    Q(x) = R^T (c q), with c = <y, q> / ||q||^2, the scale of least error: ||Q(x) - x||^2 = ||x||^2 - <y, q>^2 / ||q||^2, at
    most sum_j (z_j - q_j)^2 ||x||^2 / B.

    *Delta, for every x, in expectation over R's random signs s_i.* z_j = sum_i +-s_i x_i / ||x|| is a Rademacher sum of
    variance 1, so E exp(t z_j^2) <= 1 / sqrt(1 - 2 t) for 0 < t < 1/2: for a standard normal g, exp(t z^2) = E_g exp(sqrt(2 t)
    g z), whose mean over the signs is at most E_g exp(t g^2), as cosh(a) <= exp(a^2 / 2). Let A(t) be the largest (z - q(z))^2
    exp(-t z^2) over all z, however large. Then E||Q(x) - x||^2 <= ||x||^2 A(t) / sqrt(1 - 2 t), for every t, B and x. With one
    bit delta = 1/2, as for `Drive`, whose payload is the same.

    ==== =============== ==========================
    b    1 - delta       error of a normal vector
    ==== =============== ==========================
    1    0.5             0.363
    2    0.314           0.117
    4    0.0285          0.0095
    8    0.000144        0.0000413
    ==== =============== ==========================

    In half precision, rounding Q(x) to the dtype adds further error.

    Wire: the header is u64 seed, u32 round and u8 b. The body is one scale per block in the model's dtype, then d codes of b
    bits, which number the levels in ascending order. With n = 2^(b - 1), a code of at least n selects the positive level code -
    n, and a smaller one the negative of level n - 1 - code; z = 0 takes the code n. The levels are the integers in
    `eden.POSITIVE_LEVELS`, divided by 512 and multiplied by the scale. Blocks and rotation are those of `Drive`.

    Q(x) embeds the norm of x. The decoder enforces the configured seed and b, the current round, zero padding, scales that are
    finite and non-negative, the code of z = 0 throughout a block of scale zero, and entries that do not overflow. In any other
    block it requires that some z of mean square 1 has these codes: the squared thresholds below the |z_j| add up to at most B,
    and those above to at least B. Both sums are whole multiples of 2^-20, which exceeds the encoder's float64 error, so
    rounding never invalidates an honest payload.

    The errors match those of the authors' code within 1 % (tests/trajectories). Our levels are multiples of 1/512, and our
    scale minimises the error.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Eden
    >>> x = torch.arange(1000.0)
    >>> [round(Eden(bits=bits).measured_delta(x), 3) for bits in (2, 4, 8)]
    [0.897, 0.991, 1.0]
    """

    bits: int = 2

    name: ClassVar[str] = "eden"
    projects: ClassVar[bool] = True
    header: ClassVar[str] = "<QIB"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(isinstance(self.bits, int) and 1 <= self.bits <= 8, "bits", self.bits, "an integer in [1, 8]")

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Eden:
        """Reconstruct the compressor from the seed, round and bit width in a header."""
        seed, round_, bits = map(int, scalars)
        return cls(bits=bits, seed=seed).for_round(round_)

    def delta(self, d: int) -> float:
        """Return the guaranteed contraction factor, in expectation over the rotation. The class docstring derives it."""
        return 1.0 if d == 1 else 1.0 - cells_of(self.bits).error

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes: one scale per block and d codes of ``bits`` bits."""
        return self._scale_size(d, dtype) + packed_size(d, self.bits)

    def check(self, payload: Payload) -> None:
        """Validate the header, padding and scales, and that quantising some normalised block could give each block's codes."""
        self._check_header(payload, self.bits, "bits")
        check_padding(payload.body, payload.size * self.bits)
        scales = self._scales(payload)
        if not np.isfinite(scales).all() or np.signbit(scales).any():
            raise WireError("scales must be finite and non-negative")
        cells, counts, sent = cells_of(self.bits), self._counts(payload), scales > 0
        if np.delete(counts[~sent], cells.zero, axis=1).any():
            raise WireError("a zero scale comes with the codes of zeros only")
        if not cells.possible(counts[sent]).all():
            raise WireError("no vector of mean square 1 has the codes of a block")
        with np.errstate(over="ignore"):
            lengths = scales * np.sqrt(cells.squares(counts))
            if not lengths.sum() <= torch.finfo(payload.dtype).max:  # which bounds the norm and every entry
                self._check_range(payload, float(lengths.max()))

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the norm of the decoded vector. The l2 norm is computed from the scales and codes, without decoding."""
        if order != 2:
            return super().norm(payload, order)
        return array_norm(self._scales(payload) * np.sqrt(cells_of(self.bits).squares(self._counts(payload))))

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return lower and upper bounds on the norm of the uncompressed vector x, derived from the codes and scales.

        In each block Q(x) is a projection of x, so ||x|| >= ||Q(x)||. `Cells.longest` gives the upper bound.
        """
        cells, counts, scales = cells_of(self.bits), self._counts(payload), self._scales(payload)
        low = scales * np.sqrt(cells.squares(counts))
        with np.errstate(over="ignore"):  # the upper bound may be infinite
            high = np.maximum(low, scales * cells.longest(counts))
        roots = np.sqrt(np.array(self._sizes(payload.size), np.float64))
        low, high = {1: (low, high * roots), 2: (low, high), math.inf: (low / roots, high)}[order]
        return array_norm(low, order), array_norm(high, order)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add weighted, scaled levels in the rotated basis, and rotate back once."""
        if not payloads:
            return
        total = np.zeros(out.numel(), out.numpy().dtype)
        y = np.empty(min(total.size, PART), total.dtype)
        for payload, weight in zip(payloads, weights, strict=True):
            scales = self._scales(payload) * weight
            for part, blocks in self._parts(total.size):
                levels = y[: part.stop - part.start]
                cells_of(self.bits).unpack(levels, self._packed(payload, part))
                total[part] += scale_blocks(levels, scales[blocks], block_sizes(levels.size))
        out += torch.from_numpy(self._rotate_out(total, out=total))

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Rotate, normalise each block and round to the nearest levels. Works in batches of coordinates to bound memory."""
        if self.bits == 1:
            _, body = Drive(seed=self.seed).for_round(self.round_).encode(flat, rng)
            return (self.seed, self.round_, 1), body
        d, cells = flat.numel(), cells_of(self.bits)
        packed, scale = np.empty(packed_size(d, self.bits), np.uint8), np.empty(len(self._sizes(d)))
        for part, blocks in self._parts(d):
            codes, scale[blocks] = cells.pack(self._rotate_in(flat[part], part.start))
            packed[self._bytes_of(part)] = codes
        scales, underflowed = self._rounded(scale, flat.dtype)
        for block in underflowed:  # error feedback, if on, keeps the whole block
            start = self._starts(d)[block]
            set_codes(packed, start, start + self._sizes(d)[block], cells.zero, self.bits)
        return (self.seed, self.round_, self.bits), values_to_bytes(scales) + packed.tobytes()

    def _decode_part(self, out: Floats, payload: Payload, first: int, factors: Floats) -> None:
        cells_of(self.bits).unpack(out, self._packed(payload, slice(first, first + out.size)))
        unrotate(out, self.seed, self.round_, first=first, factors=factors, out=out)

    def _levels(self, payload: Payload) -> Floats:
        levels: Floats = np.empty(payload.size, np.float64 if payload.dtype == torch.float64 else np.float32)
        cells_of(self.bits).unpack(levels, self._packed(payload, slice(0, payload.size)))
        return levels

    def _counts(self, payload: Payload) -> Counts:
        """Return how often each block has each code, shape (blocks, 2**b)."""
        return cells_of(self.bits).counts(self._packed(payload, slice(0, payload.size)), payload.size)

    def _packed(self, payload: Payload, part: slice) -> npt.NDArray[np.uint8]:
        """Return the packed codes of a coordinate range, which must start on a byte boundary."""
        return view_bytes(payload.body, self._scale_size(payload.size, payload.dtype))[self._bytes_of(part)]

    def _bytes_of(self, part: slice) -> slice:
        return slice(part.start * self.bits // 8, packed_size(part.stop, self.bits))
