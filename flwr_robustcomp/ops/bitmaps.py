"""The bitmaps of many nodes, which stay in the buffers that they arrived in."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from flwr_robustcomp.ops.namespace import Array, Integers, namespace, pack_bits, unpack_bits


class Bitmaps:
    """k bitmaps of ``size`` bytes each. To select them takes no copy, and no Python call for each.

    Parameters
    ----------
    buffers : sequence of arrays
        Contiguous vectors of bytes on one device. By default each is one bitmap.

    Attributes
    ----------
    source : Bitmaps or None
        The whole buffers, if these bitmaps are `parts` of them.
    owners, offsets : numpy.ndarray, shape (k,)
        If there is a ``source``, the index of each bitmap's buffer, and the byte at which it begins there.
    members : sequence of Bitmaps
        Those that were `joined`, if any.
    notes : dict
        The accelerator's cache.
    """

    owners: Integers
    offsets: Integers
    members: Sequence[Bitmaps] = ()

    def __init__(self, buffers: Sequence[Array]) -> None:
        self.buffers = buffers
        self.size = len(buffers[0])
        self.device = buffers[0].device
        self.source: Bitmaps | None = None
        self.notes: dict[str, Any] = {}

    @classmethod
    def of_bytes(cls, bodies: Sequence[bytes]) -> Bitmaps:
        """Return views of some byte strings."""
        return cls([np.frombuffer(body, np.uint8) for body in bodies])

    @classmethod
    def joined(cls, members: Sequence[Bitmaps]) -> Bitmaps:
        """Return the whole buffers of several, in order, of which to take `parts`."""
        joined = cls([buffer for member in members for buffer in member.buffers])
        joined.members = members
        return joined

    def parts(self, owners: Integers, offsets: Integers, size: int) -> Bitmaps:
        """Return the bitmaps of a ``size`` that begin at these ``offsets`` in the buffers at the indices ``owners``."""
        parts = Bitmaps(self.buffers)
        parts.source = self if self.source is None else self.source
        parts.owners = owners
        parts.offsets = offsets
        parts.size = size
        return parts

    def take(self, which: slice) -> Bitmaps:
        """Return some consecutive bitmaps."""
        if self.source is None:
            return Bitmaps(self.buffers[which])
        return self.parts(self.owners[which], self.offsets[which], self.size)

    def __len__(self) -> int:
        return len(self.buffers if self.source is None else self.owners)

    def __iter__(self) -> Iterator[Array]:
        return self._views(0, self.size)

    def stacked(self, start: int = 0, stop: int | None = None) -> Array:
        """Copy the bytes from ``start`` to ``stop`` of the bitmaps into the rows of a matrix."""
        return namespace(self).stack([*self._views(start, self.size if stop is None else stop)])

    def _views(self, start: int, stop: int) -> Iterator[Array]:
        if self.source is None:
            return (buffer[start:stop] for buffer in self.buffers)
        places = zip(self.owners.tolist(), self.offsets.tolist(), strict=True)
        return (self.buffers[owner][offset + start : offset + stop] for owner, offset in places)


def blocks_in(rows: Array, start: int, size: int, count: int) -> Array:
    """Read ``count`` consecutive blocks of ``size`` bits from each of k stacked bitmaps, beginning at bit ``start``.

    Each block is padded with zeros to whole 64-bit words, so the result has the shape (k, count, 8 ceil(size / 64)).
    """
    k = len(rows)
    part = rows[:, start // 8 : (start + size * count + 7) // 8]
    if start % 8 == 0 and size % 64 == 0:
        return part.reshape(k, count, -1)
    bits = unpack_bits(part)[:, start % 8 :][:, : size * count]
    padded = namespace(rows).zeros((k, count, size + -size % 64), dtype=rows.dtype, device=rows.device)
    padded[..., :size] = bits.reshape(k, count, size)
    return pack_bits(padded)
