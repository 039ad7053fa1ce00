"""`Arraywise`, the default compressor. This module adapts it to tensors; the others work on NumPy arrays."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Self, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.arraywise import queries
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.form import QUIET, Coded, Form, exact_numbers
from flwr_robustcomp.compressors.arraywise.planes import STEPS, Doubles, worst_error
from flwr_robustcomp.compressors.base import Compressor, Scalars, ShapeAware
from flwr_robustcomp.compressors.coding.bits import packed_size
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.ops.columns import Reader
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.payload import Payload, dtype_name
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor

    from flwr_robustcomp.compressors.masked_drive import MaskedDrive

__all__ = ["Arraywise"]

_FIELDS = 6
"""Of the header. Every form of `Drive` has fewer."""


@dataclass(frozen=True)
class Arraywise(ShapeAware):
    """Rotate and quantise each array of a model by itself; send small arrays exactly, and untouched rows not at all.

    Parameters
    ----------
    bits : int
        Bits per coordinate, in [1, 4].
    seed : int
        Rotation seed in [0, 2**64), equal on all nodes.

    Notes
    -----
    Each block of an array is rotated as in `Drive`, rounded to 2^bits levels, and sent with its norm. The scale delivers the
    whole update at once, so that the curve does not lag. All replies of a round share the basis: norms by array, sums and inner
    products come from the packed form.

    Rounding errors spread over a block, so a reply also names the rows that it touches. A sum is masked by the union of these
    masks. Norms and inner products are those before the mask, which can only shorten a vector.

    A server with this compressor also reads `Drive`, which clients send unless they are offered this form.

    Mods and the downlink send further arrays exactly (`packing.spared`). Where this compressor is the ``values`` of another,
    only arrays of up to 1,024 entries travel exactly. A row counts as untouched if its update is under a hundredth as long as
    those of the rows in the surrounding 4,096 entries.

    With error feedback it takes the scale of least error. Keep two bits or more then: nodes that solve their problem within a
    round correct each error a second time, and at one bit it can grow.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Arraywise
    >>> Q = Arraywise().for_shapes([(64, 64), (2,)])
    >>> update = torch.cat([1000 * torch.randn(4096), torch.tensor([0.5, -0.25])])
    >>> payload = Q.compress(update)
    >>> len(payload.body), Q.decompress(payload)[-2:].tolist()
    (1036, [0.5, -0.25])
    """

    bits: int = 2
    seed: int = 0
    round_: int = field(default=0, init=False, repr=False)
    shapes: tuple[tuple[int, ...], ...] = field(default=(), init=False, repr=False)
    exact: frozenset[int] = field(default=frozenset(), init=False, repr=False)
    least_error: bool = field(default=False, init=False, repr=False)

    name: ClassVar[str] = "arraywise"
    header: ClassVar[str] = "<QIBIII"
    refuses_non_finite: ClassVar[bool] = True
    exact_size = False
    exact_decode = True

    def __post_init__(self) -> None:
        require(type(self.bits) is int and self.bits in STEPS, "bits", self.bits, "an integer in [1, 4]")
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")

    def for_round(self, round_: int) -> Self:
        """Return this compressor with the rotation of a round."""
        require(0 <= round_ < 2**32, "round", round_, "in [0, 2**32)")
        return self._with("round_", round_)

    def for_shapes(self, shapes: Sequence[Sequence[int]]) -> Self:
        """Return this compressor for arrays of these shapes, laid end to end."""
        return self._with("shapes", tuple(map(tuple, shapes)))

    def sparing(self, arrays: Iterable[int]) -> Self:
        """Return this compressor sending the arrays with these numbers exactly. A reader need not know them."""
        return self._with("exact", frozenset(arrays))

    def for_feedback(self) -> Self:
        """Return this compressor with the scale of least error, for a sender that makes up for its errors later.

        Local training corrects the last round's error too. With the full scale, the two corrections can make it grow.
        """
        return self._with("least_error", True)

    @classmethod
    def from_payload(cls, scalars: Scalars, body: bytes, inner: Sequence[type[Compressor]]) -> Self:
        """Read the parameters, and which arrays travel exactly."""
        return super().from_payload(scalars, body, inner).sparing(exact_numbers(int(scalars[4]), body).tolist())

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Read the seed, the round and the bits."""
        return cls(bits=int(scalars[2]), seed=int(scalars[0])).for_round(int(scalars[1]))

    @property
    def pointwise(self) -> bool:
        """False: `delta` holds in expectation over the rotation."""
        return False

    @property
    def wants_non_zeros(self) -> bool:
        """False: it keeps rows of zeros itself."""
        return False

    def delta(self, d: int) -> float:
        """Return what rounding and quiet rows leave; it holds for each array by itself."""
        return 1 - worst_error(self.bits) - 2 * QUIET

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the most bytes, which are those of exact arrays and a mask."""
        shapes = self._shapes(shape)
        rows = sum(sides[0] if len(sides) > 1 else 1 for sides in shapes)
        return math.prod(shape) * dtype.itemsize + 4 * len(shapes) + packed_size(rows)

    def quantised_size(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the bytes of a body that touches all rows and spares no array."""
        blocks = blocks_of(self._shapes(shape))
        return blocks.tails.size * dtype.itemsize + 4 * blocks.sizes.size + packed_size(blocks.bodies.size, self.bits)

    # -- one vector -------------------------------------------------------------------------------------------------------

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack a model's flat vector, or one array."""
        return self.encode_values(as_numpy(array), dtype_name(array.dtype))

    def encode_values(self, x: Floats, dtype: str) -> tuple[Scalars, bytes]:
        """Pack the entries of a tensor with the dtype of this name, given in working precision."""
        form = self._form(x.shape, dtype)
        *lengths, body = form.write(form.encode(x.reshape(-1), self.exact, least_error=self.least_error))
        return (*self._parameters(x.shape), *lengths), body

    def decode_values(self, scalars: Scalars, body: bytes, shape: tuple[int, ...], dtype: str) -> Floats:
        """Check and unpack what `encode_values` returned; the entries are not yet rounded to a half type."""
        form = self._form(shape, dtype)
        self._check_header(scalars, shape)
        return queries.decode(form, _finite(form.read(int(scalars[4]), int(scalars[5]), body))).reshape(shape)

    def check(self, payload: Payload) -> None:
        """Ask for the configured header, the one form of every field, and finite numbers."""
        if _is_drive(payload):
            self._drive.check(payload)
            return
        self._check_header(payload.scalars, payload.shape)
        _finite(self.coded(payload))

    def _check_header(self, scalars: Scalars, shape: Sequence[int]) -> None:
        if (got := scalars[:4]) != (wanted := self._parameters(shape)):
            raise WireError(f"(seed, round, bits, arrays) must be {wanted}, as configured, got {got}")

    def decode(self, payload: Payload) -> Tensor:
        """Unpack, with the same bits on every machine."""
        if _is_drive(payload):
            return self._drive.decode(payload)
        return torch.from_numpy(queries.decode(self.form(payload), self.coded(payload))).to(payload.dtype)

    def reader(self, payload: Payload) -> Reader | None:
        """Return a reader of a reply of `Drive`. Its own form is read by `Windows`, all replies at once."""
        return self._drive.reader(payload) if _is_drive(payload) else None

    def exact_entries(self, payload: Payload, array: int) -> Floats | None:
        """Return the entries of the array with this number, unless it was quantised."""
        return None if _is_drive(payload) else queries.exact_entries(self.coded(payload), array)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||Q(x)||_q; for q = 2 from the norms of the blocks."""
        if _is_drive(payload):
            return self._drive.norm(payload, order)
        coded = self.coded(payload)
        return coded.norm if order == 2 else array_norm(queries.decode(self.form(payload), replace(coded, rows=None)), order)

    def array_norms(self, payload: Payload) -> Doubles:
        """Return the l2 norm of each array."""
        return queries.array_norms(self.coded(payload))

    # -- the replies of a round -------------------------------------------------------------------------------------------

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float] | Doubles) -> None:
        """Add the weighted sum. Weights of shape (m, arrays) scale each array of each payload by itself."""
        factors, (current, drive) = np.asarray(weights, np.float64), _by_form(payloads)
        with np.errstate(over="ignore", invalid="ignore"):  # a strategy refuses a step that is not finite
            for group in (current, *([i] for i in drive if factors.ndim == 2)):
                if counted := [i for i in group if factors[i].any()]:
                    vectors = [self.coded(payloads[i]) for i in counted]
                    queries.accumulate(self.form(payloads[0]), out.numpy(), vectors, factors[counted])
        if drive and factors.ndim == 1:
            self._drive.accumulate(out, [payloads[i] for i in drive], factors[drive].tolist())

    def inner_products(self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
        """Return all inner products from the planes; a reply of `Drive` among them costs one decoding and its m products."""
        (current, drive), products = _by_form(payloads), np.zeros((len(payloads), len(payloads)))
        if drive:
            products[np.ix_(drive, drive)] = self._drive.inner_products([payloads[i] for i in drive], chosen)
        if current:
            form, vectors = self.form(payloads[0]), [self.coded(payloads[i]) for i in current]
            products[np.ix_(current, current)] = queries.gram(form, vectors, chosen)
            for i in drive:
                products[i, current] = products[current, i] = queries.dots(form, vectors, self._drive.unmasked(payloads[i]))
        return products

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> Doubles:
        """Return the inner products with a dense vector, from the planes."""
        (current, drive), products = _by_form(payloads), np.zeros(len(payloads))
        if drive:
            products[drive] = self._drive.dot([payloads[i] for i in drive], x)
        if current:
            dense = as_numpy(x.detach().cpu().reshape(-1).contiguous())
            products[current] = queries.dots(self.form(payloads[0]), [self.coded(payloads[i]) for i in current], dense)
        return products

    # -- forms ------------------------------------------------------------------------------------------------------------

    @property
    def other_forms(self) -> tuple[Compressor, ...]:
        """Those of `Drive`, which clients send unless they are offered this one."""
        return (*self._drive.other_forms, self._drive)

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the compressor whose form a payload has."""
        return self._drive.sent_as(payload) if _is_drive(payload) else (self, payload)

    @property
    def _drive(self) -> MaskedDrive:
        return _drive_reader(self.round_, self.shapes)

    def is_own(self, payload: Payload) -> bool:
        """Whether a payload has this form, and none of `Drive`."""
        return not _is_drive(payload)

    def coded(self, payload: Payload) -> Coded:
        """Return a payload, parsed."""
        if _is_drive(payload):  # as exact arrays, which are too large to keep
            return self.form(payload).encode(as_numpy(self.decode(payload)), range(len(self._shapes(payload.shape))))
        if "coded" not in payload.notes:
            payload.notes["coded"] = self.form(payload).read(int(payload.scalars[4]), int(payload.scalars[5]), payload.body)
        return cast("Coded", payload.notes["coded"])

    def form(self, like: Payload | Tensor) -> Form:
        """Return the coder of such vectors in this round."""
        return self._form(like.shape, dtype_name(like.dtype))

    def _form(self, shape: Sequence[int], dtype: str) -> Form:
        return Form(blocks_of(self._shapes(shape)), dtype, self.bits, self.seed, self.round_)

    def _shapes(self, shape: Sequence[int]) -> tuple[tuple[int, ...], ...]:
        return self.shapes if tuple(shape) == (sum(map(math.prod, self.shapes)),) else (tuple(shape),)

    def _parameters(self, shape: Sequence[int]) -> Scalars:
        return self.seed, self.round_, self.bits, len(self._shapes(shape))


@functools.lru_cache(maxsize=4)
def _drive_reader(round_: int, shapes: tuple[tuple[int, ...], ...]) -> MaskedDrive:
    from flwr_robustcomp.compressors.drive import Drive  # noqa: PLC0415 - only for a reply in another form
    from flwr_robustcomp.compressors.masked_drive import MaskedDrive  # noqa: PLC0415

    return MaskedDrive(Drive().for_round(round_), shapes, either_scale=True)


def _finite(coded: Coded) -> Coded:
    with np.errstate(invalid="ignore"):
        if not math.isfinite(coded.norm * coded.norm):
            raise WireError("an entry is NaN or infinite, or the norm overflows")
    return coded


def _is_drive(payload: Payload) -> bool:
    return len(payload.scalars) < _FIELDS


def _by_form(payloads: Sequence[Payload]) -> tuple[list[int], list[int]]:
    """Return the places of the payloads in this form, and of those in a form of `Drive`."""
    places = range(len(payloads))
    return [i for i in places if not _is_drive(payloads[i])], [i for i in places if _is_drive(payloads[i])]
