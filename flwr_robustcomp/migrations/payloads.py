"""Conversion of stored payloads whose formats no peer sends any more. Each result decodes to the same bits as its original."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence

import numpy as np
from flwr.app import Array

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import rounded, values_from_bytes
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, torch_dtype
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.randomness import random_signs, splitmix64
from flwr_robustcomp.wire.packed import IDENTITY, pack_encoded

__all__ = ["ARRAYWISE_2", "is_drawn_by_keys", "upgraded_arraywise", "upgraded_random_k"]

ARRAYWISE_2 = "robustcomp/arraywise/2"
"""The stype of the payloads that release 0.8.0 wrote below one bit."""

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
    shapes = tuple(model_shapes) if shape == (sum(map(math.prod, model_shapes)),) else (shape,)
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
