"""The compressor that sends updates uncompressed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_numpy, values_from_bytes, values_to_bytes, values_view
from flwr_robustcomp.compressors.columns import Reader
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops.norms import array_norm

if TYPE_CHECKING:
    from torch import Tensor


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
        """Raise `WireError` unless all entries, and the sum of their squares, are finite."""
        norm = self.norm(payload)
        if not math.isfinite(norm * norm):
            raise WireError("an entry is NaN or infinite, or the norm overflows")

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the vector's norm, which is computed once for each payload."""
        if (note := f"norm-{order}") not in payload.notes:
            payload.notes[note] = array_norm(self._values(payload), order)
        return cast("float", payload.notes[note])

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return the vector's norm as both the lower and the upper bound, because it is known exactly."""
        norm = self.norm(payload, order)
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

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Copy k payloads into the rows of a matrix, shape (k, d)."""
        return torch.from_numpy(np.stack([self._values(payload) for payload in payloads])).to(payloads[0].dtype)

    def _values(self, payload: Payload) -> Floats:
        """Return the entries in working precision, for reading only. A subclass that decodes otherwise has no reader."""
        read = cast("Reader | None", self.reader(payload))
        return as_numpy(self.decode(payload)) if read is None else read(0, payload.size)
