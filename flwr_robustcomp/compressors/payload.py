"""`Payload`, a compressed vector: a few scalars and packed bytes."""

from __future__ import annotations

import functools
import math
from collections.abc import MutableMapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, cast

from flwr_robustcomp._internal.lazy import torch

__all__ = ["DTYPES", "DTYPE_NAMES", "Adversary", "Payload", "dtype_name", "torch_dtype", "working_dtype", "working_name"]

Adversary = Literal["restricted", "arbitrary"]
"""Whether Byzantine nodes choose the input of an honest compressor (section 4), or the payload and the norm (section 5)."""

DTYPE_NAMES = ("float16", "bfloat16", "float32", "float64")
"""The dtypes that travel compressed, by the names that stand on the wire."""

if TYPE_CHECKING:
    DTYPES: dict[str, torch.dtype]
    """Torch's dtypes by these names; made on first use."""
else:

    def __getattr__(name: str) -> object:
        if name != "DTYPES":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, {dtype: torch_dtype(dtype) for dtype in DTYPE_NAMES})


@functools.cache
def dtype_name(dtype: object) -> str:
    """Return the name of a dtype of torch or of NumPy, for example ``"bfloat16"``; a name stays as it is."""
    return str(dtype).removeprefix("torch.")


@functools.cache
def torch_dtype(name: str) -> torch.dtype:
    """Return the dtype of a name that `dtype_name` gave."""
    return cast("torch.dtype", getattr(torch, dtype_name(name)))


def working_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype to compute in: float64 for float64, float32 for all narrower ones."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def working_name(dtype: str) -> str:
    """Return `working_dtype` by name; a dtype that does not travel compressed stays as it is."""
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
        The packed coordinates. Read from a message, they are a memoryview of its bytes: it can be sliced, but lacks the methods
        of bytes.

    Attributes
    ----------
    notes : dict
        What its compressor found out about it and may need again; another payload starts without.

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
        """Let payloads be pickled and copied: a memoryview cannot be, and notes are found again."""
        return Payload, (self.shape, self.dtype, self.scalars, bytes(self.body))

    @property
    def size(self) -> int:
        """Number of coordinates d of the dense tensor."""
        return math.prod(self.shape)
