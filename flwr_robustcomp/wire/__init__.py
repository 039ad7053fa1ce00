"""Serialisation of payloads and tensors as Flower Arrays; the only package that parses untrusted bytes.

`packed` handles compressed payloads, `npy` uncompressed arrays, and `shared` arrays that the nodes of a process
share. Readers validate every field that a sender controls (stype, dtype, shape, exact length) before they read the content or
allocate memory for it.
"""

from __future__ import annotations

from flwr_robustcomp.wire import choice, deflated, exact, npy, offer, plain, privacy, release, rounded, unchanged, zeros
from flwr_robustcomp.wire.npy import (
    LazyArray,
    float_tensors,
    for_app,
    from_arrays,
    last_bytes,
    read_dense,
    same_bytes,
    shared_tensors,
    to_array,
    to_arrays,
    view_dense,
)
from flwr_robustcomp.wire.offer import ROUND_RECORD
from flwr_robustcomp.wire.packed import (
    MODEL_ARRAY,
    NORM_RECORD,
    PackedReader,
    compressor_of,
    is_packed,
    norm_key,
    pack,
    packed_fields,
    read_packed,
    stype_of,
    unpack_trusted,
)

__all__ = [
    "MODEL_ARRAY",
    "NORM_RECORD",
    "ROUND_RECORD",
    "LazyArray",
    "PackedReader",
    "choice",
    "compressor_of",
    "deflated",
    "exact",
    "float_tensors",
    "for_app",
    "from_arrays",
    "is_packed",
    "last_bytes",
    "norm_key",
    "npy",
    "offer",
    "pack",
    "packed_fields",
    "plain",
    "privacy",
    "read_dense",
    "read_packed",
    "release",
    "rounded",
    "same_bytes",
    "shared_tensors",
    "stype_of",
    "to_array",
    "to_arrays",
    "unchanged",
    "unpack_trusted",
    "view_dense",
    "zeros",
]
