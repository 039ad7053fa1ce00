"""Random-k sparsification, which sends the seed of the selection instead of the positions."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Self, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors._sparse import Sparsified, check_sparsity
from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.coding.values import as_numpy, check_finite, values_from_bytes, values_to_bytes
from flwr_robustcomp.compressors.ops.columns import SignCounts, among_zeros, dense_counts
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.ops.sparse import Entries
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.randomness import hashed_places, signs_seed

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["RandomK", "drawn_positions"]


@dataclass(frozen=True)
class RandomK(Sparsified):
    """Keep k entries chosen uniformly at random. k is a count or a fraction of d.

    Parameters
    ----------
    k : int, optional
        Number of entries kept, in [1, d].
    ratio : float, optional
        Share of entries kept, in (0, 1], rounded up. Exactly one of ``k`` and ``ratio`` is given.
    unbiased : bool
        Multiply the kept entries by d/k, so that E[Q(x)] = x. That form is no contraction unless k > d/2.
    shared : bool
        Let all nodes of a round keep the same entries, which follow from ``seed`` and the round.
    seed : int
        Seed of the shared mask, in [0, 2**64), equal on all nodes.

    Attributes
    ----------
    round_ : int
        The server round, set only by `for_round`; 0 outside rounds.

    Notes
    -----
    delta = k/d in expectation (Stich et al. 2018, Lemma A.1). With ``unbiased``, E||Q(x) - x||^2 = (d/k - 1) ||x||^2, hence
    delta = 2 - d/k where that is positive. E||Q(x)||^2 is proportional to ||x||^2, so Q counts as embedding the norm.

    Wire: the header is u32 k, u8 unbiased, and u64 seed. The body is the k entries of x by ascending position,
    unscaled. The positions are the first k distinct values of ``((mix(seed, i) >> 32) * d) >> 32`` for i = 1, 2, ..., where
    mix(seed, i) is output i of splitmix64. If 2 k > d, they are all but the first d - k such values.

    The decoder enforces the configured k and finite values, as an honest client could send any seed and values. With ``shared``
    it enforces the seed of the round too: a sender then chooses values and nothing else, and payloads differ only as the
    updates do.

    Examples
    --------
    >>> import numpy as np
    >>> import torch
    >>> from flwr_robustcomp import RandomK
    >>> Q = RandomK(k=1, unbiased=True)
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0]), np.random.default_rng(0)))
    tensor([ 0., -4.])
    """

    k: int | None = None
    ratio: float | None = None
    unbiased: bool = False
    shared: bool = False
    seed: int = 0
    round_: int = field(default=0, init=False)

    name: ClassVar[str] = "random-k"
    version: ClassVar[int] = 2
    header: ClassVar[str] = "<IBQ"
    exact_decode = True
    keeps_zeros: ClassVar[bool] = True

    @property
    def randomized(self) -> bool:  # type: ignore[override]
        """Whether compression needs a random generator. It does not if all nodes derive the same positions from a seed."""
        return not self.shared

    @property
    def pointwise(self) -> bool:
        """False: the compression error bound (`delta`) holds only in expectation over the random positions."""
        return False

    @property
    def projects(self) -> bool:  # type: ignore[override]
        """Whether Q(x) is an orthogonal projection of x, which holds unless ``unbiased`` rescales the kept entries."""
        return not self.unbiased

    def __post_init__(self) -> None:
        check_sparsity(type(self).__name__, self.k, self.ratio)
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")
        require(self.shared or self.seed == 0, "seed", self.seed, "0 unless the choice is shared")

    def for_round(self, round_: int) -> Self:
        """Return a copy that keeps this round's positions if all nodes share them (``shared``); otherwise ``self``."""
        return self._with("round_", round_) if self.shared else self

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> RandomK:
        """Reconstruct the compressor from k and the ``unbiased`` flag in a header."""
        return cls(k=int(scalars[0]), unbiased=bool(scalars[1]))

    def delta(self, d: int) -> float | None:
        """Return the expected contraction factor k/d. If ``unbiased``, it is 2 - d/k, or None if that is not positive."""
        k = self.kept(d)
        if not self.unbiased:
            return k / d
        return 2 - d / k if 2 * k > d else None

    def omega(self, d: int) -> float:
        """Return the variance factor d/k - 1 of the unbiased form."""
        return d / self.kept(d) - 1

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return k times the size of an entry."""
        return self.kept(d) * dtype.itemsize

    def check(self, payload: Payload) -> None:
        """Validate k, the form and any shared seed, and that the values stay finite after scaling."""
        k, form, seed = payload.scalars
        if (k, form) != (self.kept(payload.size), self.unbiased):
            wanted = (self.kept(payload.size), int(self.unbiased))
            raise WireError(f"k and form must be {wanted}, as configured, got {(k, form)}")
        if self.shared and seed != self._shared_seed:
            raise WireError(f"seed must be {self._shared_seed}, that of round {self.round_}, got {seed}")
        check_finite(self._values(payload))

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q from the k values alone."""
        return vector_norm(self._values(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return bounds on the original vector's norm: (norm of the kept entries, infinity), as the rest is unknown."""
        return vector_norm(values_from_bytes(payload.body, payload.dtype), order), float("inf")

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return the counts of negative, zero and positive entries. Dropped entries count as zeros."""
        return among_zeros(dense_counts(self._values(payload)), payload.size)

    def entries(self, payload: Payload) -> Entries:
        """Return the kept positions, regenerated from the payload's seed, and their values."""
        k, _, seed = map(int, payload.scalars)
        return drawn_positions(seed, k, payload.size), as_numpy(self._values(payload))

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Draw a seed, and pack the values at the k positions that follow from it."""
        seed = self._shared_seed
        if not self.shared:
            seed = int(cast(np.random.Generator, rng).integers(0, 2**64, dtype=np.uint64))
        k = self.kept(flat.numel())
        positions = torch.from_numpy(drawn_positions(seed, k, flat.numel()))
        return (k, int(self.unbiased), seed), values_to_bytes(flat[positions])

    @property
    def _shared_seed(self) -> int:
        return signs_seed(self.seed, self.round_)

    def _values(self, payload: Payload) -> Tensor:
        values = values_from_bytes(payload.body, payload.dtype)
        return values.mul_(payload.size / self.kept(payload.size)) if self.unbiased else values


def drawn_positions(seed: int, k: int, d: int) -> npt.NDArray[np.int64]:
    """Sample k distinct positions in [0, d) uniformly from a 64-bit seed, in O(k log k). The result is ascending.

    They are the first k distinct values of `randomness.hashed_places`. For k > d / 2, the d - k dropped positions are sampled.
    """
    if 2 * k > d:
        left = np.ones(d, np.bool_)
        left[drawn_positions(seed, d - k, d)] = False
        return np.flatnonzero(left).astype(np.int64, copy=False)
    places, drawn = hashed_places(seed, d, 0), 0
    while missing := k - places.size:
        places = np.sort(np.concatenate([places, hashed_places(seed, d, missing, drawn)]))
        places = places[np.append(True, places[1:] != places[:-1])]
        drawn += missing
    return places.astype(np.int64)
