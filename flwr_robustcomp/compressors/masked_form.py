"""The packed form of `MaskedDrive`: a payload of `Drive` without what untouched rows would cost.

    header: that of Drive | bytes of the mask | whether sparse chunks travel as entries
    body:   mask | scales of the chunks that are sent | their signs | entries of the sparse chunks

The mask says which `segments` are touched. A chunk without any is left out. A full chunk of which at most a fifth is touched
is *sparse*, as most of an embedding table is. Its 4096 signs would cost far more than its entries. So these entries travel
instead, at four bits each, and whoever reads them computes the signs. That arithmetic is exact on every processor: the client
knows what the server will find, and error feedback accounts for both roundings.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.bits import pack_bits, packed_size, padding_is_zero, unpack_bits, view_bytes
from flwr_robustcomp.compressors.drive import Drive
from flwr_robustcomp.compressors.eden import Eden
from flwr_robustcomp.compressors.norms import array_norm
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.compressors.positions import read_positions, write_positions
from flwr_robustcomp.compressors.rotated import COMFORTABLE
from flwr_robustcomp.compressors.rotated_signs import pack_blocks
from flwr_robustcomp.compressors.rotation import MAX_BLOCK, block_sizes
from flwr_robustcomp.compressors.segments import Mask, Segments
from flwr_robustcomp.compressors.sums import squares
from flwr_robustcomp.compressors.values import as_numpy, values_in_bytes
from flwr_robustcomp.errors import WireError

__all__ = ["HEADER", "MaskedForm"]

HEADER = Drive.header + "I?"

_SPARSE = MAX_BLOCK // 5
"""The most touched coordinates of a sparse chunk."""

_BATCH = 128
"""Sparse chunks that are written out at a time: 2 MiB in single precision."""

_COUNT = struct.Struct("<I")
_SIGN_BYTES = MAX_BLOCK // 8

Bytes = npt.NDArray[np.uint8]
Floats = npt.NDArray[np.floating]
Integers = npt.NDArray[np.int64]


@dataclass(frozen=True)
class MaskedForm:
    """Writes and reads the form for one vector of a model, with the `Drive` of one round."""

    drive: Drive
    segments: Segments
    dtype: torch.dtype

    def write(self, x: Floats, touched: Mask, full: Payload) -> tuple[Scalars, bytes]:
        """Pack x, shape (d,) in working precision, given its touched segments and its payload of `Drive`."""
        occupancy = self.segments.occupancy(touched)
        sent, sparse = occupancy > 0, self._sparse(occupancy)
        entries = self._entries(x, touched, sparse) if sparse.size else b""
        if entries:
            sent[sparse] = False
        mask = _write_mask(touched)
        tables = [table[chosen].tobytes() for table, chosen in self._tables(view_bytes(full.body), sent)]
        return (*full.scalars, len(mask), bool(entries)), b"".join([mask, *tables, entries])

    def touched(self, payload: Payload) -> Mask:
        """Return the segments that a payload touches; `WireError` unless its mask is in its one form."""
        if (length := int(payload.scalars[3])) > len(payload.body):
            raise WireError(f"the mask must be at most {len(payload.body)} bytes, got {length}")
        return _read_mask(payload.body[:length], len(self.segments))

    def expand(self, payload: Payload, touched: Mask) -> Payload:
        """Return the payload of `Drive` that a payload stands for, still to be checked; `WireError` if there is none."""
        *scalars, length, has_entries = payload.scalars
        rest, occupancy = payload.body[int(length) :], self.segments.occupancy(touched)
        size = self.drive.body_size(payload.size, self.dtype)
        if len(rest) == size and not has_entries and occupancy.all():  # nothing is left out, so nothing is copied
            return Payload(payload.shape, self.dtype, tuple(scalars), rest)
        sent, sparse = occupancy > 0, self._sparse(occupancy)
        if has_entries:
            sent[sparse] = False
        body = self._zero_vector(size)
        tables = self._tables(body, sent)
        for table, chosen in tables:
            shape = (np.count_nonzero(chosen), table.shape[1])
            if len(rest) < (count := shape[0] * shape[1]):
                raise WireError("the chunks that the mask announces are truncated")
            table[chosen], rest = view_bytes(rest[:count]).reshape(shape), rest[count:]
        if has_entries:
            (scales, _), _, (signs, _), _ = tables
            entries = self._read_entries(rest, int(occupancy[sparse].sum()))
            for chunks, bitmaps, factors in self._signs_of(entries, touched, sparse):
                scales[chunks], signs[chunks] = np.asarray(values_in_bytes(factors)).reshape(chunks.size, -1), bitmaps
        elif len(rest):
            raise WireError(f"{len(rest)} bytes too many")
        return Payload(payload.shape, self.dtype, tuple(scalars), cast("bytes", memoryview(body.tobytes())))

    @property
    def _d(self) -> int:
        return int(self.segments.edges[-1])

    @property
    def _entry_coder(self) -> Eden:
        return Eden(bits=4, seed=self.drive.seed ^ 1).for_round(self.drive.round_)  # a rotation independent of Drive's

    @property
    def _largest_scale(self) -> float:
        return torch.finfo(self.dtype).max / math.sqrt(MAX_BLOCK)

    def _sparse(self, occupancy: Integers) -> Integers:
        full = occupancy[: self._d // MAX_BLOCK]
        return np.flatnonzero((full > 0) & (full <= _SPARSE))

    def _zero_vector(self, size: int) -> Bytes:
        """Return the body of `Drive` for zeros: no scales, positive signs, no padding."""
        body = np.full(size, 0xFF, np.uint8)
        body[: size - packed_size(self._d)] = 0
        body[-1] >>= -self._d % 8
        return body

    def _tables(self, body: Bytes, sent: Mask) -> list[tuple[Bytes, Mask]]:
        """Return views of a body of `Drive` with a row for each chunk, and the rows that are sent.

        They are the scales of the full chunks, those of the last chunk, and the signs of both.
        """
        full, width = self._d // MAX_BLOCK, self.dtype.itemsize
        first_sign = len(block_sizes(self._d)) * width
        scales, signs = body[:first_sign], body[first_sign:]
        return [
            (scales[: full * width].reshape(full, width), sent[:full]),
            (scales[None, full * width :], sent[-1:]),
            (signs[: full * _SIGN_BYTES].reshape(full, _SIGN_BYTES), sent[:full]),
            (signs[None, full * _SIGN_BYTES :], sent[-1:]),
        ]

    def _entries(self, x: Floats, touched: Mask, sparse: Integers) -> bytes:
        """Pack the touched entries of the sparse chunks; nothing where computing their signs could overflow."""
        entries = self.segments.runs(touched & np.isin(self.segments.chunks, sparse)).gather(x)
        fits = array_norm(entries) < min(COMFORTABLE[1], self._largest_scale / 2)
        return self._entry_coder.compress(torch.from_numpy(entries)).body if fits else b""

    def _read_entries(self, data: bytes, count: int) -> Floats:
        coder, dtype = self._entry_coder, working_dtype(self.dtype)
        if not count or len(data) != coder.body_size(count, dtype):
            raise WireError(f"{len(data)} bytes are not the {count} entries of the sparse chunks")
        payload = Payload((count,), dtype, (coder.seed, coder.round_, coder.bits), data)
        coder.check(payload)
        return as_numpy(coder.decode(payload))

    def _signs_of(self, entries: Floats, touched: Mask, sparse: Integers) -> Iterator[tuple[Integers, Bytes, Tensor]]:
        """Yield batches of sparse chunks: their numbers, their signs and their scales."""
        room = np.zeros(min(_BATCH, sparse.size) * MAX_BLOCK, entries.dtype)
        for start in range(0, sparse.size, _BATCH):
            chunks = sparse[start : start + _BATCH]
            runs = self.segments.runs_in(touched, chunks)
            runs.scatter(room, entries)
            bitmaps, exact = self._quantise(room.reshape(-1, MAX_BLOCK)[: chunks.size], chunks)
            runs.clear(room)
            if not exact.max() <= self._largest_scale:
                raise WireError(f"a sparse chunk overflows {self.dtype}")
            scales, entries = torch.from_numpy(exact).to(self.dtype), entries[runs.size :]
            bitmaps[as_numpy(scales) == 0] = 0xFF
            yield chunks, bitmaps, scales

    def _quantise(self, blocks: Floats, chunks: Integers) -> tuple[Bytes, npt.NDArray[np.float64]]:
        """Return the signs and scales of `Drive` for full chunks, shape (k, MAX_BLOCK)."""
        with np.errstate(over="ignore", invalid="ignore"):
            bitmaps, sums = pack_blocks(blocks, chunks, self.drive.seed, self.drive.round_)
            return bitmaps, squares(blocks) / np.where(sums > 0, sums, 1.0) if self.drive.unbiased_scale else sums / MAX_BLOCK


def _write_mask(touched: Mask) -> bytes:
    """Write a bit for each segment; or the places where the mask changes, if they are few, as with frozen arrays."""
    changes = np.flatnonzero(np.diff(touched, prepend=True))
    if _is_bitmap(changes.size, touched.size):
        return pack_bits(touched)
    return _COUNT.pack(changes.size) + write_positions(changes, touched.size, "entropy")


def _is_bitmap(changes: int, n: int) -> bool:
    """Whether a mask is written as bits; otherwise it is shorter than they are, so that its length tells its form."""
    return _COUNT.size + 1 + packed_size(changes, n.bit_length()) >= packed_size(n)


def _read_mask(data: bytes, n: int) -> Mask:
    if len(data) == packed_size(n):
        touched = unpack_bits(data, n).view(np.bool_)
        changes = int(np.count_nonzero(touched[1:] != touched[:-1])) + (not touched[0])
        if changes and _is_bitmap(changes, n) and padding_is_zero(data, n):
            return touched
    elif len(data) > _COUNT.size and (changes := _COUNT.unpack_from(data)[0]) and not _is_bitmap(changes, n):
        flips = np.zeros(n, np.bool_)
        flips[read_positions(data[_COUNT.size :], changes, n, "entropy")] = True
        return np.asarray(~np.logical_xor.accumulate(flips))
    raise WireError(f"the mask must leave out some of {n} segments, in its one form")
