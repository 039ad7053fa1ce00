"""Compressed vectors as the rows of a matrix that is read a few columns at a time, and their inner products.

Coordinate-wise aggregation rules take these columns. Inner products are added up over them, either exactly or as an estimate
from a sample of the coordinates.
"""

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
from flwr_robustcomp.compressors.coding.bits import count_bits, words_at
from flwr_robustcomp.compressors.coding.masks import Doubles
from flwr_robustcomp.compressors.coding.values import BAND, as_numpy, values_in_bytes, values_view
from flwr_robustcomp.compressors.payload import Payload, dtype_name, working_dtype, working_name
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.norms import total
from flwr_robustcomp.ops.signs import gram

if TYPE_CHECKING:
    from torch import Tensor


# -- columns -------------------------------------------------------------------------------------------------------------------

_BLOCK_BYTES = 32 << 20  # per block of columns; a rule allocates a second block of this size

NARROWEST = 1 << 14
"""Updates are decoded in coordinate ranges aligned to multiples of this, so that entropy decoding can start at each range."""

Bytes = npt.NDArray[np.uint8]

Reader = Callable[[int, int], npt.NDArray[np.floating]]
"""A thread-safe function (start, stop) -> that slice of one decoded vector, in float32 or float64. Do not modify the slice."""


