"""TernGrad: stochastic rounding of x_i / ||x||_inf to -1, 0 or 1."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.levels import LevelForm, PackedLevels, TernaryBitmaps, unpacked
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.positions import Coding, check_coding
from flwr_robustcomp.compressors.coding.ternary import Planes, accumulate_ternary, check_planes, non_zeros_of
from flwr_robustcomp.compressors.coding.values import as_numpy, check_scale, values_to_bytes
from flwr_robustcomp.compressors.ops.buckets import (
    bucket_of_exponent,
    bucket_peaks,
    bucket_sizes,
    bucket_values,
    check_bucket,
    exponent_of_bucket,
    in_bucket,
    root_mean_squares,
    signs_at_random,
    spread,
    values_size,
)
from flwr_robustcomp.compressors.ops.columns import (
    Columns,
    Reader,
    SignCounts,
    Signs,
    bitmap_counts,
    dense_counts,
    sign_products,
)
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["TernGrad"]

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
