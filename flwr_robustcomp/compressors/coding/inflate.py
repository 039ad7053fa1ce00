"""Decompression of an untrusted zlib stream whose length is known, so that it allocates no more than that."""

from __future__ import annotations

import zlib

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import WireError

__all__ = ["inflate"]


def inflate(stream: bytes | memoryview, size: int, what: str) -> npt.NDArray[np.uint8]:
    """Return the ``size`` bytes in a stream, or raise a `WireError` that calls it ``what``."""
    coder = zlib.decompressobj()
    try:
        data = coder.decompress(stream, size + 1)
    except zlib.error as error:
        raise WireError(f"{what} cannot be decoded: {error}") from error
    if len(data) != size or not coder.eof or coder.unused_data:
        raise WireError(f"{what} must end with one zlib stream of {size} bytes")
    return np.frombuffer(data, np.uint8)