@dataclass(frozen=True)
class Signs:
    r"""A batch of m bit-packed sign or ternary vectors: entries are -c, 0 or c, with a scale c >= 0 per block of coordinates.

    Attributes
    ----------
    scales : numpy.ndarray, shape (m, n), float64
        The scale of each vector in each of the n blocks.
    sizes : sequence of int, n of them
        The sizes of the consecutive blocks.
    plus : sequence of bytes, m of them
        Bitmaps of the entries that are c, ceil(d / 8) bytes each.
    minus : sequence of bytes, optional
        Bitmaps of the entries that are -c. By default all other entries are -c, and padding bits are ignored.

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
    """m compressed updates, viewed as the rows of a matrix that coordinate-wise rules read a few columns at a time.

    All rows share one basis: the model's own, or the round's random rotation of it.

    Attributes
    ----------
    payloads : sequence of Payload, m of them
        The vectors.
    size : int
        Coordinates in the shared basis, d' <= d.
    rows : callable
        Decodes k payloads to a tensor of shape (k, d') in the shared basis, in the payloads' dtype.
    to_model : callable, optional
        Maps a vector of shape (d',) to the model's basis, shape (d,); by default the identity.
    signs : Signs or None
        The vectors as scaled signs, if the codec is sign-based.
    reader : callable, optional
        Like `Compressor.reader`, in the shared basis. With it, large vectors need no temporary file.

    Notes
    -----
    A coordinate-wise rule depends on the basis. In a rotated basis, each entry mixes a block of the model's weights.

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
    reader: Callable[[Payload], Reader | None] | None = None

    def __len__(self) -> int:
        return len(self.payloads)

    def in_model(self, vector: Tensor) -> Tensor:
        """Convert an aggregate from the compressed updates' basis, which may be rotated, to the model's basis, shape (d,)."""
        return vector if self.to_model is None else self.to_model(vector)

    def blocks(self) -> Iterator[tuple[int, Tensor]]:
        """Decode the m vectors c coordinates at a time; yield (first coordinate, float32/64 tensor of shape (m, c))."""
        dtype = self.payloads[0].dtype
        width = min(_block_width(len(self), dtype), max(NARROWEST, BAND // len(self))) // NARROWEST * NARROWEST
        if self.reader is not None and 0 < width < self.size:
            readers = [read for read in map(self.reader, self.payloads) if read is not None]
            if len(readers) == len(self):
                return _read_blocks(readers, self.size, width, dtype)
        return column_blocks(self.rows, self.payloads, self.size)


def _block_width(m: int, dtype: torch.dtype) -> int:
    return max(64, _BLOCK_BYTES // (working_dtype(dtype).itemsize * m))


def _read_blocks(readers: Sequence[Reader], size: int, width: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
    """Like `column_blocks`, for vectors of a ``dtype`` that can be decoded in ranges."""
    for start in range(0, size, width):
        stop = min(start + width, size)
        block = np.empty((len(readers), stop - start), working_name(dtype_name(dtype)))
        for row, read in zip(block, readers, strict=True):
            row[:] = read_rounded(read, dtype, start, stop)
        yield start, torch.from_numpy(block)


def column_blocks(
    decode: Callable[[Sequence[Payload]], Tensor], payloads: Sequence[Payload], size: int
) -> Iterator[tuple[int, Tensor]]:
    """Decode m vectors of ``size`` entries, c coordinates at a time; yield (first coordinate, (m, c) float32/64 tensor).

    Memory use is one vector plus one 32 MiB block, for any m. Vectors that do not fit in one block are decoded once and spooled
    to a temporary file. Without disk space for that, they are decoded again for every block.
    """
    m, dtype = len(payloads), working_dtype(payloads[0].dtype)
    width = _block_width(m, dtype)
    if width >= size:
        yield 0, decode(payloads).to(dtype)
        return
    with _spooled((decode([payload])[0].to(dtype) for payload in payloads), m * size * dtype.itemsize) as file:
        for start in range(0, size, width):
            block = torch.empty(m, min(width, size - start), dtype=dtype, device="cpu")
            for i, payload in enumerate(payloads):
                if file is None:
                    block[i] = decode([payload])[0, start : start + width]
                else:
                    file.seek((i * size + start) * dtype.itemsize)
                    file.readinto(cast("memoryview", block[i].numpy()))
            yield start, block


def aligned(read: Reader, unit: int, d: int) -> Reader:
    """Wrap ``read(start, stop)``, which slices a length-d vector only at multiples of ``unit`` or d, to accept any bounds."""

    def read_any(start: int, stop: int) -> npt.NDArray[np.floating]:
        first = start - start % unit
        return read(first, min(d, stop + -stop % unit))[start - first : stop - first]

    return read_any


def read_rounded(read: Reader, dtype: torch.dtype, start: int, stop: int) -> npt.NDArray[np.floating]:
    """Read a range, and round it to the payload's ``dtype``, which a reader need not do."""
    values = read(start, stop)
    return values if dtype.itemsize >= 4 else as_numpy(torch.tensor(values, dtype=dtype, device="cpu"))


def entries_reader(positions: npt.NDArray[np.int64], values: npt.NDArray[np.floating]) -> Reader:
    """Return a function that reads dense slices of the sparse vector with these ascending positions and values."""

    def read(start: int, stop: int) -> npt.NDArray[np.floating]:
        out, inside = np.zeros(stop - start, values.dtype), slice(*positions.searchsorted([start, stop]))
        out[positions[inside] - start] = values[inside]
        return out

    return read


def fits_a_block(payloads: Sequence[Payload]) -> bool:
    """Whether all of these vectors together take at most 32 MiB when they are decoded."""
    return sum(payload.size * max(4, payload.dtype.itemsize) for payload in payloads) <= _BLOCK_BYTES


def decoded_rows(decode: Callable[[Payload], Tensor], payloads: Sequence[Payload]) -> list[npt.NDArray[np.floating]]:
    """Decode m vectors to float32 or float64. Above 32 MiB they are memory-mapped from a temporary file, if space allows."""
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
    """Yield a temporary file holding ``rows``, or None if writing fails or ``size`` bytes would take half the free disk."""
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


# -- inner products ------------------------------------------------------------------------------------------------------------

_DOT_COLUMNS = 1 << 16
"""The number of coordinates converted to float64 at a time in a dot product."""


def as_doubles(x: Tensor) -> Doubles:
    """Flatten a tensor to a float64 array, sharing memory if it is already float64 on the CPU."""
    return as_numpy(x.detach().cpu().reshape(-1)).astype(np.float64, copy=False)


def dense_dots(rows: Iterable[npt.NDArray[np.floating]], x: Doubles) -> Doubles:
    """Return the inner products of m vectors with x, in double precision; one vector is in memory at a time."""
    products = []
    for row in rows:
        parts = (slice(start, start + _DOT_COLUMNS) for start in range(0, x.size, _DOT_COLUMNS))
        products.append(sum(float(row[part].astype(np.float64, copy=False) @ x[part]) for part in parts))
    return np.array(products, np.float64)


def entry_dots(entries: Iterable[tuple[npt.NDArray[np.int64], npt.NDArray[np.floating]]], x: Doubles) -> Doubles:
    """Return the inner product of each of m sparse vectors with x, shape (m,), from pairs of positions and values."""
    return np.array([float(values.astype(np.float64) @ x[positions]) for positions, values in entries], np.float64)


RUN = 64
"""To estimate a Gram matrix, coordinates are sampled in runs of this many consecutive ones; their signs fill one uint64."""

_COLUMNS = 1 << 15


def runs_of(d: int) -> int:
    """Return ceil(d / 64), the number of 64-coordinate runs in a vector; a Gram matrix is estimated from a sample of them."""
    return -(-d // RUN)


def scale_of(d: int, chosen: npt.NDArray[np.intp] | None) -> float:
    """Return the factor that scales an inner product over sampled coordinates up to an estimate over all d.

    ``chosen`` holds the indices of the sampled runs of 64 coordinates. None means no sampling, and gives 1.
    """
    return 1.0 if chosen is None else runs_of(d) / chosen.size


def energies_of_runs(x: Tensor, chosen: npt.NDArray[np.intp]) -> npt.NDArray[np.float64]:
    """Cut x into runs of 64 coordinates, and return the squared l2 norm of each run whose index is in ``chosen``."""
    padded = torch.nn.functional.pad(x, (0, -x.numel() % RUN)).reshape(-1, RUN)[torch.from_numpy(chosen)]  # (s, 64)
    return total(np.square(padded.T.double().numpy()))  # in a fixed order, since this decides which updates are kept


def dense_products(
    decode: Callable[[Sequence[Payload]], Tensor], payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None
) -> npt.NDArray[np.float64]:
    """Return the (m, m) Gram matrix of m payloads: exact, or estimated from the ``chosen`` runs of 64 coordinates if given.

    Each payload is decoded once, and memory does not grow with m (`column_blocks`). The products run in BLAS, so two machines
    agree to rounding, and not bit for bit. Symmetry is exact everywhere.
    """
    if not payloads:
        return np.zeros((0, 0))
    d = payloads[0].size
    size = d if chosen is None else int(np.minimum(RUN, d - chosen * RUN).sum())
    return decoded_products(lambda some: _runs(decode(some), chosen), payloads, size) * scale_of(d, chosen)


def decoded_products(
    decode: Callable[[Sequence[Payload]], Tensor], payloads: Sequence[Payload], size: int
) -> npt.NDArray[np.float64]:
    """Return the float64 Gram matrix of m >= 1 payloads, each of which decodes to ``size`` entries."""
    gram = torch.zeros(len(payloads), len(payloads), dtype=torch.float64, device="cpu")
    for _, block in column_blocks(decode, payloads, size):
        for columns in torch.split(block, _COLUMNS, dim=1):
            wide = columns.double()
            gram.addmm_(wide, wide.T)
    # Some processors' kernels add up the two triangles in different orders; a + b = b + a is the same number for both.
    return ((gram + gram.T) / 2).numpy()


def _runs(rows: Tensor, chosen: npt.NDArray[np.intp] | None) -> Tensor:
    """Cut the columns of ``rows`` into runs of 64, and keep the runs whose indices are in ``chosen``; all for None."""
    if chosen is None:
        return rows
    index = (chosen[:, None] * RUN + np.arange(RUN)).reshape(-1)
    return rows[:, torch.from_numpy(index[index < rows.shape[1]])]


def sign_products(signs: Signs, chosen: npt.NDArray[np.intp] | None = None, *, rows: int | None = None) -> Doubles:
    """Return the symmetric float64 Gram matrix of m scaled sign vectors, shape (m, m).

    Parameters
    ----------
    chosen : numpy.ndarray of int, optional
        The indices of sampled runs of 64 coordinates, from which the matrix is estimated. By default it is exact.
    rows : int, optional
        Compute only the first ``rows`` rows and columns; the other entries are undefined.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.columns import Signs, sign_products
    >>> sign_products(Signs(np.array([[1.0], [2.0]]), [3], [bytes([0b111]), bytes([0b110])])).tolist()
    [[3.0, 2.0], [2.0, 12.0]]
    """
    if chosen is not None:
        return sign_products(_at_runs(signs, chosen), rows=rows) * scale_of(sum(signs.sizes), chosen)
    minus = None if signs.minus is None else Bitmaps.of_bytes(signs.minus)
    return gram(Bitmaps.of_bytes(signs.plus), minus, signs.scales, signs.sizes, rows)


def _at_runs(signs: Signs, chosen: npt.NDArray[np.intp]) -> Signs:
    """Cut the sign vectors into runs of 64 coordinates, and keep those with indices in ``chosen``, in ascending order."""
    d, begins, runs = sum(signs.sizes), np.cumsum([0, *signs.sizes[:-1]]), np.sort(chosen)
    edges = np.union1d(runs * RUN, begins[np.isin(begins // RUN, runs)])  # starts of the sampled parts of blocks
    stops = np.minimum(np.append(edges[1:], d), (edges // RUN + 1) * RUN)
    blocks = np.searchsorted(begins, edges, side="right") - 1
    first = np.flatnonzero(np.diff(blocks, prepend=-1))
    plus, minus = (None if side is None else [words_at(body, runs) for body in side] for side in (signs.plus, signs.minus))
    return Signs(signs.scales[:, blocks[first]], np.add.reduceat(stops - edges, first).tolist(), plus or [], minus)


# -- counts of signs -----------------------------------------------------------------------------------------------------------

SignCounts = tuple[int, int, int]
"""The numbers of (negative, zero, positive) entries in a vector; -0.0 counts as zero."""


def dense_counts(values: Tensor) -> SignCounts:
    """Count the negative, zero and positive entries of a finite vector."""
    positive, non_zero = int((values > 0).sum()), int(torch.count_nonzero(values))
    return non_zero - positive, values.numel() - non_zero, positive


def bitmap_counts(bitmap: bytes, d: int) -> SignCounts:
    """Count the (negative, zero, positive) entries of d packed signs. Bit 1 is +1, bit 0 is -1; padding bits must be 0."""
    positive = count_bits(bitmap)
    return d - positive, 0, positive


def among_zeros(counts: SignCounts, d: int) -> SignCounts:
    """Extend the sign counts of a sparse vector's stored values to all d entries, counting the rest as zeros."""
    negative, _, positive = counts
    return negative, d - negative - positive, positive
