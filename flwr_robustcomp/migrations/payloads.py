"""Conversion of stored payloads whose formats no peer sends any more."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from flwr.app import Array

from flwr_robustcomp import compressors, wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats, Mask, read_mask
from flwr_robustcomp.compressors.coding.values import as_numpy, rounded, values_from_bytes, values_to_bytes
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, Payload, torch_dtype, working_dtype
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, block_sizes, rotate
from flwr_robustcomp.ops.norms import magnitudes, squares
from flwr_robustcomp.randomness import random_signs, splitmix64
from flwr_robustcomp.wire.packed import IDENTITY, pack_encoded

ARRAYWISE_2 = "robustcomp/arraywise/2"
"""The stype of the payloads that release 0.8.0 wrote below one bit."""

MASKED_DRIVE = "robustcomp/masked-drive/1"
"""The stype with which releases up to 1.0.0 sent a ``drive`` update that had rows of zeros."""

_MASKED_HEADER = struct.Struct("<QIBI?")  # that of drive, bytes of the mask, and whether sparse chunks travel as entries
_SPARSE = MAX_BLOCK // 5

_ARRAYWISE_HEADER = struct.Struct("<QIBIII")  # seed, round, 0, arrays, exact arrays, bytes of the mask
_SUBSPACE = struct.Struct("<BII")  # folds, phase, and how many u32 numbers of unfolded arrays follow
_RUN = 64
_TURNS = 8

_RANDOM_K_HEADER = struct.Struct("<IBQ")  # k, flags, seed
_UNBIASED, _BY_KEYS = 1, 2

Shape = tuple[int, ...]


def upgraded_arraywise(array: Array, model_shapes: Sequence[Shape] = ()) -> Array:
    """Convert a payload of version 2 into one of version 1 whose arrays are all exact; `WireError` if it is malformed.

    The payload holds a single array, or else the concatenation of arrays with the ``model_shapes``. Its subspace is none that
    version 3 can describe, so the result takes as many bytes as the dense arrays.
    """
    shape = tuple(array.shape)
    shapes = _shapes_in(array, model_shapes)
    try:
        seed, round_, *_ = _ARRAYWISE_HEADER.unpack_from(array.data)
        compressor = Arraywise(seed=seed).for_round(round_)
        x = _decoded(array, compressor, shapes)
    except struct.error as error:
        raise WireError(f"a payload of {ARRAYWISE_2} is cut short") from error
    exact = compressor.for_shapes(shapes).with_exact(range(len(shapes)))
    encoded = exact.encode_values(rounded(x, array.dtype), array.dtype)
    converted = pack_encoded(encoded, exact, x.size, array.dtype)
    return Array(array.dtype, shape, converted.stype, converted.data)


def _shapes_in(array: Array, model_shapes: Sequence[Shape]) -> tuple[Shape, ...]:
    shape = tuple(array.shape)
    return tuple(model_shapes) if shape == (sum(map(math.prod, model_shapes)),) else (shape,)


def _decoded(array: Array, compressor: Arraywise, shapes: Sequence[Shape]) -> Floats:
    """Decode a payload of version 2. After its subspace comes the body of version 1 at two bits, for the folded arrays."""
    seed, round_, _, arrays, exact_arrays, mask_size = _ARRAYWISE_HEADER.unpack_from(array.data)
    folds, phase, count = _SUBSPACE.unpack_from(array.data, _ARRAYWISE_HEADER.size)
    if arrays != len(shapes) or folds < 2 or array.dtype not in DTYPE_NAMES:
        raise WireError(f"a payload of {ARRAYWISE_2} must fold {len(shapes)} floating arrays, got {arrays} with {folds} folds")
    start = _ARRAYWISE_HEADER.size + _SUBSPACE.size
    unfolded = struct.unpack_from(f"<{count}I", array.data, start)
    folded_shapes = [shape if i in unfolded else _folded_shape(shape, folds) for i, shape in enumerate(shapes)]
    sizes = [math.prod(shape) for shape in folded_shapes]
    scalars = (seed, round_, compressor.planes, arrays, exact_arrays, mask_size)
    body = array.data[start + 4 * count :]
    folded = compressor.for_shapes(folded_shapes).decode_values(scalars, body, (sum(sizes),), array.dtype)
    parts = []
    for entries, folded_shape, shape in zip(np.split(folded, np.cumsum(sizes[:-1])), folded_shapes, shapes, strict=True):
        if folded_shape == shape:
            parts.append(entries + 0)  # which turns a negative zero positive, as unfolding does
        else:
            parts.append(_unfolded(entries.reshape(folded_shape), math.prod(shape) // folded_shape[0], seed, phase).ravel())
    return np.concatenate(parts)


def _folded_shape(shape: Shape, folds: int) -> Shape:
    """Return an array's shape after folding. A vector is one row, and an array that would not halve stays as it is."""
    rows = shape[0] if len(shape) > 1 else 1
    width = math.prod(shape) // rows
    folded_width = max(math.ceil(width / folds), math.ceil(16_384 / rows), 16)
    return shape if 2 * folded_width > width else (rows, folded_width)


