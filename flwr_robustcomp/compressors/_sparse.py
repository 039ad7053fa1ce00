"""Base class of the sparsifiers, and top-k selection."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.ops.columns import Reader, entries_reader
from flwr_robustcomp.compressors.ops.products import entry_dots, widened
from flwr_robustcomp.compressors.ops.sparse import Entries, accumulate_entries, sparse_products
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import MissingParameterError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Sparsified", "check_sparsity", "check_values", "kept_of", "largest_entries", "require_fits"]


def check_values(values: object) -> None:
    """Raise unless the kept entries can go through it: a compressor of vectors that sees no round and no shape."""
    simple = isinstance(values, Compressor) and not values.wants_matrices and values.codec == values.name
    require(simple, "values", values, "a Compressor that is not composed itself")


def check_sparsity(compressor: str, k: int | None, ratio: float | None) -> None:
    """Raise unless exactly one of ``k`` >= 1 and ``ratio`` in (0, 1] is given to a class of this name."""
    if k is None and ratio is None:
        raise MissingParameterError("k or ratio", compressor, ratio=0.05)
    require(k is None or ratio is None, "k, ratio", (k, ratio), "given one or the other, not both")
    if k is not None:
        require(isinstance(k, int) and 1 <= k < 2**32, "k", k, "an integer in [1, 2**32)")
    if ratio is not None:
        require(0.0 < ratio <= 1.0, "ratio", ratio, "in (0, 1]")


def require_fits(k: int | None, d: int) -> None:
    """Raise if a count is larger than the vector."""
    require(k is None or k <= d, "k", k, f"in [1, {d}], the number of coordinates")


def kept_of(k: int | None, ratio: float | None, d: int) -> int:
    """Return the number of kept coordinates out of d, at least 1; a share is rounded up."""
    return k if k is not None else math.ceil(ratio * d) if ratio is not None else d


_SAMPLE = 1 << 13
"""Entries that are looked at first: they say within a few percent how large the k-th is."""

_SPARSE = 8
"""From one kept entry in so many on, the others are worth a pass that sorts them out."""

Floats = npt.NDArray[np.floating]
Places = npt.NDArray[np.int64]


def largest_entries(x: Floats, k: int) -> Places:
    """Return the positions of the k entries of largest magnitude, ascending; of equal ones the first count.

    Parameters
    ----------
    x : numpy.ndarray, shape (d,)
        Finite.
    k : int
        In [1, d].

    Notes
    -----
    Of a long vector a sample gives a bound that somewhat more than k entries pass, and only those are compared any further. The
    result does not depend on the sample: where fewer than k pass, all entries are compared.
    """
    if x.size >= 4 * _SAMPLE and k * _SPARSE <= x.size:
        sample = np.abs(x[:: x.size // _SAMPLE])
        share = sample.size * k / x.size
        above = math.ceil(share + 3 * math.sqrt(share)) + 1
        places = _at_least(x, np.partition(sample, sample.size - above)[sample.size - above])
        if places.size >= k:
            return places[_largest(np.abs(x[places]), k)]
    return _largest(np.abs(x), k)


def _largest(magnitude: Floats, k: int) -> Places:
    """Return `largest_entries` of magnitudes.

    Partitioning the magnitudes alone and comparing with the k-th is several times faster than selecting positions, and makes
    the choice among equals the same everywhere.
    """
    threshold = np.partition(magnitude, magnitude.size - k)[magnitude.size - k]
    above = np.flatnonzero(magnitude > threshold)
    if above.size == k:
        return above.astype(np.int64)
    equal = np.flatnonzero(magnitude == threshold)[: k - above.size]
    return np.sort(np.concatenate([above, equal])).astype(np.int64)


def _at_least(x: Floats, least: np.floating) -> Places:
    """Return the places of the entries whose magnitude is at least ``least``, ascending."""
    select = kernels.kernel(f"large_entries_f{8 * x.itemsize}") if x.flags.c_contiguous else None
    if select is None:
        return np.flatnonzero(np.abs(x) >= least).astype(np.int64)
    places, bound = np.empty(x.size, np.int64), np.array([least])  # memory that is not written to costs nothing
    selected = select(kernels.address(x), x.size, kernels.address(bound), kernels.address(places))
    return places[:selected].copy()


class Sparsified(Compressor):
    """A compressor that keeps k entries, by count or as a share of d; only `decode` makes a dense vector.

    Attributes
    ----------
    k : int, optional
        Number of entries kept.
    ratio : float, optional
        Share of entries kept, rounded up. Exactly one of the two is given.
    """

    k: int | None
    ratio: float | None

    sparse: ClassVar[bool] = True

    @abstractmethod
    def entries(self, payload: Payload) -> Entries:
        """Return the ascending positions of the kept entries, and their values in working precision, each of shape (k,)."""

    def kept(self, d: int) -> int:
        """Return k for vectors of d coordinates."""
        return kept_of(self.k, self.ratio, d)

    def check_size(self, d: int) -> None:
        """Ask for d >= k."""
        require_fits(self.k, d)

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add k entries for each payload."""
        accumulate_entries(out, map(self.entries, payloads), weights)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Multiply kept entries; see `sparse_products`."""
        return sparse_products(self.entries, payloads, [self.kept(p.size) for p in payloads], chosen)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Multiply kept entries with those of x."""
        return entry_dots(map(self.entries, payloads), widened(x))

    def reader(self, payload: Payload) -> Reader:
        """Hold the k entries, and look up those of a range."""
        return entries_reader(*self.entries(payload))

    def decode(self, payload: Payload) -> Tensor:
        """Put the values at their positions."""
        out = torch.zeros(payload.size, dtype=working_dtype(payload.dtype))
        positions, values = self.entries(payload)
        out.numpy()[positions] = values
        return out.to(payload.dtype)
