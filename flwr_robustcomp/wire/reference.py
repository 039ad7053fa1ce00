"""References: Arrays that name their values by a digest, for a node that already has those values."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

import numpy as np
from flwr.app import Array

from flwr_robustcomp.wire.npy import Stored

__all__ = ["STYPE", "digest_of", "named_in", "read", "write"]

STYPE = "robustcomp/reference/1"

_DIGEST_BYTES = 32


def digest_of(stored: Stored) -> str:
    """Return the SHA-256 of an array's dtype, shape and values, in hexadecimal."""
    digest = hashlib.sha256(f"{stored.dtype}\0{stored.shape}\0".encode())
    digest.update(stored.entries.ravel().view(np.uint8).data)
    return digest.hexdigest()


def write(stored: Stored) -> Array:
    """Return the reference to an array."""
    return Array(stored.dtype, stored.shape, STYPE, bytes.fromhex(digest_of(stored)))


def read(array: Array) -> str | None:
    """Return the digest that an untrusted Array names; None if it is no reference."""
    if array.stype != STYPE or len(array.data) != _DIGEST_BYTES:
        return None
    return array.data.hex()


def named_in(arrays: Mapping[str, Array]) -> dict[str, str]:
    """Return the digests of the references among some Arrays, by their names."""
    digests = {name: read(array) for name, array in arrays.items()}
    return {name: digest for name, digest in digests.items() if digest is not None}
