"""The compressor that sends updates uncompressed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.values import as_numpy, check_finite, values_from_bytes, values_to_bytes, values_view
from flwr_robustcomp.compressors.ops.columns import Reader
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.payload import Payload

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Identity"]


@dataclass(frozen=True)
class Identity(Compressor):
    """Send every coordinate uncompressed, in the model's dtype.

    Notes
    -----
    delta = 1 for every x (the paper, section 3). Wire: no header; the body is the d values, which must all be finite.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Identity
    >>> Q = Identity()
    >>> Q.decompress(Q.compress(torch.tensor([1.0, -2.0])))
    tensor([ 1., -2.])
    """

    name: ClassVar[str] = "identity"
    keeps_zeros: ClassVar[bool] = True
    projects: ClassVar[bool] = True
    exact_decode = True

    @property
    def unbiased(self) -> bool:
        """True, because Q(x) = x."""
        return True

    def delta(self, d: int) -> float:
        """Return the contraction factor 1: nothing is lost."""
        return 1.0

    def omega(self, d: int) -> float:
        """Return the variance factor 0: the output is exact."""
        return 0.0

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return d times the size of an entry."""
        return d * dtype.itemsize

    def check(self, payload: Payload) -> None:
        """Raise `WireError` unless all entries are finite."""
        check_finite(self.decode(payload))

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return the vector's norm as both the lower and the upper bound, because it is known exactly."""
        norm = vector_norm(self.decode(payload), order)
        return norm, norm

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Serialise the values unchanged."""
        return (), values_to_bytes(flat)

    def reader(self, payload: Payload) -> Reader:
        """Return a function that reads a coordinate range as a view of the payload. Half precision is copied to float32."""
        body, dtype, width = cast("bytes", memoryview(payload.body)), payload.dtype, payload.dtype.itemsize
        if width < 4:
            return lambda start, stop: as_numpy(values_from_bytes(body[start * width : stop * width], dtype))
        return lambda start, stop: values_view(body[start * width : stop * width], dtype)

    def decode(self, payload: Payload) -> Tensor:
        """Deserialise the values into a flat tensor."""
        return values_from_bytes(payload.body, payload.dtype)
