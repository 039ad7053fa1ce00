"""Base class of the sparsifiers, and top-k selection."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.ops.columns import Reader, as_doubles, entries_reader, entry_dots
from flwr_robustcomp.compressors.ops.sparse import Entries, accumulate_entries, sparse_products
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import MissingParameterError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Sparsified", "check_sparsity", "check_values", "kept_of", "largest_entries", "require_fits"]


def check_values(values: object) -> None:
    """Raise unless ``values`` can compress a sparsifier's kept entries: it must accept vectors and wrap no compressor."""
    simple = isinstance(values, Compressor) and not values.wants_matrices and values.codec == values.name
    require(simple, "values", values, "a Compressor that is not composed itself")


def check_sparsity(compressor: str, k: int | None, ratio: float | None) -> None:
    """Raise unless exactly one of ``k`` >= 1 and ``ratio`` in (0, 1] is given. ``compressor`` names the class in the error."""
    if k is None and ratio is None:
        raise MissingParameterError("k or ratio", compressor, ratio=0.05)
    require(k is None or ratio is None, "k, ratio", (k, ratio), "given one or the other, not both")
    if k is not None:
        require(isinstance(k, int) and 1 <= k < 2**32, "k", k, "an integer in [1, 2**32)")
    if ratio is not None:
        require(0.0 < ratio <= 1.0, "ratio", ratio, "in (0, 1]")


def require_fits(k: int | None, d: int) -> None:
    """Raise if ``k`` exceeds the vector length d."""
    require(k is None or k <= d, "k", k, f"in [1, {d}], the number of coordinates")


def kept_of(k: int | None, ratio: float | None, d: int) -> int:
    """Return how many of d coordinates to keep: ``k`` if given, else ceil(``ratio`` d), else all."""
    return k if k is not None else math.ceil(ratio * d) if ratio is not None else d


_SAMPLE = 1 << 13
"""Size of the sample from which top-k selection estimates the k-th largest magnitude, to within a few percent."""

_SPARSE = 8
"""Top-k selection uses its shortcut, a magnitude threshold estimated from a sample, only if k <= d / this number."""

Floats = npt.NDArray[np.floating]
Places = npt.NDArray[np.int64]


def largest_entries(x: Floats, k: int) -> Places:
    """Return the ascending positions of the k entries of largest magnitude. Ties go to the lower position.

    x is finite, of shape (d,), and 1 <= k <= d. For a long vector, a threshold estimated from a sample first selects slightly
    more than k candidates. The result does not depend on the sample: if fewer than k pass, all entries are compared.
    """
    if x.size >= 4 * _SAMPLE and k * _SPARSE <= x.size:
        sample = np.abs(x[:: x.size // _SAMPLE])
        share = sample.size * k / x.size
        above = math.ceil(share + 3 * math.sqrt(share)) + 1
        least = np.partition(sample, sample.size - above)[sample.size - above]
        places = np.flatnonzero(np.abs(x) >= least).astype(np.int64)
        if places.size >= k:
            return places[_largest(np.abs(x[places]), k)]
    return _largest(np.abs(x), k)


def _largest(magnitude: Floats, k: int) -> Places:
    """Return the ascending positions of the k largest magnitudes.

    Finding the k-th value and thresholding is several times faster than selecting positions, and breaks ties portably.
    """
    threshold = np.partition(magnitude, magnitude.size - k)[magnitude.size - k]
    above = np.flatnonzero(magnitude > threshold)
    if above.size == k:
        return above.astype(np.int64)
    equal = np.flatnonzero(magnitude == threshold)[: k - above.size]
    return np.sort(np.concatenate([above, equal])).astype(np.int64)


class Sparsified(Compressor):
    """Base class of sparsifiers, which keep k of d entries. Only `decode` builds a dense vector.

    Attributes
    ----------
    k : int, optional
        Number of entries kept.
    ratio : float, optional
        Fraction of entries kept, rounded up. Exactly one of the two is given.
    """

    k: int | None
    ratio: float | None

    sparse: ClassVar[bool] = True

    @abstractmethod
    def entries(self, payload: Payload) -> Entries:
        """Return the ascending positions of the kept entries, and their values in working precision, each of shape (k,)."""

    def kept(self, d: int) -> int:
        """Return the number of entries kept from a vector of d coordinates."""
        return kept_of(self.k, self.ratio, d)

    def check_size(self, d: int) -> None:
        """Raise ValueError if k exceeds d."""
        require_fits(self.k, d)

    def for_part(self, count: int, d: int) -> Compressor:
        """Return the compressor for only ``count`` of d entries. A ``ratio`` then applies to these, and ``k`` is capped."""
        return self._capped(count)

    def _capped(self, count: int) -> Self:
        if self.k is None or self.k <= count:
            return self
        return self._with("k", count)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add each payload's k kept entries, times its weight, to ``out``."""
        accumulate_entries(out, map(self.entries, payloads), weights)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix, computed from the kept entries. ``chosen`` picks runs of 64 entries for an estimate."""
        return sparse_products(self.entries, payloads, [self.kept(p.size) for p in payloads], chosen)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return each payload's inner product with x, using only the kept entries."""
        return entry_dots(map(self.entries, payloads), as_doubles(x))

    def reader(self, payload: Payload) -> Reader:
        """Return a function that decodes a coordinate range from the k kept entries."""
        return entries_reader(*self.entries(payload))

    def decode(self, payload: Payload) -> Tensor:
        """Scatter the kept values into a dense vector of zeros."""
        out = torch.zeros(payload.size, dtype=working_dtype(payload.dtype), device="cpu")
        positions, values = self.entries(payload)
        out.numpy()[positions] = values
        return out.to(payload.dtype)
