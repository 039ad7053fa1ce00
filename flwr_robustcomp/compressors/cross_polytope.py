"""The vqSGD cross-polytope compressor: unbiased sampling of a few signed coordinates, in o(d) bits."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.bits import check_padding, pack_uints, packed_size, unpack_uints
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.ops.columns import Reader, entries_reader
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["CrossPolytope"]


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
