"""Payloads and tensors as Flower Arrays: the one package that reads foreign bytes.

`packed` has what compressors make, `npy` and `dense` everything else, and `shared` what many nodes of a process keep.
Reading checks everything a sender could have chosen (stype, dtype, shape, the exact length) against what the receiver expects
before it looks at, or allocates for, the content.
"""

from __future__ import annotations

from flwr_robustcomp.wire import bundle, exact, npy, offer, release, rounded
from flwr_robustcomp.wire.dense import (
    LazyArray,
    dense_values,
    from_arrays,
    read_dense,
    shared_tensors,
    to_array,
    to_arrays,
    view_dense,
)
from flwr_robustcomp.wire.npy import last_bytes, same_bytes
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
from flwr_robustcomp.wire.shared import shared_arrays

__all__ = [
    "MODEL_ARRAY",
    "NORM_RECORD",
    "ROUND_RECORD",
    "LazyArray",
    "PackedReader",
    "bundle",
    "compressor_of",
    "dense_values",
    "exact",
    "from_arrays",
    "is_packed",
    "last_bytes",
    "norm_key",
    "npy",
    "offer",
    "pack",
    "packed_fields",
    "read_dense",
    "read_packed",
    "release",
    "rounded",
    "same_bytes",
    "shared_arrays",
    "shared_tensors",
    "stype_of",
    "to_array",
    "to_arrays",
    "unpack_trusted",
    "view_dense",
]
