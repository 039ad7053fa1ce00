"""The interface of a compressor Q with ||Q(x) - x||^2 <= (1 - delta) ||x||^2: "delta-approximate", the paper's Definition 4."""

from __future__ import annotations

import functools
import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.values import as_numpy, is_finite
from flwr_robustcomp.compressors.columns import (
    Columns,
    Reader,
    SignCounts,
    as_doubles,
    dense_counts,
    dense_dots,
    dense_products,
)
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, Payload, dtype_name, working_dtype
from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.norms import vector_norm

if TYPE_CHECKING:
    from torch import Tensor


Scalars = tuple[int | float, ...]
"""The header fields of a payload."""


_LARGE = (2**12, 2**12)
"""Shape of a typical large array, used to decide whether a compressor is a contraction before any model is known."""

_FLOATING_NAMES = f"one of {', '.join(DTYPE_NAMES)}"


class Compressor(ABC):
    """Base class of compressors: an immutable, stateless operator Q that approximates a vector, and its payload format.

    A subclass is a frozen dataclass whose fields are its parameters. It implements the error guarantee (`delta`), serialisation
    (`encode`, `decode`, `body_size`) and the validation of received payloads (`check`). The server's queries, such as norms and
    sums, decode by default. A compressor that needs the array's shape also overrides `delta_of`, `body_size_of`, `check_shape`
    and `encode_array`.

    Attributes
    ----------
    name : str
        The name in the registry, in scenarios and on the wire.
    version : int
        Version of the payload format. Any change increments it, and a payload of another version is rejected.
    later_versions : tuple of int
        Versions that only some settings need (`sent_version`).
    header : str
        `struct` format, little-endian, of `Payload.scalars`.
    embeds_norm : bool
        Whether Q(x) carries the magnitude of x: the paper's C_norm (True) or C_normless (False), section 3.
    randomized : bool
        Whether `compress` needs a generator.
    projects : bool
        Whether Q(x) is an orthogonal projection of x, up to the rounding of entries: <x, Q(x)> = ||Q(x)||^2. Then
        ||Q(x) - x||^2 = ||x||^2 - ||Q(x)||^2, and delta can be measured without unpacking anything.
    keeps_zeros : bool
        Whether Q(x) is zero wherever x is, for every x and every draw.
    flat : bool
        Whether all entries of Q(x) have the same magnitude, so that its norm is spread evenly over the coordinates.
    wants_matrices : bool
        Whether it applies only to individual arrays of two or more dimensions.
    sparse : bool
        Whether most entries of Q(x) are zero for every x, which makes coordinate-wise aggregation rules unusable.
    refuses_non_finite : bool
        Whether `encode` raises ValueError for NaN and infinity, so that `compress` can skip that check.
    exact_size : bool
        Whether every body has exactly `body_size` bytes. With entropy coding, that is only an upper bound.
    exact_decode : bool
        Whether `decode` is bit-identical for every processor and thread count: no library chooses the summation order.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import TopK
    >>> Q = TopK(k=2, coding="fixed")
    >>> Q.delta(100), Q.encoded_size(100, torch.float32)
    (0.02, 15)
    """

    name: ClassVar[str]
    version: ClassVar[int] = 1
    later_versions: ClassVar[tuple[int, ...]] = ()
    header: ClassVar[str] = "<"
    embeds_norm: ClassVar[bool] = True
    randomized: ClassVar[bool] = False
    projects: ClassVar[bool] = False
    keeps_zeros: ClassVar[bool] = False
    flat: ClassVar[bool] = False
    wants_matrices: ClassVar[bool] = False
    sparse: ClassVar[bool] = False
    refuses_non_finite: ClassVar[bool] = False
    exact_size: bool = True
    exact_decode: bool = False

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        if "compress" in vars(cls) and "compress_rows" not in vars(cls) and not cls.__module__.startswith("flwr_robustcomp."):
            cls.compress_rows = Compressor.compress_rows  # type: ignore[method-assign]  # an inherited one would bypass it
        if vars(cls).keys() & {"decode", "decompress"} and "reader" not in vars(cls):  # an inherited one would not match
            cls.reader = Compressor.reader  # type: ignore[method-assign]

    # -- mathematics ------------------------------------------------------------------------------------------------------

    @property
    def unbiased(self) -> bool:
        """Whether E[Q(x)] = x for every x."""
        return False

    @property
    def pointwise(self) -> bool:
        """Whether the compression error bound (`delta`) holds for every random draw, rather than only in expectation."""
        return not self.randomized

    @abstractmethod
    def delta(self, d: int) -> float | None:
        """Return the contraction factor delta in (0, 1]: ||Q(x) - x||^2 <= (1 - delta) ||x||^2 for all x of length d >= 1.

        Unless `pointwise` is true, the bound holds only in expectation. None means that there is no such bound.
        """

    def delta_of(self, shape: Sequence[int]) -> float | None:
        """Return the guaranteed contraction factor (`delta`) for an array of the given shape; None if there is none."""
        return self.delta(math.prod(shape))

    def omega(self, d: int) -> float | None:
        """Return the variance factor omega of Q's unbiased variant: E||Q(x) - x||^2 <= omega ||x||^2. None if unknown."""
        return None

    def omega_of(self, shape: Sequence[int]) -> float | None:
        """Return a bound on the variance E||Q(x) - x||^2 / ||x||^2 for this array shape; None if biased or unknown."""
        return self.omega(math.prod(shape)) if self.unbiased else None

    @property
    def contracts(self) -> bool:
        """Whether Q is guaranteed to be a contraction on large arrays. If not, the error-feedback residual can keep growing."""
        return self.delta_of(_LARGE) is not None

    def measured_delta(self, x: Tensor, rng: np.random.Generator | None = None) -> float:
        """Compress x once and return the observed contraction factor, 1 - ||Q(x) - x||^2 / ||x||^2.

        The result is at most 1, and negative if the error is longer than x. It is 1 if x and Q(x) are both zero.
        """
        work = working_dtype(x.dtype)
        dense = x.to(work)
        error = vector_norm(self.decompress(self.compress(x, rng)).to(work) - dense, 2) ** 2
        scale = vector_norm(dense, 2) ** 2
        if scale == 0.0:
            return 1.0 if error == 0.0 else -math.inf
        return 1.0 - error / scale

    # -- packing ----------------------------------------------------------------------------------------------------------

    def compress(self, x: Tensor, rng: np.random.Generator | None = None) -> Payload:
        """Compress an update of any shape into a `Payload`. Only randomised compressors need ``rng``.

        Raises
        ------
        ValueError
            If x is empty, not one of float16, bfloat16, float32 and float64, not finite, or too short for the parameters.
        """
        require(dtype_name(x.dtype) in DTYPE_NAMES, "dtype of x", x.dtype, _FLOATING_NAMES)
        require(x.numel() > 0, "number of entries of x", x.numel(), "at least 1")
        require(rng is not None or not self.randomized, "rng", rng, "a numpy Generator for a randomized compressor")
        self.check_shape(x.shape)
        array = x.detach().cpu().contiguous()
        require(self.refuses_non_finite or is_finite(array.reshape(-1)), "x", "NaN or inf", "finite")
        scalars, body = self.encode_array(array, rng)
        return Payload(tuple(x.shape), x.dtype, scalars, body)

    def compress_rows(self, x: Tensor, rngs: Sequence[np.random.Generator | None]) -> list[Payload]:
        """Compress a batch of k tensors, shape (k, ...). The payloads equal those of k calls of `compress`."""
        return [self.compress(row, rng) for row, rng in zip(x, rngs, strict=True)]

    def encoded_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the payload size in bytes for d coordinates, header included; an upper bound if sizes vary."""
        return struct.calcsize(self.header) + self.body_size(d, dtype)

    @abstractmethod
    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the size of ``Payload.body`` in bytes for d coordinates; an upper bound if sizes vary."""

    def largest_body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the largest size of ``Payload.body`` in bytes over all vectors of up to d coordinates."""
        return self.body_size(d, dtype)

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the size of ``Payload.body`` in bytes for an array of this shape; an upper bound if sizes vary."""
        return self.body_size(math.prod(shape), dtype)

    def check_shape(self, shape: Sequence[int]) -> None:
        """Raise ValueError, naming the setting, if this compressor's settings do not fit arrays of this shape."""
        self.check_size(math.prod(shape))

    def check_size(self, d: int) -> None:  # noqa: B027 - most have no limit
        """Raise ValueError, naming the setting, if d coordinates are too few for this compressor, as for top-k with k > d."""

    @abstractmethod
    def check(self, payload: Payload) -> None:
        """Validate a received payload: raise `WireError` unless it is the canonical encoding of Q(x) for some x.

        The caller has already checked its length. With a deterministic compressor, an attacker who forges payloads (the paper's
        section 5) is then no stronger than one who only picks the compressor's input (section 4).

        With a randomised compressor, a forger also picks the draws, even ones of probability zero. Nor is the client's reported
        norm validated. The norm that ranks replies for trimming (`strategies.replies.validation.sort_norm`) limits the harm of
        both.
        """

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode a contiguous CPU tensor as (header scalars, body).

        The caller has already rejected NaN and infinity, unless the class sets `refuses_non_finite` to do so itself.
        """
        return self.encode(array.reshape(-1), rng)

    @abstractmethod
    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode a CPU vector, shape (d,), as (header scalars, body).

        The caller has already rejected NaN and infinity, unless the class sets `refuses_non_finite` to do so itself.
        """

    @abstractmethod
    def decode(self, payload: Payload) -> Tensor:
        """Return Q(x) as a flat vector, shape (d,), in the payload's dtype. The payload must pass `check`."""

    def decompress(self, payload: Payload) -> Tensor:
        """Return Q(x), of the payload's shape and dtype."""
        return self.decode(payload).reshape(payload.shape)

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decode k payloads of d coordinates each into the rows of a matrix, shape (k, d)."""
        return torch.stack([self.decode(payload) for payload in payloads])

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Subtract each decoded payload from its row of ``rows`` (k, d; float32 or float64) in place, leaving the residuals."""
        rows.sub_(self.decompress_rows(payloads))

    # -- the server's queries: override those that the packed form can answer without decoding -----------------------------

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the norm of the vector that the payload decodes to. ``order`` is 1, 2 or inf."""
        return vector_norm(self.decompress(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return lower and upper bounds on the norm of the uncompressed vector, as far as its payload reveals it.

        A norm that a client reports (Algorithm 1) is trusted only within these bounds.
        """
        return 0.0, math.inf

    def sign_counts(self, payload: Payload) -> SignCounts:
        """Return how many entries of Q(x) are negative, zero and positive. The default decodes the payload."""
        return dense_counts(self.decode(payload))

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum of the decoded payloads to ``out`` in place.

        All payloads have d coordinates. ``out`` is a contiguous float32 or float64 CPU tensor of shape (d,).
        """
        for payload, weight in zip(payloads, weights, strict=True):
            out.add_(self.decode(payload).to(out.dtype), alpha=weight)

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the Gram matrix <Q_i, Q_j> of m payloads of d coordinates: symmetric, shape (m, m), float64.

        ``chosen`` requests an estimate (a sketch). It holds indices into the ceil(d / 64) runs of 64 coordinates. Only these
        runs are used, and the result is divided by their fraction. Uniform sampling without replacement makes it unbiased.

        The default decodes each payload once; see `columns.dense_products`.
        """
        return dense_products(self.decompress_rows, payloads, chosen)

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return a view of the payloads for coordinate-wise aggregation. They must be of the same model and round."""
        return Columns(payloads, payloads[0].size, self.decompress_rows, reader=self.reader)

    def reader(self, payload: Payload) -> Reader | None:
        """Return a function that decodes a coordinate range, with time and memory independent of the vector's length.

        Its entries match `decode`, but need not be rounded to half precision. The default, None, means that only the whole
        vector can be decoded. Coordinate-wise clipping and rules then keep large decoded vectors in a temporary file.
        """
        return None

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return the inner products <Q_i, x> of m payloads with a dense vector of shape (d,), as float64 of shape (m,).

        The result is within 1e-6 ||Q_i|| ||x|| of ``decompress(payload) @ x`` in float64. In half precision the tolerance is
        4 eps ||Q_i|| ||x||, because an override may skip the rounding of Q(x). The default decodes one payload at a time.
        """
        return dense_dots((as_numpy(self.decode(payload)) for payload in payloads), as_doubles(x))

    # -- wire identity and composition: most compressors need none of this -------------------------------------------------

    @property
    def codec(self) -> str:
        """The codec name on the wire: `name`, followed by ``+`` and the inner compressor's name if there is one."""
        return self.name

    @property
    def sent_version(self) -> int:
        """The format version of the payloads that these settings give."""
        return self.version

    def for_round(self, round_: int) -> Self:
        """Return the compressor for the given round; ``self`` unless clients and server share per-round randomness."""
        return self

    def for_shapes(self, shapes: Sequence[Sequence[int]]) -> Self:
        """Return the compressor for a concatenation of arrays with these shapes; ``self`` unless it uses the shapes."""
        return self

    def for_part(self, count: int, d: int) -> Compressor:
        """Adapt the settings, such as top-k's k, to compress only ``count`` of d entries. By default return ``self``."""
        return self

    @property
    def wants_non_zeros(self) -> bool:
        """Whether this compressor would turn zeros into non-zeros, and so should be wrapped in `NonZeros` to preserve them."""
        return not self.keeps_zeros and not self.wants_matrices

    @classmethod
    def header_of(cls, inner: Sequence[type[Compressor]]) -> str:
        """Return the `struct` format of the header, given the classes of the compressors that this one wraps, if any."""
        return cls.header

    @classmethod
    def from_payload(cls, scalars: Scalars, body: bytes, inner: Sequence[type[Compressor]]) -> Self:
        """Reconstruct the compressor that wrote a payload. The payload carries every parameter needed for decoding.

        ``inner`` lists the classes named after ``+`` in `codec`. A composed compressor reads their headers from ``body``.
        """
        if inner:
            raise WireError(f"{cls.name!r} is not composed with anything")
        return cls.from_scalars(scalars)

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Reconstruct a compressor from a payload's header. Compressors that wrap another override `from_payload` instead."""
        return cls()

    @property
    def plain(self) -> Compressor | None:
        """For a wrapper that also accepts unwrapped payloads, its inner compressor; None for any other compressor."""
        return None

    @property
    def other_forms(self) -> tuple[Compressor, ...]:
        """Other compressors whose payloads this one also accepts. A wrapper lists its inner compressor first."""
        return () if self.plain is None else (self.plain,)

    def adopted(self, payload: Payload) -> Payload:
        """Convert a payload that was received in another compressor's wire format into this compressor's own format."""
        return payload

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the (compressor, payload) to transmit: by default unchanged, but a wrapper may unwrap both."""
        return self, payload

    def _with(self, name: str, value: object) -> Self:
        """Return a copy of the same class with one field set, bypassing the constructor; ``self`` if it is unchanged."""
        old = getattr(self, name)
        if old is value or (not isinstance(value, Compressor) and old == value):  # equal compressors may differ in their round
            return self
        other = copied(self)
        for cached in [key for key in vars(other) if isinstance(getattr(type(self), key, None), functools.cached_property)]:
            del vars(other)[cached]
        object.__setattr__(other, name, value)
        return other


class ShapeAware(Compressor):
    """Base class of compressors that use the array's shape. They override `body_size_of` and `encode_array`."""

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return the body size in bytes for a flat vector of d coordinates."""
        return self.body_size_of((d,), dtype)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode a flat vector through `encode_array`."""
        return self.encode_array(flat, rng)


def _of_values(name: str) -> Any:
    return property(lambda self: getattr(self.values, name), doc="As for ``values``.")


class Composed(Compressor):
    """Base class of compressors that select some entries and compress them with an inner compressor, ``values``."""

    values: Compressor

    embeds_norm = _of_values("embeds_norm")
    randomized = _of_values("randomized")
    exact_decode = _of_values("exact_decode")
    pointwise = _of_values("pointwise")
    projects = _of_values("projects")  # <x, Q(x)> is that of the chosen entries
