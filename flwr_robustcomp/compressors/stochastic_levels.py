"""QSGD and TernGrad, which round each coordinate at random to a few levels."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.buckets import (
    Magnitudes,
    bucket_norms,
    bucket_of_exponent,
    bucket_peaks,
    bucket_sizes,
    bucket_values,
    check_bucket,
    exponent_of_bucket,
    in_bucket,
    levels_at_random,
    root_mean_squares,
    signs_at_random,
    spread,
    values_size,
)
from flwr_robustcomp.compressors.coding.levels import (
    Integers,
    LevelForm,
    PackedLevels,
    Planes,
    TernaryBitmaps,
    accumulate_ternary,
    check_planes,
    non_zeros_of,
    unpacked,
)
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.positions import Coding, check_coding
from flwr_robustcomp.compressors.coding.values import as_numpy, check_scale, round_to, values_to_bytes
from flwr_robustcomp.compressors.columns import Columns, Reader, SignCounts, Signs, bitmap_counts, dense_counts, sign_products
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.norms import array_norm

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class QSGD(Compressor):
    """Round |x_i| / ||x||_2 stochastically to one of s + 1 levels, bucket by bucket; send the norms, levels and signs.

    Parameters
    ----------
    levels : int
        s, the number of non-zero magnitudes, in [1, 2**15).
    contraction : bool
        Scale the result down to guarantee a delta for any s and B. That biases it, and shortens steps without error feedback.
    coding : {"entropy", "fixed"}
        Entropy-coded where that is shorter, or always ceil(log2(2s + 1)) bits a coordinate.
    bucket : int, optional
        B, how many coordinates share a norm: a power of two in [8, 2**20], or None or 0 for all.

    Notes
    -----
    In a bucket of n <= B coordinates E[Q(x)] = x and E||Q(x) - x||^2 <= omega ||x||^2 with omega = min(n/(4 s^2), sqrt(n)/s):
    an entry between two levels has the variance u^2 p (1 - p), u = ||x||/s their distance and p the probability of rounding up,
    and p (1 - p) is at most 1/4 and at most s |x_i| / ||x||. (Alistarh et al. 2017, Lemma 3.1, has n/s^2, which holds for every
    draw.) omega grows with n, and squared errors of buckets add up, so the whole vector has the omega of n = min(d, B),
    whatever d. Hence delta = 1 - omega in expectation for the unbiased form, of use only where omega < 1 (the paper's section 3
    states it without that condition).

    ``contraction`` divides Q by c, so E||Q/c - x||^2 <= ((c - 1)^2 + omega) / c^2 ||x||^2. Any c > (1 + omega) / 2 contracts,
    and 1 + omega is best. Here c = 1 + min(n/s^2, sqrt(n)/s) in each bucket, which is up to 1 + 4 omega. This larger divisor is
    part of the wire format, so it cannot change.

    Without buckets omega is about sqrt(d)/s. That is 12 for a small network and s = 16: too noisy or, if divided, too short.

    Wire: the header is u32 2^17 e + 4 s + 2 coding + contraction, and the norm of the first bucket as f64. Buckets hold 2^e
    coordinates, and e = 0 means a single bucket; coding is 1 for "entropy". The body is the norms of the other buckets, then
    the signed levels l_i (`LevelForm`), whose fixed form is d integers l_i + s of ceil(log2(2s + 1)) bits. An entry decodes to
    its bucket's norm times l_i / s, divided by c with ``contraction``. With buckets, all norms, the header's too, are float32
    numbers (float64 for float64 models), rounded up, so that no entry exceeds its norm and nothing is biased.

    The decoder enforces the configured settings, levels within [-s, s], finite non-negative norms, zero levels for a zero norm,
    and in each bucket levels that some x of that norm rounds to: sum_i max(|l_i| - 1, 0)^2 < s^2 <= sum_i min(|l_i| + 1, s)^2,
    up to the rounding of the norm. Without that last test a client could announce a small norm and send n levels of s, a vector
    sqrt(n) times as long.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import QSGD
    >>> q = QSGD()
    >>> q.unbiased, q.omega(1_000_000), q.delta(1_000_000)
    (True, 0.125, 0.875)
    >>> x = torch.linspace(-1, 1, 10_000)
    >>> payload = q.compress(x, np.random.default_rng(0))
    >>> len(payload.body) < 10_000 * 4 / 8 and q.measured_delta(x, np.random.default_rng(0)) > 0.5
    True
    """

    levels: int = 32
    contraction: bool = False
    coding: Coding = "entropy"
    bucket: int | None = 512

    name: ClassVar[str] = "qsgd"
    keeps_zeros: ClassVar[bool] = True
    version: ClassVar[int] = 3
    header: ClassVar[str] = "<Id"
    randomized: ClassVar[bool] = True
    exact_decode = True

    def __post_init__(self) -> None:
        require(isinstance(self.levels, int) and 1 <= self.levels < 2**15, "levels", self.levels, "an integer in [1, 2**15)")
        check_coding(self.coding)
        object.__setattr__(self, "bucket", check_bucket(self.bucket))

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> QSGD:
        """Reconstruct the compressor from the level count, flags and bucket size in a header."""
        word = int(scalars[0])
        coding: Coding = "entropy" if word & 2 else "fixed"
        return cls((word & 0x1FFFF) >> 2, bool(word & 1), coding, bucket_of_exponent(word >> 17))

    @property
    def exact_size(self) -> bool:  # type: ignore[override]
        """Whether every body has exactly `body_size` bytes, which holds for the "fixed" coding."""
        return self.coding == "fixed"

    @property
    def unbiased(self) -> bool:
        """Whether E[Q(x)] = x, which holds unless the ``contraction`` option scales the result down."""
        return not self.contraction

    def omega(self, d: int) -> float:
        """Return the unbiased variant's variance factor min(n/(4 s^2), sqrt(n)/s), for s levels and n entries per bucket."""
        n = in_bucket(d, self.bucket)
        return min(n / (4 * self.levels**2), math.sqrt(n) / self.levels)

    def delta(self, d: int) -> float | None:
        """Return the contraction factor, in expectation; None if Q is unbiased and its variance factor omega is 1 or more.

        It is 1 - ((c - 1)^2 + omega) / c^2, where c is the divisor that the ``contraction`` option applies, or 1 without it.
        """
        omega = self.omega(d)
        if self.contraction:
            c = float(self._divisors(in_bucket(d, self.bucket))[0])
            return 1 - ((c - 1) ** 2 + omega) / c**2
        return 1 - omega if omega < 1 else None

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes, an upper bound if entropy-coded: d levels and every bucket's norm but the first."""
        return self._norms_size(d, dtype) + self._form.largest(d)

    def check(self, payload: Payload) -> None:
        """Validate the parameters and the level encoding, and that each bucket's levels are consistent with its stated norm."""
        word, d, s = payload.scalars[0], payload.size, self.levels
        if word != self._word:
            raise WireError(f"parameter word must be {self._word} (levels={s}, bucket={self.bucket}), got {word}")
        norms = self._checked_norms(payload)
        low = self._least(norms, payload.dtype)
        m = self._measured(payload)
        if m.some[norms == 0].any():
            raise WireError("a zero norm comes with zero levels only")
        # Level l needs s|x_i|/||x|| > l - 1 and < l + 1, and s|x|/||x|| has l2 norm s: sum max(l - 1, 0)^2 and min(l + 1, s)^2.
        below = m.squares - 2 * m.sums + m.some
        above = m.squares + 2 * m.sums + bucket_sizes(d, self.bucket) - (2 * s + 1) * m.tops
        with np.errstate(invalid="ignore"):
            least = s**2 * np.where(norms > 0, low / norms, 0.0) ** 2
        if ((norms > 0) & ((below >= s**2) | (above < least))).any():
            raise WireError("no vector of the announced norm rounds to these levels")
        # One level at least: a unit that overflows turns even levels of zero into NaN.
        largest = float((self._units(norms, d) * np.maximum(m.peaks, 1)).max())
        if not math.isfinite(round_to(largest, payload.dtype)):
            raise WireError(f"an entry overflows {payload.dtype}")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q from per-bucket statistics of the levels. Half-precision payloads are decoded instead."""
        if payload.dtype.itemsize == 2:  # rounding to half precision changes the norm too much to ignore
            return super().norm(payload, order)
        m, units = self._measured(payload), self._units(self._norms(payload), payload.size)
        return array_norm(units * {1: m.sums, 2: np.sqrt(m.squares), math.inf: m.peaks}[order], order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return lower and upper bounds on the norm of the uncompressed vector, from the l2 norms sent for its buckets."""
        high = self._norms(payload)
        low, roots = self._least(high, payload.dtype), np.sqrt(bucket_sizes(payload.size, self.bucket))
        low, high = {1: (low, high * roots), 2: (low, high), math.inf: (low / roots, high)}[order]
        return array_norm(low, order), array_norm(high, order)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum to ``out``, scaling each payload's levels while they are decoded."""
        if not payloads:
            return
        if payloads[0].dtype.itemsize == 2:  # rounded to the model's dtype first, as the client's residual has it
            super().accumulate(out, payloads, weights)
            return
        units = np.stack([self._units(self._norms(p), p.size) for p in payloads])
        steps = units * np.array(weights, np.float64)[:, None]  # (m, n)
        self._form.add(out.numpy(), [self._levels_of(p) for p in payloads], steps, self.bucket)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Round each entry stochastically to a multiple of its bucket's norm / ``levels``, and pack the norms and levels."""
        x = as_numpy(flat)
        norms = self._rounded_up(bucket_norms(x, self.bucket), flat.dtype)
        levels = np.zeros(x.size, np.int16)
        if norms.any():
            levels = levels_at_random(x, norms, self.levels, self.bucket, cast(np.random.Generator, rng))
        others = values_to_bytes(torch.from_numpy(norms[1:]).to(working_dtype(flat.dtype)))
        return (self._word, float(norms[0])), others + self._form.write(levels)

    def decode(self, payload: Payload) -> Tensor:
        """Return the integer levels times their bucket's quantisation step."""
        work = working_dtype(payload.dtype)
        out = torch.zeros(payload.size, dtype=work, device="cpu")
        units = self._units(self._norms(payload), payload.size)
        self._form.add(out.numpy(), [self._levels_of(payload)], units[None], self.bucket)
        return out.to(payload.dtype)

    def reader(self, payload: Payload) -> Reader | None:
        """Return a function that decodes a coordinate range; None if the levels' entropy coding does not allow seeking."""
        d, dtype = payload.size, payload.dtype
        units: Floats = self._units(self._norms(payload), d).astype(np.float64 if dtype == torch.float64 else np.float32)
        return self._form.reader(payload.body, self._norms_size(d, dtype), d, units, self.bucket)

    def _units(self, norms: npt.NDArray[np.float64], d: int) -> npt.NDArray[np.float64]:
        """Return each bucket's quantisation step, shape (buckets,)."""
        units = norms / self.levels
        return units / self._divisors(d) if self.contraction else units

    def _divisors(self, d: int) -> npt.NDArray[np.float64]:
        """Return the divisor that shrinks each bucket to make QSGD a contraction. Its formula is part of the wire format."""
        sizes = bucket_sizes(d, self.bucket)
        return 1 + np.minimum(sizes / self.levels**2, np.sqrt(sizes) / self.levels)

    # -- norms: of the first bucket in the header, of the others before the levels ----------------------------------------

    def _norms(self, payload: Payload) -> npt.NDArray[np.float64]:
        """Return the norm of each bucket, shape (n,)."""
        return bucket_values(payload, self.bucket, working_dtype(payload.dtype))

    def _checked_norms(self, payload: Payload) -> npt.NDArray[np.float64]:
        norms, work = self._norms(payload), working_dtype(payload.dtype)
        with np.errstate(over="ignore", invalid="ignore"):  # foreign numbers may be signalling NaNs
            finite = math.isfinite(float((norms * bucket_sizes(payload.size, self.bucket)).sum()))
        if not finite or np.signbit(norms).any():
            raise WireError(f"the norm of each bucket must be finite and non-negative, got {norms[:8]}")
        if self.bucket is not None and round_to(float(norms[0]), work) != norms[0]:
            raise WireError(f"the norm of the first bucket must be exact in {work}, got {float(norms[0])!r}")
        return norms

    def _levels_of(self, payload: Payload) -> PackedLevels:
        return self._form.read(payload.body, self._norms_size(payload.size, payload.dtype), payload.size)

    def _measured(self, payload: Payload) -> Magnitudes:
        """Return cached per-bucket statistics of the level magnitudes. Raise `WireError` unless the levels are canonical."""
        if (known := payload.notes.get("magnitudes")) is None:
            start = self._norms_size(payload.size, payload.dtype)
            known = payload.notes["magnitudes"] = self._form.measured(payload.body, start, payload.size, self.bucket)
        return cast(Magnitudes, known)

    @property
    def _form(self) -> LevelForm:
        return LevelForm(Integers(self.levels), self.coding)

    def _norms_size(self, d: int, dtype: torch.dtype) -> int:
        return values_size(d, self.bucket, working_dtype(dtype))

    def _rounded_up(self, norms: npt.NDArray[np.float64], dtype: torch.dtype) -> npt.NDArray[np.float64]:
        """Round bucket norms up to float32, so that no entry exceeds its norm. Unbucketed and float64 norms are unchanged."""
        if self.bucket is None or working_dtype(dtype) == torch.float64:
            return norms
        largest = np.finfo(np.float32).max
        narrow = np.minimum(norms, largest).astype(np.float32)
        up = np.where(narrow < norms, np.nextafter(narrow, largest), narrow)
        return up.astype(np.float64)

    def _least(self, norms: npt.NDArray[np.float64], dtype: torch.dtype) -> npt.NDArray[np.float64]:
        """Return a lower bound on each bucket's true norm, given the transmitted norms, which may have been rounded up."""
        if self.bucket is None or working_dtype(dtype) == torch.float64:
            return norms
        return np.nextafter(norms.astype(np.float32), np.float32(0)).astype(np.float64)

    @property
    def _word(self) -> int:
        return exponent_of_bucket(self.bucket) << 17 | self.levels << 2 | (self.coding == "entropy") << 1 | self.contraction


