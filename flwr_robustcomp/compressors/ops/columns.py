"""Packed vectors as a rule by coordinates sees them: one coordinate of all vectors after the other."""

from __future__ import annotations

import contextlib
import mmap
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from io import BufferedRandom
from typing import TYPE_CHECKING, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.values import as_numpy, values_in_bytes, values_view
from flwr_robustcomp.compressors.payload import Payload, working_dtype

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Columns", "Reader", "Signs", "aligned", "column_blocks", "decoded_rows", "entries_reader", "fits_a_block"]

_BLOCK_BYTES = 32 << 20  # of a block of columns, of which a rule makes another of the same size

Bytes = npt.NDArray[np.uint8]

Reader = Callable[[int, int], npt.NDArray[np.floating]]
"""(start, stop) -> these entries of one vector, in working precision; not to be written to. Threads may share it."""


@dataclass(frozen=True)
class Signs:
    r"""m vectors whose entries are -c, 0 and c, with a scale c >= 0 for each vector and block of coordinates.

    Attributes
    ----------
    scales : numpy.ndarray, shape (m, n), float64
        Of n blocks.
    sizes : sequence of int, n of them
        Coordinates of the blocks, which lie end to end.
    plus : sequence of bytes, m of them
        Bitmaps of the entries that are c, ceil(d / 8) bytes each.
    minus : sequence of bytes, optional
        Bitmaps of those that are -c; by default all others are, and the padding bits say nothing.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import L1Sign
    >>> Q = L1Sign()
    >>> signs = Q.columns([Q.compress(torch.tensor([1.0, -3.0, 2.0]))]).signs
    >>> signs.scales.tolist(), signs.plus
    ([[2.0]], [b'\x05'])
    """

    scales: npt.NDArray[np.float64]
    sizes: Sequence[int]
    plus: Sequence[bytes]
    minus: Sequence[bytes] | None = None


@dataclass(frozen=True)
class Columns:
    """m packed vectors, in a basis that all of them share: the model's own, or the rotated one of a round.

    Attributes
    ----------
    payloads : sequence of Payload, m of them
        The vectors.
    size : int
        Coordinates in the shared basis, d' <= d.
    rows : callable
        (k payloads) -> Tensor of shape (k, d'), the vectors in the shared basis, in their own dtype.
    to_model : callable, optional
        (vector, shape (d',)) -> the same in the model's own basis, shape (d,); by default the basis is the model's.
    signs : Signs or None
        The vectors as scaled signs, where they are that.

    Notes
    -----
    A rule by coordinates depends on the basis. In a rotated one an entry is a mixture of a block of the model's weights.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Identity
    >>> Q = Identity()
    >>> columns = Q.columns([Q.compress(torch.tensor([1.0, 2.0])), Q.compress(torch.tensor([3.0, 4.0]))])
    >>> [(start, block.tolist()) for start, block in columns.blocks()]
    [(0, [[1.0, 2.0], [3.0, 4.0]])]
    """

    payloads: Sequence[Payload]
    size: int
    rows: Callable[[Sequence[Payload]], Tensor]
    to_model: Callable[[Tensor], Tensor] | None = None
    signs: Signs | None = None

    def __len__(self) -> int:
        return len(self.payloads)

    def in_model(self, vector: Tensor) -> Tensor:
        """Return a vector of the shared basis, shape (d',), in the model's own, shape (d,)."""
        return vector if self.to_model is None else self.to_model(vector)

    def blocks(self) -> Iterator[tuple[int, Tensor]]:
        """Yield a first coordinate and a block of columns from there, shape (m, c) in working precision, up to the last.

        See `column_blocks`.
        """
        return column_blocks(self.rows, self.payloads, self.size)


def column_blocks(
    decode: Callable[[Sequence[Payload]], Tensor], payloads: Sequence[Payload], size: int
) -> Iterator[tuple[int, Tensor]]:
    """Yield blocks of columns of m decoded vectors of ``size`` entries, each with its first coordinate, in working precision.

    Memory is that of one vector and one block of 32 MiB, whatever m. Each vector is decoded once: where all of them do not fit
    into a block, they wait in a temporary file. Only without room for that file is a vector decoded again for every block.
    """
    m, dtype = len(payloads), working_dtype(payloads[0].dtype)
    width = max(64, _BLOCK_BYTES // (dtype.itemsize * m))
    if width >= size:
        yield 0, decode(payloads).to(dtype)
        return
    with _spooled((decode([payload])[0].to(dtype) for payload in payloads), m * size * dtype.itemsize) as file:
        for start in range(0, size, width):
            block = torch.empty(m, min(width, size - start), dtype=dtype)
            for i, payload in enumerate(payloads):
                if file is None:
                    block[i] = decode([payload])[0, start : start + width]
                else:
                    file.seek((i * size + start) * dtype.itemsize)
                    file.readinto(cast("memoryview", block[i].numpy()))
            yield start, block


def aligned(read: Reader, unit: int, d: int) -> Reader:
    """Return a reader of any range, given one whose ranges begin at a multiple of ``unit``, and end at one or at d."""

    def widened(start: int, stop: int) -> npt.NDArray[np.floating]:
        first = start - start % unit
        return read(first, min(d, stop + -stop % unit))[start - first : stop - first]

    return widened


def entries_reader(positions: npt.NDArray[np.int64], values: npt.NDArray[np.floating]) -> Reader:
    """Return a reader of the vector with these values at ascending positions, and zeros elsewhere."""

    def read(start: int, stop: int) -> npt.NDArray[np.floating]:
        out, inside = np.zeros(stop - start, values.dtype), slice(*positions.searchsorted([start, stop]))
        out[positions[inside] - start] = values[inside]
        return out

    return read


def fits_a_block(payloads: Sequence[Payload]) -> bool:
    """Whether all of these vectors together take at most 32 MiB when they are decoded."""
    return sum(payload.size * max(4, payload.dtype.itemsize) for payload in payloads) <= _BLOCK_BYTES


def decoded_rows(decode: Callable[[Payload], Tensor], payloads: Sequence[Payload]) -> list[npt.NDArray[np.floating]]:
    """Return m decoded vectors in working precision. Beyond 32 MiB they are views of a temporary file, if it has room."""
    if not fits_a_block(payloads):
        dtype = working_dtype(payloads[0].dtype)
        size = len(payloads) * payloads[0].size * dtype.itemsize
        with _spooled((decode(payload).to(dtype) for payload in payloads), size) as file:
            if file is not None:
                mapped = mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ)
                return list(values_view(cast("bytes", mapped), dtype).reshape(len(payloads), -1))
    return [as_numpy(decode(payload)) for payload in payloads]


@contextlib.contextmanager
def _spooled(rows: Iterable[Tensor], size: int) -> Iterator[BufferedRandom | None]:
    """Write rows of ``size`` bytes in all to a temporary file; None if that fails, or would take half of the free space."""
    file, written = None, False
    try:
        with contextlib.suppress(OSError):
            if 2 * size < shutil.disk_usage(tempfile.gettempdir()).free:
                file = tempfile.TemporaryFile(prefix="robustcomp-")
                file.writelines(map(values_in_bytes, rows))
                file.flush()
                written = True
        yield file if written else None
    finally:
        if file is not None:
            with contextlib.suppress(OSError):  # closing tries once more to write what did not fit
                file.close()
