"""Payloads inside payloads: a composed codec, such as top-k with quantised values, embeds the inner compressor's payload."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError

if TYPE_CHECKING:
    from torch import Tensor


def nest(payload: Payload, compressor: Compressor) -> bytes:
    """Serialise a payload as its header followed by its body, for embedding in another payload."""
    return struct.pack(compressor.header, *payload.scalars) + payload.body


def unnest(body: bytes, compressor: Compressor, shape: tuple[int, ...], dtype: torch.dtype) -> Payload:
    """Parse a nested payload; the inverse of `nest`.

    Raises `WireError` if the length is invalid for this compressor, shape and dtype, or the header is not canonical.
    """
    size = struct.calcsize(compressor.header)
    largest = size + compressor.body_size_of(shape, dtype)
    if not (largest if compressor.exact_size else size) <= len(body) <= largest:
        raise WireError(
            f"the nested {compressor.codec} must have {largest} bytes{_AT_MOST[compressor.exact_size]}, got {len(body)}"
        )
    scalars: Scalars = struct.unpack_from(compressor.header, body)
    if struct.pack(compressor.header, *scalars) != body[:size]:
        raise WireError("the nested header is not canonical")
    return Payload(shape, dtype, scalars, body[size:])


def no_scalars(compressor: Compressor) -> Scalars:
    """Return all-zero header fields for ``compressor``; a codec that wraps it sends these if it has no values to encode."""
    return struct.unpack_from(compressor.header, bytes(struct.calcsize(compressor.header)))


def check_length(compressor: Compressor, payload: Payload) -> None:
    """Raise `WireError` unless the body's length is valid for this compressor and the payload's size and dtype."""
    largest = compressor.body_size(payload.size, payload.dtype)
    if len(payload.body) > largest or (compressor.exact_size and len(payload.body) < largest):
        wanted = f"{largest}" if compressor.exact_size else f"at most {largest}"
        raise WireError(f"the values of {payload.size} entries must take {wanted} bytes, got {len(payload.body)}")


_AT_MOST = {True: "", False: " at most"}


def nested_compressor(body: bytes, inner: Sequence[type[Compressor]]) -> Compressor:
    """Rebuild a composed codec's inner compressor from the header at the start of ``body``.

    ``inner`` holds the class of that compressor, followed by the classes of any compressors nested inside it.
    """
    header = inner[0].header_of(inner[1:])
    size = struct.calcsize(header)
    if len(body) < size:
        raise WireError(f"the nested header must have {size} bytes, got {len(body)}")
    return inner[0].from_payload(struct.unpack_from(header, body), body[size:], inner[1:])


class UnknownInner(Compressor):
    """A placeholder for an inner compressor whose parameters were not sent, because it had no values to encode."""

    name: ClassVar[str] = "unspoken"

    def __init__(self, inner: Sequence[type[Compressor]]) -> None:
        self._codec = "+".join(member.name for member in inner)
        self._header = inner[0].header_of(inner[1:])

    @property
    def codec(self) -> str:
        """The codec name of the compressor that this placeholder replaces."""
        return self._codec

    @property
    def header(self) -> str:  # type: ignore[override]
        """The header's ``struct`` format, taken from the compressor that this placeholder replaces."""
        return self._header

    def delta(self, d: int) -> None:
        """Return None: the contraction factor is unknown, because the real compressor's parameters were not sent."""
        return None

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return a payload body size of 0 bytes: this class replaces an inner compressor that had no values to encode."""
        return 0

    def check(self, payload: Payload) -> None:
        """Raise `WireError` for every payload, because the compressor's parameters are unknown."""
        raise WireError(f"the parameters of {self._codec} did not travel")

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Raise `WireError`, because the compressor's parameters are unknown."""
        raise WireError(f"the parameters of {self._codec} did not travel")

    def decode(self, payload: Payload) -> Tensor:
        """Raise `WireError`, because the compressor's parameters are unknown."""
        raise WireError(f"the parameters of {self._codec} did not travel")