def _unfolded(folded: Floats, width: int, seed: int, phase: int) -> Floats:
    """Spread each row over strips with random signs, up to this ``width``. All rows of a tall array have the same signs."""
    rows, folded_width = folded.shape
    strips = math.ceil(width / folded_width)
    runs = math.ceil(folded_width / _RUN)
    patterns = 1 if rows >= 16 * width else rows
    renewals = (phase + np.add.outer(np.arange(patterns), np.arange(runs)) % _TURNS) // _TURNS
    signs = np.empty((patterns, strips, runs, _RUN), np.int8)
    for renewal in np.unique(renewals).tolist():
        drawn = random_signs(seed, 2**32 + renewal, signs.size).reshape(signs.shape)
        np.copyto(signs, drawn, where=(renewals == renewal)[:, None, :, None])
    strips_by_column = np.bincount(np.arange(width) % folded_width)
    scaled = folded / np.sqrt(strips_by_column).astype(folded.dtype)
    spread = signs.reshape(patterns, strips, -1)[:, :, :folded_width] * scaled[:, None, :]
    return np.asarray(spread.reshape(rows, -1)[:, :width] + 0)


def is_drawn_by_keys(array: Array) -> bool:
    """Whether an Array is a payload of ``random-k`` with ``legacy_draws``, a setting of releases 0.2.0 to 0.10.0."""
    if array.stype != "robustcomp/random-k/2" or len(array.data) < _RANDOM_K_HEADER.size:
        return False
    return bool(_RANDOM_K_HEADER.unpack_from(array.data)[1] & _BY_KEYS)


def upgraded_random_k(array: Array) -> Array:
    """Convert a payload that `is_drawn_by_keys` into one of ``identity``; `WireError` if it is malformed.

    Position i has output i + 1 of splitmix64 as its key, and the k smallest keys win.
    """
    k, flags, seed = _RANDOM_K_HEADER.unpack_from(array.data)
    size = math.prod(array.shape)
    body = array.data[_RANDOM_K_HEADER.size :]
    if array.dtype not in DTYPE_NAMES or not 0 < k <= size or len(body) != k * torch_dtype(array.dtype).itemsize:
        raise WireError(f"a payload of random-k must hold {k} of its {size} entries, got {len(body)} bytes")
    values = values_from_bytes(body, torch_dtype(array.dtype))
    positions = np.sort(np.argsort(splitmix64(seed, size), kind="stable")[:k])
    x = torch.zeros(size, dtype=values.dtype, device="cpu")
    x[torch.from_numpy(positions)] = values * (size / k) if flags & _UNBIASED else values
    return wire.pack(IDENTITY.compress(x.reshape(tuple(array.shape))), IDENTITY)


def upgraded_masked_drive(array: Array, model_shapes: Sequence[Shape]) -> Array:
    """Convert a payload of `MASKED_DRIVE` into one of ``identity`` that decodes to the same bits."""
    plain, touched = _read_masked_drive(array, model_shapes)
    drive, payload = wire.unpack_trusted(plain)
    x = drive.decode(payload)
    x[torch.from_numpy(~touched)] = 0
    return wire.pack(IDENTITY.compress(x.reshape(payload.shape)), IDENTITY)


def unmasked_drive(array: Array, model_shapes: Sequence[Shape]) -> Array:
    """Convert a payload of `MASKED_DRIVE` into the one of ``drive`` from which its norms and inner products were taken."""
    return _read_masked_drive(array, model_shapes)[0]


