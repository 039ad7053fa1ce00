"""QSGD: stochastic rounding of |x_i| / ||x|| to s levels."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.levels import Integers, LevelForm, PackedLevels
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.positions import Coding, check_coding
from flwr_robustcomp.compressors.coding.values import as_numpy, round_to, values_to_bytes
from flwr_robustcomp.compressors.ops.buckets import (
    Magnitudes,
    bucket_norms,
    bucket_of_exponent,
    bucket_sizes,
    bucket_values,
    check_bucket,
    exponent_of_bucket,
    in_bucket,
    levels_at_random,
    values_size,
)
from flwr_robustcomp.compressors.ops.columns import Reader
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["QSGD"]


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
