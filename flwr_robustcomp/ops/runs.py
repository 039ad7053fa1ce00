"""Copies and tests of runs of neighbouring entries, such as the rows of a model's arrays in its flat vector."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import numpy as np

from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.namespace import Array, Floats, Integers, Mask, namespace


@dataclass(frozen=True)
class Runs:
    """Disjoint index ranges of a contiguous vector, given by their start offsets and lengths."""

    starts: Integers
    lengths: Integers

    @functools.cached_property
    def size(self) -> int:
        """The total number of coordinates in the ranges."""
        return int(self.lengths.sum())

    def gather(self, x: Array) -> Array:
        """Return the entries of x in these ranges, concatenated."""
        entries = namespace(x).empty(self.size, dtype=x.dtype, device=x.device)
        _copy_runs(entries, self._offsets, x, self.starts, self.lengths)
        return entries

    def scatter(self, out: Array, entries: Array) -> None:
        """Write entries of the same dtype into these ranges; the inverse of `gather`."""
        _copy_runs(out, self.starts, entries, self._offsets, self.lengths)

    def clear(self, out: Array) -> None:
        """Write zeros into these ranges."""
        _copy_runs(out, self.starts, None, self.starts, self.lengths)

    @functools.cached_property
    def _offsets(self) -> Integers:
        return np.cumsum(self.lengths) - self.lengths


@accelerator.copy_runs
def _copy_runs(target: Array, to: Integers, source: Array | None, from_: Integers, lengths: Integers) -> None:
    for a, b, length in zip(to.tolist(), from_.tolist(), lengths.tolist(), strict=True):
        target[a : a + length] = 0 if source is None else source[b : b + length]


@accelerator.any_in_runs
def any_in_runs(x: Floats, starts: Integers, lengths: Integers) -> Mask:
    """Return whether each of the runs that tile a contiguous NumPy vector has an entry that is not zero."""
    return np.asarray(np.logical_or.reduceat(x != 0, starts))
