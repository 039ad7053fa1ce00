"""Serialising messages between Ray processes: a pickle, with the bytes of large arrays kept outside it to avoid copies."""

from __future__ import annotations

import copyreg
import io
import pickle
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import Array

__all__ = ["Parcel", "seal", "unseal"]

_APART_BYTES = 65536
"""Arrays of at least this many bytes are sent outside the pickle. Only messages with such Arrays use Ray's object store."""

Parcel = tuple[bytes, list[int], list[npt.NDArray[np.uint8]]]
"""A value serialised for Ray, as (pickle, indices, buffers).

The pickle omits the bytes of large Arrays. Those of the i-th are in ``buffers[indices[i]]``, so shared bytes are sent once.
"""


def seal(value: Any) -> Parcel:
    """Serialise a value for Ray, with the bytes of large Arrays outside the pickle.

    The C pickler avoids Ray's Python callback per object. Wrapping the bytes as NumPy arrays avoids a second copy.
    """
    order: list[int] = []
    blobs: dict[int, npt.NDArray[np.uint8]] = {}
    place: dict[int, int] = {}

    def reduce(array: Array) -> Any:
        data = array.data
        if len(data) < _APART_BYTES:
            return array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        blobs.setdefault(id(data), np.frombuffer(data, np.uint8))
        order.append(place.setdefault(id(data), len(place)))
        return Array, (array.dtype, array.shape, array.stype, pickle.PickleBuffer(data))

    stream = io.BytesIO()
    # A callback that returns nothing keeps the buffer out of the stream.
    pickler = pickle.Pickler(stream, pickle.HIGHEST_PROTOCOL, buffer_callback=lambda buffer: None)
    pickler.dispatch_table = {**copyreg.dispatch_table, Array: reduce}
    pickler.dump(value)
    return stream.getvalue(), order, list(blobs.values())


def unseal(parcel: Parcel) -> Any:
    """Deserialise the result of `seal`, copying each large buffer out of Ray's object store once."""
    objects, order, blobs = parcel
    data = [blob.tobytes() for blob in blobs]
    return pickle.loads(objects, buffers=[data[i] for i in order])
