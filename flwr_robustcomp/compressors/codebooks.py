"""Vector quantisers that send indices into a codebook: the cross-polytope and a spherical net."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.bits import check_padding, pack_uints, packed_size, unpack_uints
from flwr_robustcomp.compressors.coding.values import as_numpy, check_scale, round_to
from flwr_robustcomp.compressors.columns import Reader, aligned, entries_reader
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.randomness import integer_gaussians

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class CrossPolytope(Compressor):
    """Send ||x||_1 and ``repetitions`` vertices +-e_i, drawn with probability |x_i| / ||x||_1 and the sign of x_i (vqSGD).

    Parameters
    ----------
    repetitions : int
        R, how many vertices are drawn and averaged, in [1, 2**31).
    contraction : bool
        Scale the result down to guarantee a delta. Otherwise it is unbiased.

    Notes
    -----
    Any x is a convex combination of the vertices of a cross-polytope that contains it. A vertex sampled by these weights has
    mean x (Gandikota et al. 2019). That paper uses the radius sqrt(d) ||x||_2. We use the smallest radius that contains x,
    ||x||_1 <= sqrt(d) ||x||_2, which has less variance:

        E||Q(x) - x||^2 = (||x||_1^2 - ||x||_2^2) / R <= omega ||x||^2,  omega = (d - 1) / R,

    with equality if all |x_i| are equal, and no error for a single spike. The unbiased form has delta = 1 - omega, if that is
    positive. ``contraction`` divides Q(x) by 1 + omega, as in `QSGD`, which gives delta = 1 / (1 + omega) = R / (R + d - 1).

    Wire: the header is u32 2 R + contraction, and ||x||_1 as f64. The body is R ascending codes 2 i + (x_i < 0) of ceil(log2
    2d) bits: R log2(2d) bits, the o(d) of Ghosh et al., section 3.1. Entry i decodes to ||x||_1 / R times its signed count of
    codes, divided by 1 + (d - 1) / R with ``contraction``.

    Q(x) embeds the norm of x. The decoder enforces the configured parameters, a finite non-negative norm, codes below 2 d in
    ascending order without both signs of one coordinate, zero codes for a zero norm, and entries that do not overflow. An
    honest client could send any such payload: take for x its unbiased decoding.

    Examples
    --------
    >>> import numpy as np
    >>> import torch
    >>> from flwr_robustcomp import CrossPolytope
    >>> Q = CrossPolytope(repetitions=2, contraction=False)
    >>> Q.decompress(Q.compress(torch.tensor([0.0, -3.0, 1.0]), np.random.default_rng(0)))
    tensor([ 0., -4.,  0.])
    """

    repetitions: int = 1
    contraction: bool = True

    name: ClassVar[str] = "cross-polytope"
    sparse: ClassVar[bool] = True
    keeps_zeros: ClassVar[bool] = True
    header: ClassVar[str] = "<Id"
    randomized: ClassVar[bool] = True
    exact_decode = True

    def __post_init__(self) -> None:
        count = self.repetitions
        require(isinstance(count, int) and 1 <= count < 2**31, "repetitions", count, "an integer in [1, 2**31)")

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> CrossPolytope:
        """Reconstruct the compressor from the ``repetitions`` and ``contraction`` in a header."""
        return cls(repetitions=int(scalars[0]) >> 1, contraction=bool(int(scalars[0]) & 1))

    @property
    def unbiased(self) -> bool:
        """Whether E[Q(x)] = x, which holds unless the ``contraction`` option scales the result down."""
        return not self.contraction

    def omega(self, d: int) -> float:
        """Return the unbiased variant's variance factor, (d - 1) / ``repetitions``."""
        return (d - 1) / self.repetitions

    def delta(self, d: int) -> float | None:
        """Return the contraction factor for R draws: R/(R + d - 1), or if unbiased 1 - (d - 1)/R. None unless positive."""
        omega = self.omega(d)
        if self.contraction:
            return 1 / (1 + omega)
        return 1 - omega if omega < 1 else None

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes, ceil(R ceil(log2 2d) / 8) for R ``repetitions``."""
        return packed_size(self.repetitions, _width(d))

    def check(self, payload: Payload) -> None:
        """Validate the settings, the l1 norm and the sampled positions, which must ascend and have only one sign each."""
        word, norm = payload.scalars
        if word != self._word:
            raise WireError(f"parameter word must be {self._word} (repetitions={self.repetitions}), got {word}")
        if not math.isfinite(norm * payload.size) or math.copysign(1.0, norm) < 0:
            raise WireError(f"the norm must be finite and non-negative, got {norm!r}")
        check_padding(payload.body, self.repetitions * _width(payload.size))
        codes = self._codes(payload)
        steps = np.diff(codes)
        if (steps < 0).any() or codes[-1] >= 2 * payload.size or ((steps == 1) & (codes[1:] % 2 == 1)).any():
            raise WireError(f"codes must ascend below {2 * payload.size} and give each coordinate one sign")
        if norm == 0 and codes[-1] > 0:
            raise WireError("a zero norm comes with zero codes only")
        if not bool(torch.isfinite(self._entries(payload)[1]).all()):
            raise WireError(f"an entry overflows {payload.dtype}")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the decoded vector's norm, computed from the sampled entries alone."""
        _, counts = np.unique(self._codes(payload), return_counts=True)
        return self._unit(payload) * float(np.linalg.norm(counts.astype(np.float64), ord=order))

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Bound the original vector's norm by its transmitted l1 norm L: return (L / d^(1 - 1/order), L)."""
        norm = float(payload.scalars[1])
        return norm / payload.size ** (1.0 if order == math.inf else 1.0 - 1.0 / order), norm

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add each payload's sampled entries, times its weight, to ``out`` without building a dense vector."""
        for payload, weight in zip(payloads, weights, strict=True):
            positions, values = self._entries(payload)
            out.index_add_(0, positions, values.to(out.dtype), alpha=weight)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Draw coordinates with probability in proportion to their magnitude, and pack them with their signs."""
        x = as_numpy(flat).astype(np.float64, copy=False)
        # In units of the largest entry: the sum of d entries near the end of the range of a double overflows.
        peak = float(np.abs(x).max())
        upto = np.cumsum(np.abs(x) / peak) if peak > 0 else np.zeros(x.size)
        draws = cast(np.random.Generator, rng).random(self.repetitions) * upto[-1]
        # side="right" never selects a zero entry. A draw that rounds up to the total goes to the last non-zero entry.
        positions = np.minimum(np.searchsorted(upto, draws, side="right"), np.searchsorted(upto, upto[-1]))
        codes = np.sort(2 * positions + (x[positions] < 0))
        return (self._word, peak * float(upto[-1])), pack_uints(codes.astype(np.uint32), _width(x.size))

    def reader(self, payload: Payload) -> Reader:
        """Return a function that decodes a coordinate range from the sampled entries."""
        positions, values = self._entries(payload)
        return entries_reader(positions.numpy(), as_numpy(values))

    def decode(self, payload: Payload) -> Tensor:
        """Return the dense vector. Each sampled coordinate gets a fixed signed magnitude times its number of draws."""
        out = torch.zeros(payload.size, dtype=payload.dtype, device="cpu")
        positions, values = self._entries(payload)
        out[positions] = values
        return out

    def _entries(self, payload: Payload) -> tuple[Tensor, Tensor]:
        """Return the drawn positions, ascending and distinct, and the entries of Q(x) there, in the payload's dtype."""
        codes, counts = np.unique(self._codes(payload), return_counts=True)
        values = self._unit(payload) * np.where(codes % 2 == 1, -counts, counts)
        return torch.from_numpy(codes // 2), torch.from_numpy(values).to(payload.dtype)

    def _codes(self, payload: Payload) -> npt.NDArray[np.int64]:
        return unpack_uints(payload.body, self.repetitions, _width(payload.size)).astype(np.int64)

    def _unit(self, payload: Payload) -> float:
        """Return the magnitude that each draw of a coordinate adds to that coordinate in the decoded vector."""
        shrink = 1 + self.omega(payload.size) if self.contraction else 1.0
        return float(payload.scalars[1]) / self.repetitions / shrink

    @property
    def _word(self) -> int:
        return self.repetitions << 1 | self.contraction


def _width(d: int) -> int:
    """Return the number of bits needed to encode one of d positions and a sign."""
    return (2 * d - 1).bit_length()


_TABLE = 2**20  # entries of the table in `accumulate` and of the products in `_nearest`: 8 MB of doubles at most

_Floats = npt.NDArray[np.floating]


@functools.lru_cache(maxsize=16)
def net_directions(seed: int, bits: int, size: int) -> npt.NDArray[np.float64]:
    """Return the unit vectors v in R^size that define the codebook, which consists of all +v and -v.

    The shape is (2**(bits - 1), size), or (1, 1) for size 1. The standard basis comes first, then normalised rows of
    `randomness.integer_gaussians(seed)`. Any language with IEEE arithmetic reproduces these numbers exactly.
    """
    count = 1 if size == 1 else 2 ** (bits - 1)
    drawn = integer_gaussians(seed, (count - size) * size).reshape(-1, size).astype(np.float64)
    return np.concatenate([np.eye(size), drawn / np.sqrt(np.square(drawn).sum(axis=1, keepdims=True))])


@dataclass(frozen=True)
class SphericalNet(Compressor):
    """Quantise each block to the nearest of 2^bits codebook points on the unit sphere, with one scale for all blocks.

    Parameters
    ----------
    block : int
        b, coordinates in a block, in [1, 2**(bits - 1)].
    bits : int
        Bits of an index, in [1, 12]: bits / block a coordinate, by default one half.
    seed : int
        Seed of the net (`net_directions`), in [0, 2**64), equal on all nodes. The net itself is never sent.

    Notes
    -----
    *The paper's construction.* Section 3.1 uses as codebook an eps-net of the unit sphere of R^d, with eps = sqrt(1 - delta)
    and at most (1 + 2/eps)^d points. It states O(d log(1 - delta)) bits, which is negative. The net really takes
    d log2(1 + 2/eps) >= d log2(3) bits, so never o(d). Rescaling the chosen point does allow o(d), because the relative squared
    error is then 1 - cos^2 of its angle to x. A point then covers about (1 - delta)^(d/2) of the sphere, so about
    (d/2) log2(1 / (1 - delta)) bits are enough and necessary. That is about d delta / (2 ln 2) for small delta, and of order
    sqrt(d) for delta = 1/sqrt(d), as the paper says. But searching 2^sqrt(d) points is infeasible. A net per block needs only
    2^(bits - 1) inner products of b terms.

    *Guarantee.* Let v_j be the point nearest to x_j, one of n blocks, and S = sum_j <x_j, v_j>. With scale c, the squared error
    is ||x||^2 - 2 c S + n c^2, least for c = S/n, so delta(x) = S^2 / (n ||x||^2): by default over 0.35 for Gaussian x. The net
    holds +-e_i, so <x_j, v_j> >= ||x_j||_inf >= ||x_j|| / sqrt(b), and S >= ||x|| / sqrt(b), with equality at worst for one
    block of equal magnitudes. So delta >= 1 / (n b) for every x, which is `L1Sign`'s 1/d; `SphericalNet(1, 1)` is `L1Sign`.

    *Why c and not ||x||.* Scaling Q(x) to the norm of x would raise the relative squared error from 1 - delta to
    2 - 2 sqrt(delta). That is twice as much for small delta, and no contraction below delta = 1/4. Q(x) still embeds the norm:
    ||Q(x)|| = c sqrt(n) = sqrt(delta(x)) ||x||.

    *Sublinear.* The bits per coordinate fall as blocks grow, down to log2(2 b) / b at b = 2^(bits - 1), where the net is
    {+-e_i} alone. With b = sqrt(d), the payload has o(d) bits.

    The last block of r < b coordinates uses a net of R^r without padding, at the same number of bits. There is no rotation: it
    helps sparse vectors, changes nothing for Gaussian ones, and harms heavy-tailed ones, whose blocks lie near the net's axes.

    Wire: the header is u16 b, u8 bits, u64 seed, and the scale c as f64. The body is n = ceil(d / b) codes 2 i + (inner product
    < 0) of ``bits`` bits, and a block decodes to +-c times direction i. The directions of a block of r coordinates are the r
    unit vectors, then, if r > 1, 2^(bits - 1) - r rows of integers, normalised in double precision. Integer j, row by row from
    0, is twice the sum of the four 16-bit fields of output j + 1 of splitmix64 at the seed, minus 262139.

    The decoder enforces the configured parameters, zero padding, a scale that is finite, non-negative and exact in the dtype,
    an index of zero in a last block of one coordinate, and zero codes for a zero scale. An honest client could send any such
    payload.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import SphericalNet
    >>> Q = SphericalNet(block=2, bits=4)
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0, 0.0, 3.0])))
    tensor([ 1.9856, -1.5293,  0.0000,  2.5063])
    """

    block: int = 16
    bits: int = 8
    seed: int = 0

    name: ClassVar[str] = "spherical-net"
    header: ClassVar[str] = "<HBQd"
    projects: ClassVar[bool] = True
    exact_decode = True

    def __post_init__(self) -> None:
        require(isinstance(self.bits, int) and 1 <= self.bits <= 12, "bits", self.bits, "an integer in [1, 12]")
        most = 2 ** (self.bits - 1)
        fits = isinstance(self.block, int) and 1 <= self.block <= most
        require(fits, "block", self.block, f"an integer in [1, 2**(bits - 1) = {most}]")
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> SphericalNet:
        """Reconstruct the compressor from the block size, bit width and seed in a header."""
        block, bits, seed = map(int, scalars[:3])
        return cls(block=block, bits=bits, seed=seed)

    def delta(self, d: int) -> float:
        """Return the contraction factor 1 / (number of blocks * block length), which holds for every vector."""
        return 1.0 / (self._blocks(d) * min(self.block, d))

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes: one code of ``bits`` bits per block."""
        return packed_size(self._blocks(d), self.bits)

    def check(self, payload: Payload) -> None:
        """Validate the codebook parameters and the scale, and that the codes are canonical."""
        wanted = (self.block, self.bits, self.seed)
        if payload.scalars[:3] != wanted:
            raise WireError(f"(block, bits, seed) must be {wanted}, as configured, got {payload.scalars[:3]}")
        scale = float(payload.scalars[3])
        check_scale(scale, payload.dtype)
        if not math.isfinite(scale * payload.size):
            raise WireError(f"the norm overflows, got a scale of {scale!r}")
        check_padding(payload.body, self._blocks(payload.size) * self.bits)
        codes = self._codes(payload)
        single = codes if self.block == 1 else codes[-1:] if payload.size % self.block == 1 else codes[:0]
        if (single > 1).any():
            raise WireError("a block of one coordinate has the index zero")
        if scale == 0 and codes.any():
            raise WireError("a zero scale comes with zero codes only")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q from the scale and the norms of the selected codebook points, without decoding."""
        scale = float(payload.scalars[3])
        if order == 2:
            return scale * math.sqrt(self._blocks(payload.size))
        return scale * float(np.linalg.norm(self._point_norms(payload, order), ord=order))

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return lower and upper bounds on the norm of the uncompressed vector x, from S = scale * number of blocks.

        S = sum_j <x_j, v_j> over blocks x_j of b entries and their codebook points v_j. As <x_j, v_j> >= ||x_j||_inf,
        ||x||_q <= S b^(1/q). Hoelder's inequality gives the lower bound: S <= ||x||_q ||(v_1, v_2, ...)||_p, 1/p + 1/q = 1.
        """
        total = float(payload.scalars[3]) * self._blocks(payload.size)
        largest = min(self.block, payload.size)
        dual = {1: math.inf, 2: 2.0, math.inf: 1.0}[order]
        spread = math.sqrt(self._blocks(payload.size))
        if order != 2:
            spread = float(np.linalg.norm(self._point_norms(payload, dual), ord=dual))
        return total / spread, total * largest ** (0.0 if order == math.inf else 1.0 / order)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum to ``out``: total the weights per block and codebook point, then decode only once."""
        codes = [self._codes(p) for p in payloads]
        scales = [w * float(p.scalars[3]) for w, p in zip(weights, payloads, strict=True)]
        target = out.numpy()
        for part, directions, first in self._parts(target):
            blocks, count = part.shape[0], len(directions)
            table = np.zeros(blocks * count)
            rows = np.arange(blocks) * count
            for code, scale in zip(codes, scales, strict=True):
                part_codes = code[first : first + blocks]
                table[rows + (part_codes >> 1)] += np.where(part_codes & 1, -scale, scale)  # no index repeats
            part += table.reshape(blocks, count).astype(part.dtype) @ directions.astype(part.dtype)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode the index of each block's nearest codebook point, and one scale for all blocks."""
        x = as_numpy(flat)
        peak = float(np.abs(x).max())
        codes, total, unit = np.zeros(self._blocks(x.size), np.uint32), 0.0, 1.0
        if peak > 0:
            # Scaled by a power of two, exactly, no product overflows or vanishes.
            unit = 2.0 ** min(max(math.frexp(peak)[1], -126), 127)
            for part, directions, first in self._parts(x * x.dtype.type(1.0 / unit)):
                products = part @ directions.T.astype(x.dtype)  # (blocks, 2**(bits - 1))
                nearest = np.abs(products).argmax(axis=1)
                best = products[np.arange(len(part)), nearest]
                codes[first : first + len(part)] = 2 * nearest + (best < 0)
                total += float(np.abs(best).sum(dtype=np.float64))
        scale = round_to(unit * (total / len(codes)), flat.dtype)
        # A scale that rounds to zero in the dtype sends nothing; error feedback, where on, keeps it all.
        return (self.block, self.bits, self.seed, scale), pack_uints(codes if scale > 0 else np.zeros_like(codes), self.bits)

    def reader(self, payload: Payload) -> Reader:
        """Return a function that decodes a coordinate range in groups of eight blocks, whose codes are byte-aligned."""

        def read(start: int, stop: int) -> _Floats:
            codes = payload.body[packed_size(start // self.block, self.bits) : packed_size(self._blocks(stop), self.bits)]
            return as_numpy(self.decode(Payload((stop - start,), payload.dtype, payload.scalars, codes)))

        return aligned(read, 8 * self.block, payload.size)

    def decode(self, payload: Payload) -> Tensor:
        """Return each block's codebook point times the scale."""
        work, codes = working_dtype(payload.dtype), self._codes(payload)
        out: _Floats = np.empty(payload.size, np.float64 if work == torch.float64 else np.float32)
        for part, directions, first in self._parts(out):
            part_codes = codes[first : first + len(part)]
            signed = np.where(part_codes & 1, -payload.scalars[3], payload.scalars[3])
            part[:] = directions[part_codes >> 1] * signed[:, None]
        return torch.from_numpy(out).to(payload.dtype)

    def _parts(self, x: _Floats) -> Iterator[tuple[_Floats, npt.NDArray[np.float64], int]]:
        """Cut x into blocks, and yield batches of (blocks as rows of a view, their codebook, index of the first block)."""
        full = x.size // self.block
        step = max(1, _TABLE >> (self.bits - 1))
        for first in range(0, full, step):
            stop = min(first + step, full)
            view = x[first * self.block : stop * self.block].reshape(-1, self.block)
            yield view, net_directions(self.seed, self.bits, self.block), first
        if rest := x.size - full * self.block:
            yield x[-rest:].reshape(1, rest), net_directions(self.seed, self.bits, rest), full

    def _point_norms(self, payload: Payload, order: float) -> npt.NDArray[np.float64]:
        """Return the norm of each block's codebook point, shape (blocks,)."""
        codes, norms = self._codes(payload), np.empty(self._blocks(payload.size))
        for part, directions, first in self._parts(np.broadcast_to(np.float64(0), (payload.size,))):
            norms[first : first + len(part)] = np.linalg.norm(directions, ord=order, axis=1)[
                codes[first : first + len(part)] >> 1
            ]
        return norms

    def _codes(self, payload: Payload) -> npt.NDArray[np.uint32]:
        return unpack_uints(payload.body, self._blocks(payload.size), self.bits)

    def _blocks(self, d: int) -> int:
        return -(-d // self.block)
