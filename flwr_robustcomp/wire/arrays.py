"""Flower's `Array`, built without its constructor, whose checks take longer than to serialise a small array."""

from __future__ import annotations

from flwr.app import Array

__all__ = ["array_of"]


def array_of(dtype: str, shape: tuple[int, ...], stype: str, data: bytes, kind: type[Array] = Array) -> Array:
    """Return an Array with these fields, which must have exactly these types."""
    array = object.__new__(kind)
    vars(array).update(dtype=dtype, shape=shape, stype=stype, data=data)
    return array
