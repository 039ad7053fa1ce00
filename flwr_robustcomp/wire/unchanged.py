"""The empty Array that stands in a reply for an uncompressed array that training has left as it was, such as packed weights."""

from __future__ import annotations

from flwr.app import Array

from flwr_robustcomp.wire import npy

STYPE = "robustcomp/unchanged/1"
"""A server that reads the marker lists this among its stypes (`offer.READS`)."""


def marked(array: Array, received: npy.Stored) -> Array:
    """Return the marker if a dense Array has the bits that the node has ``received``, and else the Array."""
    if npy.read(array).entries.tobytes() != received.entries.tobytes():
        return array
    return Array(array.dtype, array.shape, STYPE, b"")


def is_marker(array: Array) -> bool:
    """Whether an untrusted Array is the marker."""
    return array.stype == STYPE and not array.data