def _read_masked_drive(array: Array, model_shapes: Sequence[Shape]) -> tuple[Array, Mask]:
    """Return a payload as one of ``drive``, and the mask of its touched coordinates; `WireError` if it is malformed.

    A chunk is `MAX_BLOCK` coordinates or the remainder, and a segment is the part of a row in a chunk. The body has the mask
    of the touched segments, the scales and the signs of the touched chunks, and last the entries of the sparse ones.
    """
    if array.dtype not in DTYPE_NAMES or len(array.data) < _MASKED_HEADER.size:
        raise WireError(f"a payload of {MASKED_DRIVE} is cut short, or is not of floats")
    *scalars, mask_size, has_entries = _MASKED_HEADER.unpack_from(array.data)
    body = array.data[_MASKED_HEADER.size :]
    drive = compressors.Drive.from_scalars(tuple(scalars))
    dtype = torch_dtype(array.dtype)
    lengths = _segment_lengths(_shapes_in(array, model_shapes))
    touched = read_mask(body[:mask_size], lengths.size).repeat(lengths)
    d = touched.size

    counts = np.add.reduceat(touched, np.arange(0, d, MAX_BLOCK), dtype=np.int64)
    is_full = np.arange(counts.size) < d // MAX_BLOCK
    is_sparse = has_entries & is_full & (counts > 0) & (counts <= _SPARSE)
    is_sent = (counts > 0) & ~is_sparse
    chunk_of_block = np.minimum(np.arange(len(block_sizes(d))), counts.size - 1)
    sent_bytes = np.append(is_sent[chunk_of_block].repeat(dtype.itemsize), is_sent.repeat(MAX_BLOCK // 8)[: (d + 7) // 8])
    end = mask_size + np.count_nonzero(sent_bytes)
    if len(body) < end:
        raise WireError(f"a payload of {MASKED_DRIVE} is cut short")

    zeros = drive.compress(torch.zeros(d, dtype=dtype, device="cpu"))
    plain = np.frombuffer(zeros.body, np.uint8).copy()
    plain[sent_bytes] = np.frombuffer(body[mask_size:end], np.uint8)
    if has_entries:
        x = _sparse_entries(body[end:], touched & is_sparse.repeat(MAX_BLOCK)[:d], drive, dtype)
        _write_chunks(plain, x, np.flatnonzero(is_sparse), drive, dtype)
    return wire.pack(Payload(tuple(array.shape), dtype, zeros.scalars, plain.tobytes()), drive), touched


def _segment_lengths(shapes: Sequence[Shape]) -> npt.NDArray[np.int64]:
    rows = [shape[0] if len(shape) > 1 else 1 for shape in shapes]
    row_ends = np.cumsum(np.repeat([math.prod(shape) // count for shape, count in zip(shapes, rows, strict=True)], rows))
    return np.diff(np.union1d(row_ends, np.arange(0, row_ends[-1], MAX_BLOCK)))


def _sparse_entries(body: bytes, places: Mask, drive: compressors.Drive, dtype: torch.dtype) -> Floats:
    """Decode the entries of the sparse chunks, which are one body of ``eden`` at four bits, into a vector of zeros."""
    eden = compressors.Eden(bits=4, seed=drive.seed ^ 1).for_round(drive.round_)
    shape = (int(np.count_nonzero(places)),)
    packed = wire.pack(Payload(shape, working_dtype(dtype), (eden.seed, eden.round_, eden.bits), body), eden)
    entries = as_numpy(eden.decode(wire.unpack_trusted(packed)[1]))
    x = np.zeros(places.size, entries.dtype)
    x[places] = entries
    return x


def _write_chunks(
    body: npt.NDArray[np.uint8], x: Floats, chunks: npt.NDArray[np.intp], drive: compressors.Drive, dtype: torch.dtype
) -> None:
    """Write the scales and the signs of some full chunks of x to their places in a ``body`` of ``drive``."""
    first_sign = len(block_sizes(x.size)) * dtype.itemsize
    for chunk in chunks.tolist():
        first = chunk * MAX_BLOCK
        entries = x[first : first + MAX_BLOCK]
        rotated = rotate(entries, drive.seed, drive.round_, first=first)
        l1_norm = magnitudes(rotated[None])
        if not l1_norm.any():
            continue
        scale = torch.from_numpy(squares(entries[None]) / l1_norm if drive.unbiased_scale else l1_norm / MAX_BLOCK).to(dtype)
        if scale.any():
            body[chunk * dtype.itemsize :][: dtype.itemsize] = np.frombuffer(values_to_bytes(scale), np.uint8)
            body[first_sign + first // 8 :][: MAX_BLOCK // 8] = np.packbits(rotated >= 0, bitorder="little")
