"""The base class of sparsifiers, and the inner products and weighted sums of sparse vectors."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.columns import RUN, Reader, as_doubles, entries_reader, entry_dots, runs_of, scale_of
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import MissingParameterError, require

if TYPE_CHECKING:
    from torch import Tensor


Entries = tuple[npt.NDArray[np.int64], npt.NDArray[np.floating]]
"""A sparse vector: the ascending indices of its k stored entries, and their values, each of shape (k,)."""

_GROUP_ENTRIES = 8 << 20  # per group of vectors; two groups are in memory, 64 MB each (96 MB for float64)
_BLOCK_BYTES = 8 << 20  # per densified block of columns; two are in memory

DENSE = 1 / 16
"""Sparse vectors are multiplied in blocks of columns; a block with more than this fraction of non-zeros is made dense."""


@dataclass(frozen=True)
class _Group:
    """A batch of sparse vectors in CSR layout: concatenated positions and values, and each vector's start offset."""

    positions: npt.NDArray[np.uint32]
    values: npt.NDArray[np.floating]
    starts: npt.NDArray[np.int64]

    def __len__(self) -> int:
        return self.starts.size - 1

    def cuts(self, edges: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the CSR offset of each sparse vector's first entry at or after each coordinate in ``edges``, shape (m, n)."""
        bounds = zip(self.starts, self.starts[1:], strict=False)
        return np.stack([a + np.searchsorted(self.positions[a:b], edges) for a, b in bounds])

    def entries(
        self, first: npt.NDArray[np.int64], last: npt.NDArray[np.int64], start: int
    ) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], npt.NDArray[np.float64]]:
        """Return entries ``first[i]:last[i]`` of the CSR arrays, for each vector i, as COO (row, column - start, value)."""
        slices = [slice(a, b) for a, b in zip(first.tolist(), last.tolist(), strict=True)]
        rows = np.repeat(np.arange(len(self)), last - first)
        columns = np.concatenate([self.positions[piece] for piece in slices]).astype(np.int64) - start
        return rows, columns, np.concatenate([self.values[piece] for piece in slices]).astype(np.float64)


def sparse_products(
    read: Callable[[Payload], Entries],
    payloads: Sequence[Payload],
    counts: Sequence[int],
    chosen: npt.NDArray[np.intp] | None,
    *,
    dense: float = DENSE,
) -> npt.NDArray[np.float64]:
    """Return the Gram matrix of m sparse vectors of equal dimension, shape (m, m).

    Parameters
    ----------
    read : callable
        Returns the positions and values of a payload.
    counts : sequence of int, m of them
        The number of stored entries in each payload.
    chosen : numpy.ndarray of int, optional
        The indices of sampled runs of 64 coordinates, from which the matrix is estimated; None for the exact matrix.
    dense : float
        The density above which a block of columns is multiplied as a dense matrix.

    Notes
    -----
    Each block of columns is a sparse-by-dense product, at m multiplications per entry. Vectors are read in groups of bounded
    size, and each group is read again for every later one. So memory holds two groups and two blocks, for any m. Merging sorted
    positions is faster only below a density of 1/1000, and much slower if the supports overlap, as they do for updates.
    """
    m = len(payloads)
    gram = np.zeros((m, m))
    if not m:
        return gram
    d = payloads[0].size
    taken = None if chosen is None else np.isin(np.arange(runs_of(d)), chosen)
    groups = list(_groups(counts))
    for place, rows in enumerate(groups):
        group = _read(read, payloads[rows], taken)
        gram[rows, rows] = _products(group, group, d, dense)
        for before in groups[:place]:
            block = _products(group, _read(read, payloads[before], taken), d, dense)
            gram[rows, before] = block
            gram[before, rows] = block.T
    return gram * scale_of(d, chosen)


def _groups(counts: Sequence[int]) -> Iterator[slice]:
    """Yield slices that batch sparse vectors with ``counts`` entries; a batch has at most 2^23 entries, or just one vector."""
    start = total = 0
    for i, count in enumerate(counts):
        if i > start and total + count > _GROUP_ENTRIES:
            yield slice(start, i)
            start, total = i, 0
        total += count
    yield slice(start, len(counts))


def _read(read: Callable[[Payload], Entries], payloads: Sequence[Payload], taken: npt.NDArray[np.bool_] | None) -> _Group:
    parts = []
    for payload in payloads:
        positions, values = _chosen(*read(payload), taken)
        parts.append((positions.astype(np.uint32), values))  # no codec has more than 2**32 coordinates
    starts = np.cumsum([0, *(positions.size for positions, _ in parts)])
    return _Group(np.concatenate([p for p, _ in parts]), np.concatenate([v for _, v in parts]), starts)


def _chosen(positions: npt.NDArray[np.int64], values: npt.NDArray[np.floating], taken: npt.NDArray[np.bool_] | None) -> Entries:
    if taken is None:
        return positions, values
    inside = taken[positions // RUN]
    return positions[inside], values[inside]


def _products(a: _Group, b: _Group, d: int, dense: float) -> npt.NDArray[np.float64]:
    """Return the float64 inner products between two batches of sparse vectors; exactly symmetric if ``a`` is ``b``.

    d is their dimension. A block of columns whose density is above ``dense`` is multiplied as a dense matrix.
    """
    width = min(d, max(RUN, _BLOCK_BYTES // (8 * max(len(a), len(b)))))
    edges = np.arange(0, d + width, width)
    cuts = a.cuts(edges)
    b_cuts = cuts if a is b else b.cuts(edges)
    out = torch.zeros(len(a), len(b), dtype=torch.float64, device="cpu")
    right = torch.zeros(width, len(b), dtype=torch.float64, device="cpu")
    for i, start in enumerate(edges[:-1].tolist()):
        rows, columns, values = left = a.entries(cuts[:, i], cuts[:, i + 1], start)
        b_entries = left if a is b else b.entries(b_cuts[:, i], b_cuts[:, i + 1], start)
        if not rows.size or not b_entries[0].size:
            continue
        place = b_entries[1], b_entries[0]
        right.numpy()[place] = b_entries[2]
        if rows.size <= dense * len(a) * width:
            index = torch.from_numpy(np.stack([rows, columns]))
            shape = (len(a), width)
            sparse = torch.sparse_coo_tensor(
                index, torch.from_numpy(values), shape, is_coalesced=True, check_invariants=False, device="cpu"
            )
            out += torch.sparse.mm(sparse, right)
        elif a is b:
            out.addmm_(right.T, right)
        else:
            block = torch.zeros(len(a), width, dtype=torch.float64, device="cpu")
            block.numpy()[rows, columns] = values
            out.addmm_(block, right)
        right.numpy()[place] = 0.0
    gram: npt.NDArray[np.float64] = out.numpy()
    # Sums of the same products in another order differ in the last place; a + b = b + a makes the matrix symmetric.
    return (gram + gram.T) / 2 if a is b else gram


def accumulate_entries(out: Tensor, entries: Iterable[Entries], weights: Sequence[float]) -> None:
    """Add the weighted sum of m sparse vectors to ``out`` in place, reading one vector at a time.

    ``out`` is a contiguous float32 or float64 CPU tensor, shape (d,). Each vector's positions must be distinct and below d.
    Vectors are added in order, and each product and sum is rounded to the dtype of ``out``, so every processor gives the same
    bits.
    """
    target: npt.NDArray[np.floating] = out.numpy()
    for (positions, values), weight in zip(entries, np.asarray(weights, target.dtype), strict=True):
        target[positions] += weight * values.astype(target.dtype, copy=False)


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
