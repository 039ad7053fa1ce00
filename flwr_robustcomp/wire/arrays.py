"""Flower's `Array`, built without its constructor, whose checks take longer than to serialise a small array."""

from __future__ import annotations

from flwr.app import Array

__all__ = ["array_of"]


def array_of(dtype: str, shape: tuple[int, ...], stype: str, data: bytes, kind: type[Array] = Array) -> Array:
    """Return an Array with these fields, which must have exactly these types."""
    array = object.__new__(kind)
    put = object.__setattr__  # `vars` would give each Array a dictionary, and the garbage collector twice the work
    put(array, "dtype", dtype)
    put(array, "shape", shape)
    put(array, "stype", stype)
    put(array, "data", data)
    return array
