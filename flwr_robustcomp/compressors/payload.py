"""`Payload`, a compressed vector: a few scalars and packed bytes."""

from __future__ import annotations

import functools
import math
from collections.abc import MutableMapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, cast

from flwr_robustcomp._internal.lazy import torch

Adversary = Literal["restricted", "arbitrary"]
"""A restricted attacker picks the compressor's input, an arbitrary one the payload and norm (paper, sections 4 and 5)."""

DTYPE_NAMES = ("float16", "bfloat16", "float32", "float64")
"""Names of the dtypes that can be compressed, as written on the wire."""

if TYPE_CHECKING:
    DTYPES: dict[str, torch.dtype]
    """The torch dtype for each of `DTYPE_NAMES`, built on first use."""
else:

    def __getattr__(name: str) -> object:
        if name != "DTYPES":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, {dtype: torch_dtype(dtype) for dtype in DTYPE_NAMES})


@functools.cache
def dtype_name(dtype: object) -> str:
    """Return the name of a torch or NumPy dtype, such as ``"bfloat16"``. A name is returned unchanged."""
    return str(dtype).removeprefix("torch.")


@functools.cache
def torch_dtype(name: str) -> torch.dtype:
    """Return the torch dtype with this name; the inverse of `dtype_name`."""
    return cast("torch.dtype", getattr(torch, dtype_name(name)))


def working_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype to compute in: float64 for float64, float32 for all narrower ones."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def working_name(dtype: str) -> str:
    """Return the name of the dtype to compute in: "float32" for half precision, otherwise ``dtype`` unchanged."""
    return "float32" if dtype in ("float16", "bfloat16") else dtype


@dataclass(frozen=True, slots=True)
class Payload:
    """A compressed vector, independent of any transport.

    Parameters
    ----------
    shape : tuple of int
        Shape of the dense tensor.
    dtype : torch.dtype
        Dtype of the dense tensor, one of `DTYPES`.
    scalars : tuple of int or float
        The codec's header fields, in the order of its ``header`` format: parameters first, then scales.
    body : bytes
        The packed coordinates. In a received payload this is a memoryview, which can be sliced but lacks the methods of bytes.

    Attributes
    ----------
    notes : dict
        The compressor's cache of values derived from this payload. A new or copied payload starts with an empty cache.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import L1Sign
    >>> payload = L1Sign().compress(torch.tensor([1.0, -3.0]))
    >>> payload.shape, payload.dtype, payload.scalars, len(payload.body)
    ((2,), torch.float32, (2.0,), 1)
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    scalars: tuple[int | float, ...]
    body: bytes
    notes: MutableMapping[str, object] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __reduce__(self) -> tuple[type[Payload], tuple[object, ...]]:
        """Support pickling and copying: convert a memoryview body to bytes, and drop the cached `notes`."""
        return Payload, (self.shape, self.dtype, self.scalars, bytes(self.body))

    @property
    def size(self) -> int:
        """Number of coordinates d of the dense tensor."""
        return math.prod(self.shape)