Scales = npt.NDArray[np.float64]


@dataclass(frozen=True)
class TernGrad(Compressor):
    """Send sign(x_i) with probability |x_i| / s, else 0, and the scale s = ||x||_inf of each bucket (Wen et al. 2017).

    Parameters
    ----------
    contraction : bool
        Scale the result down to guarantee a delta. That biases it, and shortens steps without error feedback.
    clip : float, optional
        First clip every entry to [-c r, c r], r the root mean square of its bucket; Wen et al. take c = 2.5.
    coding : {"entropy", "fixed"}
        Entropy-coded where that is shorter, or always two bits a coordinate.
    bucket : int, optional
        B, how many coordinates share a scale: a power of two in [8, 2**20], or None or 0 for all.

    Notes
    -----
    The bounds below hold in each bucket of n <= B coordinates. They hold for the whole vector with n = min(d, B), because they
    grow with n and the buckets' squared errors add up. Let omega = (sqrt(n) - 1)/2.

    Without clipping E[Q(x)] = x and E||Q(x)||^2 = s ||x||_1. With a the largest |x_i| and b the sum of the others,
    s ||x||_1 / ||x||^2 <= (a^2 + a b) / (a^2 + b^2 / (n - 1)), largest at b = a (sqrt(n) - 1), where it is 1 + omega. So
    E||Q(x) - x||^2 <= omega ||x||^2, and ``contraction`` divides each bucket by 1 + omega for delta = 2 / (1 + sqrt(n)) in
    expectation, as for `QSGD`. As omega > 1 for n > 9, the unbiased form, the default, guarantees no contraction, and error
    feedback on it has no theorem. Use ``contraction=True`` for the guarantee.

    *Clipping.* Wen et al. clip at c standard deviations. For a mean near zero, as gradients have, that is the root mean square;
    for a constant vector, or an array of one entry, the deviation is zero and would clip everything away. Let u be the clipped
    x. Then E||Q(u) / (1 + omega) - x||^2 = s ||u||_1 / (1 + omega)^2 - 2 <u, x> / (1 + omega) + ||x||^2 <= ||x||^2 - <u, x> /
    (1 + omega), as ||u||^2 <= <u, x>. And <u, x> = sum_i min(|x_i|, c r) |x_i| is at least min(1, c / sqrt(n)) ||x||^2, since
    no |x_i| exceeds sqrt(n) r. Hence delta = min(1, c / sqrt(n)) 2 / (1 + sqrt(n)) in expectation.

    Wire: the header is u8 contraction + 2 coding + 4 e, f64 c (0 without clipping), and the scale of the first bucket as f64
    (after any division, rounded to the dtype). Buckets hold 2^e coordinates, and e = 0 means a single bucket; coding is 1 for
    "entropy". The body is the scales of the other buckets, in the dtype, then the ternary symbols (`LevelForm`), whose fixed
    form is a bitmap of +1 followed by a bitmap of -1. An entry decodes to its bucket's scale times its symbol.

    The scales embed ||x||_inf. The decoder enforces the configured flags and c, canonical symbols, scales that are finite,
    non-negative and exact in the dtype, and that a scale is zero exactly where all symbols of its bucket are. An honest client
    could send any such payload.

    Examples
    --------
    >>> import numpy as np, torch
    >>> from flwr_robustcomp import TernGrad
    >>> q = TernGrad(bucket=8, coding="fixed")
    >>> x = torch.cat([torch.full((8,), 4.0), torch.full((8,), -0.25)])
    >>> q.decompress(q.compress(x, np.random.default_rng(0))).unique().tolist()
    [-0.25, 4.0]
    """

    contraction: bool = False
    clip: float | None = None
    coding: Coding = "entropy"
    bucket: int | None = 512

    name: ClassVar[str] = "tern-grad"
    keeps_zeros: ClassVar[bool] = True
    version: ClassVar[int] = 2
    header: ClassVar[str] = "<Bdd"
    randomized: ClassVar[bool] = True
    exact_decode = True

    def __post_init__(self) -> None:
        require(self.clip is None or 0 < self.clip < math.inf, "clip", self.clip, "positive and finite, or None")
        check_coding(self.coding)
        object.__setattr__(self, "bucket", check_bucket(self.bucket))

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> TernGrad:
        """Reconstruct the compressor from the flags, clipping factor and bucket size in a header."""
        word, clip = int(scalars[0]), float(scalars[1])
        coding: Coding = "entropy" if word & 2 else "fixed"
        return cls(bool(word & 1), clip if clip else None, coding, bucket_of_exponent(word >> 2))

    @property
    def exact_size(self) -> bool:  # type: ignore[override]
        """Whether every body has exactly `body_size` bytes, which holds for the "fixed" coding."""
        return self.coding == "fixed"

    @property
    def unbiased(self) -> bool:
        """Whether E[Q(x)] = x, which holds unless the result is scaled down (``contraction``) or the input clipped."""
        return not self.contraction and self.clip is None

    def omega(self, d: int) -> float:
        """Return the unbiased variant's variance factor (sqrt(n) - 1)/2, for n entries per bucket."""
        return (math.sqrt(in_bucket(d, self.bucket)) - 1) / 2

    def delta(self, d: int) -> float | None:
        """Return the contraction factor, in expectation, or None if there is none.

        Let omega be the variance factor for buckets of n entries. The ``contraction`` option gives 1 / (1 + omega), times
        min(1, clip / sqrt(n)) if entries are clipped. Without either option it is 1 - omega, if that is positive.
        """
        omega = self.omega(d)
        if self.contraction:
            root = math.sqrt(in_bucket(d, self.bucket))
            return (1.0 if self.clip is None else min(1.0, self.clip / root)) / (1 + omega)
        return 1 - omega if omega < 1 and self.clip is None else None

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes, an upper bound if entropy-coded: 2 d bits and every bucket's scale but the first."""
        return self._scales_size(d, dtype) + self._form.largest(d)

    def check(self, payload: Payload) -> None:
        """Validate the parameters, scales and symbols. A bucket's scale must be zero exactly if all its symbols are zero."""
        word, clip, _ = payload.scalars
        if (word, clip) != self._words or math.copysign(1.0, clip) < 0:
            raise WireError(f"form and clip must be {self._words}, as configured, got {(word, clip)}")
        check_scale(float(payload.scalars[2]), payload.dtype)
        scales = self._scales(payload)
        if not np.isfinite(scales).all() or np.signbit(scales).any():
            raise WireError("every scale must be finite and non-negative")
        with np.errstate(over="ignore"):
            finite = math.isfinite(float((scales * bucket_sizes(payload.size, self.bucket)).sum()))
        if not finite:
            raise WireError(f"the scales of {payload.size} entries must leave their norms finite, got {scales[:8]}")
        if self.coding == "fixed":
            check_planes(self._planes(payload), payload.size)
        if ((self._counts(payload) == 0) != (scales == 0)).any():
            raise WireError("the scale must be zero where all symbols are, and only there")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q from each bucket's scale and its count of non-zero symbols."""
        counts = self._counts(payload)
        roots = np.minimum(counts, 1) if order == math.inf else counts ** (1.0 / order)
        return array_norm(self._scales(payload) * roots, order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on the original vector's norm. Each bucket's scale reveals its largest magnitude after clipping."""
        sizes = bucket_sizes(payload.size, self.bucket)
        s, roots = self._scales(payload), np.sqrt(sizes)
        if self.contraction:
            s = s * (1 + self._omegas(payload.size))
        # Unclipped, entries are at most s. Clipped at c r = s, ||x||_2 = sqrt(n) r.
        most = s * roots * max(1.0, 0.0 if self.clip is None else 1 / self.clip)
        largest = s if self.clip is None else most
        high = {1: most * roots, 2: most, math.inf: largest}[order]
        return array_norm(s, order), array_norm(high, order)

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. The ternary symbols suffice, without the scales."""
        if self.coding == "entropy":
            return dense_counts(torch.from_numpy(unpacked(self._symbols(payload))))
        positive, negative = (bitmap_counts(plane, payload.size)[2] for plane in self._planes(payload))
        return negative, payload.size - positive - negative, positive

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum to ``out`` directly from the packed ternary symbols."""
        if not payloads:
            return
        steps = np.stack([self._scales(p) for p in payloads]) * np.array(weights, np.float64)[:, None]  # (m, n)
        if self.coding == "entropy":
            self._form.add(out.numpy(), [self._symbols(p) for p in payloads], steps, self.bucket)
        else:
            accumulate_ternary(out.numpy(), [self._planes(p) for p in payloads], steps, self.bucket)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix from ternary bitmaps and scales. ``chosen`` picks runs of 64 entries for an estimate."""
        return sign_products(self._signs(payloads), chosen) if payloads else np.zeros((0, 0))

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the payloads as `Columns` of +1 and -1 bitmaps with bucket scales, for coordinate-wise aggregation."""
        return replace(super().columns(payloads), signs=self._signs(payloads))

    def _signs(self, payloads: Sequence[Payload]) -> Signs:
        plus, minus = zip(*(self._planes(p) for p in payloads), strict=True)
        sizes = bucket_sizes(payloads[0].size, self.bucket).tolist()
        return Signs(np.stack([self._scales(p) for p in payloads]), sizes, plus, minus)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Round each bucket to -1, 0 and 1 times its scale, at random."""
        x = as_numpy(flat)
        peaks = bucket_peaks(x, self.bucket)
        if self.clip is not None:
            most = np.minimum(self.clip * root_mean_squares(x, self.bucket), peaks).astype(x.dtype)
            bounds = spread(most, self.bucket, 0, x.size)
            x = np.clip(x, -bounds, bounds)
            peaks = bucket_peaks(x, self.bucket)
        scales = self._rounded(peaks / (1 + self._omegas(x.size)) if self.contraction else peaks, flat.dtype)
        levels = np.zeros(x.size, np.int16)
        if scales.any():
            if not scales.all():  # too small for the dtype: nothing is sent
                x = x * spread((scales > 0).astype(x.dtype), self.bucket, 0, x.size)
            levels = signs_at_random(x, np.where(scales > 0, peaks, 0.0), self.bucket, cast(np.random.Generator, rng))
        others = values_to_bytes(torch.from_numpy(scales[1:]).to(flat.dtype))
        return (*self._words, float(scales[0])), others + self._form.write(levels)

    def reader(self, payload: Payload) -> Reader | None:
        """Return a function that decodes a coordinate range; None if the symbols' entropy coding does not allow seeking."""
        d, dtype = payload.size, payload.dtype
        scales: Floats = self._scales(payload).astype(np.float64 if dtype == torch.float64 else np.float32)
        return self._form.reader(payload.body, self._scales_size(d, dtype), d, scales, self.bucket)

    def decode(self, payload: Payload) -> Tensor:
        """Return the signs times their bucket's scale."""
        out = torch.zeros(payload.size, dtype=working_dtype(payload.dtype), device="cpu")
        self._form.add(out.numpy(), [self._symbols(payload)], self._scales(payload)[None], self.bucket)
        return out.to(payload.dtype)

    def _omegas(self, d: int) -> Scales:
        """Return each bucket's variance factor omega, shape (buckets,). The last bucket may be shorter."""
        return np.asarray((np.sqrt(bucket_sizes(d, self.bucket)) - 1) / 2, np.float64)

    def _counts(self, payload: Payload) -> npt.NDArray[np.int64]:
        """Return each bucket's count of non-zero symbols. Entropy-coded symbols are validated and counted once, then cached."""
        if self.coding == "fixed":
            return non_zeros_of(self._planes(payload), payload.size, self.bucket)
        if (known := payload.notes.get("non-zeros")) is None:
            start = self._scales_size(payload.size, payload.dtype)
            measured = self._form.measured(payload.body, start, payload.size, self.bucket)
            known = payload.notes["non-zeros"] = measured.some
        return cast(npt.NDArray[np.int64], known)

    # -- scales: of the first bucket in the header, of the others before the symbols --------------------------------------

    @staticmethod
    def _rounded(scales: Scales, dtype: torch.dtype) -> Scales:
        """Round the scales to the nearest values representable in ``dtype``."""
        return torch.from_numpy(scales).to(dtype).double().numpy()

    def _scales(self, payload: Payload) -> Scales:
        """Return the scale of each bucket, shape (n,)."""
        return bucket_values(payload, self.bucket, payload.dtype)

    def _symbols(self, payload: Payload) -> PackedLevels:
        return self._form.read(payload.body, self._scales_size(payload.size, payload.dtype), payload.size)

    def _planes(self, payload: Payload) -> Planes:
        """Return two bitmaps, marking the +1 symbols and the -1 symbols."""
        fixed = TernaryBitmaps()
        if self.coding == "entropy":
            return fixed.planes(fixed.pack(unpacked(self._symbols(payload))), payload.size)
        return fixed.planes(payload.body[self._scales_size(payload.size, payload.dtype) :], payload.size)

    @property
    def _form(self) -> LevelForm:
        return LevelForm(TernaryBitmaps(), self.coding)

    def _scales_size(self, d: int, dtype: torch.dtype) -> int:
        return values_size(d, self.bucket, dtype)

    @property
    def _word(self) -> int:
        return exponent_of_bucket(self.bucket) << 2 | (self.coding == "entropy") << 1 | self.contraction

    @property
    def _words(self) -> tuple[int, float]:
        return self._word, self.clip or 0.0
