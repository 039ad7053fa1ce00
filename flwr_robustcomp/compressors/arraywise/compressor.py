"""`Arraywise`, the default compressor. This module is its tensor interface; the submodules work on NumPy arrays."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal, Self, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.arraywise import queries
from flwr_robustcomp.compressors.arraywise.blocks import blocks_of
from flwr_robustcomp.compressors.arraywise.folding import (
    FEWEST_FOLDS,
    FOLDED_VERSION,
    LIFETIME,
    MOST_FOLDS,
    PACE,
    Folding,
    Subspace,
    most_folds_of,
)
from flwr_robustcomp.compressors.arraywise.form import (
    QUIET,
    STEPS,
    Coded,
    Form,
    exact_numbers,
    read_subspace,
    subspace_size,
    worst_error,
)
from flwr_robustcomp.compressors.base import Compressor, Scalars, ShapeAware
from flwr_robustcomp.compressors.coding.bits import packed_size
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats
from flwr_robustcomp.compressors.coding.values import as_numpy, in_dtype
from flwr_robustcomp.compressors.ops.columns import Reader
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.payload import Payload, dtype_name, working_name
from flwr_robustcomp.errors import WireError, require

if TYPE_CHECKING:
    from torch import Tensor

    from flwr_robustcomp.compressors.masked_drive import MaskedDrive

__all__ = ["Arraywise", "check_bits"]

_FIELDS = 6
"""Number of scalars in an `Arraywise` header. A received payload with fewer is in the `Drive` format instead."""

_FOLDED_MARK = 255
"""The mark in a folded payload's header, in the place of its bits, which are `_FOLDED_PLANES`."""

_FOLDED_PLANES = 2
"""One plane and half the folds would be about as noisy. But two keep the cosines that the defence is made for."""

_AUTO_FOLDS = 32
"""The most folds of ``bits = "auto"``. Beyond them, small arrays and buffers take most of the bytes."""


def check_bits(field: str, bits: object) -> None:
    """Raise `ConfigurationError` unless `Arraywise` can send so many bits per coordinate."""
    is_whole = type(bits) in (int, float) and bits in STEPS
    is_fraction = isinstance(bits, float) and _FOLDED_PLANES / MOST_FOLDS <= bits < 1
    require(is_whole or is_fraction or bits == "auto", field, bits, '"auto", 1, 2, 3, 4, or a number in [0.03125, 1)')


@dataclass(frozen=True)
class Arraywise(ShapeAware):
    """Rotate and quantise each array of a model separately. Small arrays are sent exactly, and all-zero rows are omitted.

    Parameters
    ----------
    bits : int, float or "auto"
        Bits per coordinate: 1 to 4, or a fraction down to 1/32 (docs/guide/bits.md#below-one-bit). "auto" is short for 1/16
        with ``adaptive``.
    seed : int
        Rotation seed in [0, 2**64), equal on all nodes.
    adaptive : bool
        Whether a fraction is only the fewest bits. The server then gives each array as many as it needs, up to two.

    Notes
    -----
    Each block of an array is rotated as in `Drive`, rounded to 2^bits levels, and sent with its norm. The scale does not shrink
    the update, so convergence does not lag. All replies of a round share the rotation, so per-array norms, sums and inner
    products need no decoding.

    Quantisation error spreads over a block, so a reply also carries a mask of the rows that it updates ("touches"). A sum is
    masked by the union of these masks. Norms and inner products are computed before masking, which can only shorten a vector. A
    row counts as untouched if its norm is under a hundredth of the row norms in the surrounding 4,096 entries.

    A server with this compressor also accepts `Drive`, which clients send unless the server announces this format.

    Arrays of up to 1,024 entries are always sent exactly. Mods and the downlink add others, such as variances
    (`packing.exact`), but not if this compressor is the ``values`` of another.

    With error feedback, the scale minimises the error instead, and ``bits`` should be at least 2. A node whose local training
    converges within a round corrects each error a second time, and at one bit the error can then grow.

    Below one bit, arrays are first folded up to k = ceil(2 / bits) times, into a random subspace that the nodes share, and
    then get two bits. The update is multiplied by k, so it is unbiased, with the variance `omega`, and decodes about sqrt(k)
    times too long. With error feedback it is only projected, which is a contraction with 1/k of the `delta` of two bits.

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

    bits: int | float | Literal["auto"] = 2
    seed: int = 0
    adaptive: bool = field(default=False, kw_only=True)
    round_: int = field(default=0, init=False, repr=False)
    shapes: tuple[tuple[int, ...], ...] = field(default=(), init=False, repr=False)
    exact: frozenset[int] = field(default=frozenset(), init=False, repr=False)
    least_error: bool = field(default=False, init=False, repr=False)
    subspace: Subspace | None = field(default=None, init=False, repr=False)
    offered: Subspace | None = field(default=None, init=False, repr=False)

    name: ClassVar[str] = "arraywise"
    later_versions: ClassVar[tuple[int, ...]] = (FOLDED_VERSION,)
    header: ClassVar[str] = "<QIBIII"
    refuses_non_finite: ClassVar[bool] = True
    exact_size = False
    exact_decode = True

    def __post_init__(self) -> None:
        check_bits("bits", self.bits)
        require(isinstance(self.seed, int) and 0 <= self.seed < 2**64, "seed", self.seed, "an integer in [0, 2**64)")
        require(isinstance(self.adaptive, bool), "adaptive", self.adaptive, "True or False")
        if self.bits == "auto":
            object.__setattr__(self, "bits", _FOLDED_PLANES / _AUTO_FOLDS)
            object.__setattr__(self, "adaptive", True)
        require(self.folds > 1 or not self.adaptive, "adaptive", self.adaptive, f"False with bits = {self.bits}")

    def __repr__(self) -> str:
        adaptive = ", adaptive=True" if self.adaptive else ""
        return f"{type(self).__qualname__}(bits={self.bits!r}, seed={self.seed!r}{adaptive})"

    def for_round(self, round_: int) -> Self:
        """Return this compressor with the given round's rotation."""
        require(0 <= round_ < 2**32, "round", round_, "in [0, 2**32)")
        return self._with("round_", round_)

    def for_shapes(self, shapes: Sequence[Sequence[int]]) -> Self:
        """Return this compressor for a concatenation of arrays with these shapes."""
        return self._with("shapes", tuple(map(tuple, shapes)))

    def with_exact(self, arrays: Iterable[int]) -> Self:
        """Return a copy that sends the model arrays at these indices unquantised. The receiver needs no matching setting."""
        return self._with("exact", frozenset(arrays))

    def with_bits(self, bits: int) -> Self:
        """Return a copy that sends this whole number of bits."""
        return self._with("bits", bits)

    def for_feedback(self) -> Self:
        """Return a copy for use with error feedback. Its block scales minimise the error, at the cost of a shorter update.

        Error feedback and local training both correct the last round's error, so with the default scales that error could grow.
        """
        return self._with("least_error", True)

    @classmethod
    def from_payload(cls, scalars: Scalars, body: bytes, inner: Sequence[type[Compressor]]) -> Self:
        """Reconstruct the compressor that wrote a payload, including the set of arrays that it sent unquantised."""
        subspace = _subspace_in(scalars, body)
        exact = exact_numbers(int(scalars[4]), body, subspace_size(subspace)).tolist()
        return super().from_payload(scalars, body, inner).within(subspace).with_exact(exact)

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Reconstruct the compressor from the seed, round and bit width in a header."""
        planes = _FOLDED_PLANES if _is_folded(scalars) else int(scalars[2])
        return cls(bits=planes, seed=int(scalars[0])).for_round(int(scalars[1]))

    @property
    def pointwise(self) -> bool:
        """False: the compression error bound (`delta`) holds only in expectation over the random rotation."""
        return False

    @property
    def wants_non_zeros(self) -> bool:
        """False: this compressor preserves all-zero rows without a `NonZeros` wrapper."""
        return False

    def delta(self, d: int) -> float | None:
        """Return the contraction factor guaranteed for each array, allowing for quantisation and dropped near-zero rows.

        Below one bit there is none, except `for_feedback`. The subspace then holds 1/k of the squared norm in expectation.
        """
        if self.folds > 1 and self._has_gain:
            return None
        return (1 - worst_error(self.planes) - 2 * QUIET) / self.folds

    def omega(self, d: int) -> float | None:
        """Return the bound k (1 + e) - 1 on the variance below one bit, where e bounds the squared error of two bits."""
        if self.folds == 1:
            return None
        return self.folds * (1 + worst_error(self.planes) + 2 * QUIET) - 1

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the largest body size in bytes: every array unquantised, plus the bitmap of non-zero rows."""
        shapes = self._shapes(shape)
        rows = sum(sides[0] if len(sides) > 1 else 1 for sides in shapes)
        largest_subspace = self._asked(shapes)._replace(unfolded=tuple(range(len(shapes))))
        return subspace_size(largest_subspace) + math.prod(shape) * dtype.itemsize + 4 * len(shapes) + packed_size(rows)

    def quantised_size(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the body size in bytes if no row is omitted and every large array is quantised."""
        subspace = self._asked(self._shapes(shape))
        blocks = self._form(shape, dtype_name(dtype), subspace).blocks
        levels = packed_size(blocks.bodies.size, self.planes)
        return subspace_size(subspace) + blocks.tails.size * dtype.itemsize + 4 * blocks.sizes.size + levels

    # -- below one bit ----------------------------------------------------------------------------------------------------

    @property
    def folds(self) -> int:
        """The most times that an array is folded: 1 from one bit on."""
        chosen = self.subspace or self.offered
        if chosen is not None:
            return chosen.folds
        if float(self.bits) >= 1:
            return 1
        ratio = round(_FOLDED_PLANES / float(self.bits), 9)
        if self.adaptive:
            return math.floor(ratio)
        return max(FEWEST_FOLDS, math.ceil(ratio))

    @property
    def planes(self) -> int:
        """The bits of a coordinate that is sent."""
        return _FOLDED_PLANES if self.folds > 1 else int(self.bits)

    @property
    def phase(self) -> int:
        """The round's `Subspace.phase`. A residual lies outside the last subspace, so error feedback renews all signs."""
        if self.least_error:
            return self.round_ * LIFETIME % 2**32
        if self.offered is None:
            return self.round_ * PACE % 2**32
        return self.offered.phase

    @property
    def sent_version(self) -> int:
        """The format version of this compressor's payloads. Folded ones have their own."""
        return FOLDED_VERSION if self.folds > 1 else self.version

    @property
    def _has_gain(self) -> bool:
        return self.subspace is None and not self.least_error

    def folded(self, folds: int) -> Self:
        """Return a copy that folds large arrays so many times; with 1, it sends its `planes` for every coordinate."""
        bits = self.planes if folds == 1 else _FOLDED_PLANES / folds
        return self._with("bits", bits)._with("adaptive", False)._with("subspace", None)._with("offered", None)

    def for_offer(self, subspace: Subspace) -> Self:
        """Return a copy that folds each array as a server asks, and accepts no payload that is folded otherwise."""
        if subspace.folds == 1:
            return self.folded(1)
        return self.folded(subspace.folds)._with("offered", subspace)

    def within(self, subspace: Subspace) -> Self:
        """Return a copy that projects onto a subspace, without the gain k. It is for a vector that has had its gain."""
        if subspace.folds == 1:
            return self.folded(1)
        return self.folded(subspace.folds)._with("subspace", subspace)

    def subspace_of(self, payload: Payload) -> Subspace:
        """Return the subspace in which a payload lies."""
        if "subspace" not in payload.notes:
            payload.notes["subspace"] = Subspace() if _is_drive(payload) else _subspace_in(payload.scalars, payload.body)
        return cast("Subspace", payload.notes["subspace"])

    def moved(self, payload: Payload, subspace: Subspace) -> Payload:
        """Repack a payload in another subspace. An array gets the gain if it is folded for the first time."""
        source = self.form(payload)
        target = self._form(payload.shape, source.dtype, subspace)
        if self.is_own(payload) and target.folding.overlaps(source.folding).min() == 1:  # only the header differs
            return Payload(payload.shape, payload.dtype, *self._write(target, self.coded(payload)))
        return self.repack(as_numpy(self.decode(payload)), payload, subspace)

    def repack(self, x: Floats, source: Payload, subspace: Subspace) -> Payload:
        """Like `moved`, for a multiple x of what a payload of any round has decoded to."""
        target = self._form(source.shape, dtype_name(source.dtype), subspace)
        exact = set(subspace.unfolded)
        if self.is_own(source):
            exact.update(self.coded(source).exact.keys() - target.folding.arrays)
        unbiased = set(target.folding.arrays).difference(self.form(source).folding.arrays)
        return Payload(source.shape, source.dtype, *self._serialise(target, np.nan_to_num(x), exact, unbiased))

    def _asked(self, shapes: Sequence[Sequence[int]]) -> Subspace:
        """Return the round's subspace for an update without exact arrays. An offer for another model folds nothing."""
        if self.subspace is not None:
            return self.subspace
        if self.folds == 1:
            return Subspace()
        if self.offered is None:
            by_array = tuple(min(self.folds, most_folds_of(shape)) for shape in shapes)
        elif len(self.offered.by_array) == len(shapes):
            by_array = self.offered.by_array
        else:
            by_array = (1,) * len(shapes)
        return Subspace(self.folds, self.phase, by_array=by_array)

    def _subspace_for(self, shapes: tuple[tuple[int, ...], ...], has_moved: Callable[[int], bool]) -> Subspace:
        """Return the round's subspace, with the whole of each large array that has moved and must be sent exactly."""
        asked = self._asked(shapes)
        if self.subspace is not None or self.folds == 1:
            return asked
        unfolded = [i for i in Folding(shapes, self.seed, asked).arrays if i in self.exact and has_moved(i)]
        return asked._replace(unfolded=tuple(unfolded))

    def _check_subspace(self, subspace: Subspace, shape: Sequence[int]) -> None:
        shapes = self._shapes(shape)
        without_exact = subspace._replace(unfolded=())
        if subspace.folds > 1 and self.offered is not None:
            asked = self._asked(shapes)
            if without_exact not in (asked, asked._replace(phase=self.for_feedback().phase)):
                wanted, got = ((each.folds, each.phase, each.by_array[:8]) for each in (asked, subspace))
                raise WireError(f"(folds, phase, folds by array) must be {wanted}, as offered, got {got}")
        if subspace.unfolded:
            large = set(Folding(shapes, self.seed, without_exact).arrays)
            if list(subspace.unfolded) != sorted(large.intersection(subspace.unfolded)):
                raise WireError(f"unfolded arrays must be ascending and large, got {list(subspace.unfolded[:8])}")

    # -- one vector -------------------------------------------------------------------------------------------------------

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode a model's flattened update, or a single array, as (header scalars, body)."""
        return self.encode_values(as_numpy(array), dtype_name(array.dtype))

    def encode_values(self, x: Floats, dtype: str) -> tuple[Scalars, bytes]:
        """Encode a NumPy array in working precision as header scalars and a body. ``dtype`` names the model's dtype."""
        flat = x.reshape(-1)
        shapes = self._shapes(x.shape)
        edges = blocks_of(shapes).edges
        subspace = self._subspace_for(shapes, lambda array: bool(flat[edges[array] : edges[array + 1]].any()))
        form = self._form(x.shape, dtype, subspace)
        return self._serialise(form, flat, self.exact, unbiased=form.folding.arrays if self._has_gain else ())

    def encode_in_groups(
        self, read: Callable[[range], Floats], moved: Container[int], dtype: str, sent: Callable[[Floats], None] | None = None
    ) -> tuple[Scalars, bytes]:
        """Return the bytes of `encode_values` for a model's update that is never whole.

        ``read`` returns some consecutive arrays as one vector, and is called once for each. Those that have not ``moved`` are
        zero. After each call, ``sent`` gets what those arrays decode to, in a vector that it may overwrite.
        """
        form = self._form((_total_size(self.shapes),), dtype, self._subspace_for(self.shapes, moved.__contains__))
        unbiased = form.folding.arrays if self._has_gain else ()
        show = None if sent is None else lambda part, coded: sent(queries.decode(part, coded))
        return self._write(form, form.encode_in_groups(read, self.exact, unbiased, least_error=self.least_error, show=show))

    def _serialise(self, form: Form, x: Floats, exact: Collection[int], unbiased: Collection[int]) -> tuple[Scalars, bytes]:
        return self._write(form, form.encode(form.fold(x, unbiased), exact, least_error=self.least_error))

    def _write(self, form: Form, coded: Coded) -> tuple[Scalars, bytes]:
        *lengths, body = form.write(coded)
        return (*self._parameters(len(form.folding.shapes), folded=form.folding.subspace.folds > 1), *lengths), body

    def decode_values(self, scalars: Scalars, body: bytes, shape: tuple[int, ...], dtype: str) -> Floats:
        """Validate and decode a header and body into a NumPy array. A half-precision ``dtype`` is decoded as float32."""
        self._check_header(scalars, shape)
        subspace = _subspace_in(scalars, body)
        self._check_subspace(subspace, shape)
        form = self._form(shape, dtype, subspace)
        return queries.decode(form, _finite(form.read(int(scalars[4]), int(scalars[5]), body))).reshape(shape)

    def check(self, payload: Payload) -> None:
        """Validate the header, that every field is canonically encoded, and that the entries and the norm are finite."""
        if _is_drive(payload):
            self._drive.check(payload)
            return
        self._check_header(payload.scalars, payload.shape)
        self._check_subspace(self.subspace_of(payload), payload.shape)
        _finite(self.coded(payload))

    def _check_header(self, scalars: Scalars, shape: Sequence[int]) -> None:
        wanted = self._parameters(len(self._shapes(shape)), folded=self.folds > 1 and _is_folded(scalars))
        if scalars[:4] != wanted:
            raise WireError(f"(seed, round, bits, arrays) must be {wanted}, as configured, got {scalars[:4]}")

    def decode(self, payload: Payload) -> Tensor:
        """Return Q(x) as a flat vector, bit-identical on every machine."""
        if _is_drive(payload):
            return self._drive.decode(payload)
        return in_dtype(torch.from_numpy(queries.decode(self.form(payload), self.coded(payload))), payload.dtype)

    def decompress_rows(self, payloads: Sequence[Payload]) -> Tensor:
        """Decode k payloads into the rows of a matrix, shape (k, d)."""
        if type(self) is not Arraywise or not self.have_one_form(payloads):
            return super().decompress_rows(payloads)
        form, dtype = self.form(payloads[0]), payloads[0].dtype
        rows = np.empty((len(payloads), payloads[0].size), working_name(form.dtype))
        for row, payload in zip(rows, payloads, strict=True):
            row[:] = queries.decode(form, self.coded(payload), row[: form.blocks.edges[-1]])
        return in_dtype(torch.from_numpy(rows), dtype)

    def reader(self, payload: Payload) -> Reader | None:
        """Return a coordinate-range decoder if the payload is in the fallback `Drive` format; else None (use `Windows`)."""
        return self._drive.reader(payload) if _is_drive(payload) else None

    def exact_entries(self, payload: Payload, array: int) -> Floats | None:
        """Return the exact entries of the array at this index; None if it was quantised."""
        if _is_drive(payload):
            return None
        return queries.exact_entries(self.form(payload), self.coded(payload), array)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the norm of the decoded vector. The l2 norm comes from the stored block norms, without decoding."""
        if _is_drive(payload):
            return self._drive.norm(payload, order)
        coded = self.coded(payload)
        if order == 2:
            return coded.norm
        return array_norm(queries.decode(self.form(payload), replace(coded, rows=None)), order)

    def array_norms(self, payload: Payload) -> Doubles:
        """Return the l2 norm of each array."""
        return queries.array_norms(self.coded(payload))

    # -- the replies of a round -------------------------------------------------------------------------------------------

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float] | Doubles) -> None:
        """Add the weighted sum to ``out``. ``weights`` has shape (m,), or (m, arrays) to weight each array separately."""
        factors = np.asarray(weights, np.float64)
        groups, drive = self._by_form(payloads)
        with np.errstate(over="ignore", invalid="ignore"):  # a strategy refuses a step that is not finite
            for group in (*groups, *([i] for i in drive if factors.ndim == 2)):
                counted = [i for i in group if factors[i].any()]
                if counted:
                    vectors = [self.coded(payloads[i]) for i in counted]
                    queries.accumulate(self.form(payloads[group[0]]), out.numpy(), vectors, factors[counted])
        if drive and factors.ndim == 1:
            self._drive.accumulate(out, [payloads[i] for i in drive], factors[drive].tolist())

    def inner_products(self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
        """Return the Gram matrix, computed from the quantised bits. Payloads in the fallback `Drive` format may be decoded.

        ``chosen``, if given, indexes runs of 64 coordinates, from which the matrix is estimated.
        """
        groups, drive = self._by_form(payloads)
        if len(groups) > 1:
            return super().inner_products(payloads, chosen)
        products = np.zeros((len(payloads), len(payloads)))
        if drive:
            products[np.ix_(drive, drive)] = self._drive.inner_products([payloads[i] for i in drive], chosen)
        for current in groups:
            form = self.form(payloads[current[0]])
            vectors = [self.coded(payloads[i]) for i in current]
            products[np.ix_(current, current)] = queries.gram(form, vectors, chosen)
            for i in drive:
                products[i, current] = products[current, i] = queries.dots(form, vectors, self._drive.unmasked(payloads[i]))
        return products

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> Doubles:
        """Return each payload's inner product with x, computed from the quantised bits without decoding."""
        groups, drive = self._by_form(payloads)
        products = np.zeros(len(payloads))
        if drive:
            products[drive] = self._drive.dot([payloads[i] for i in drive], x)
        for group in groups:
            dense = as_numpy(x.detach().cpu().reshape(-1).contiguous())
            products[group] = queries.dots(self.form(payloads[group[0]]), [self.coded(payloads[i]) for i in group], dense)
        return products

    # -- forms ------------------------------------------------------------------------------------------------------------

    @property
    def other_forms(self) -> tuple[Compressor, ...]:
        """The formats of a client that has missed the offer: the variants of `Drive` and, below one bit, two bits."""
        unfolded = [self.folded(1)] if self.folds > 1 else []
        return (*unfolded, *self._drive.other_forms, self._drive)

    def adopted(self, payload: Payload) -> Payload:
        """Return a payload that came in one of the `other_forms` as it is."""
        return payload

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the compressor whose wire format the payload uses, and the unchanged payload."""
        if _is_drive(payload):
            return self._drive.sent_as(payload)
        if _is_folded(payload.scalars) == (self.folds > 1):
            return self, payload
        return self.folded(MOST_FOLDS if _is_folded(payload.scalars) else 1), payload

    @property
    def _drive(self) -> MaskedDrive:
        return _drive_reader(self.round_, self.shapes)

    def is_own(self, payload: Payload) -> bool:
        """Whether the payload is in the `Arraywise` format rather than a fallback `Drive` format."""
        return not _is_drive(payload)

    def coded(self, payload: Payload) -> Coded:
        """Parse a payload into its fields, cached. A fallback `Drive` payload is decoded into unquantised arrays, uncached."""
        if _is_drive(payload):  # the dense arrays are too large to cache
            return self.form(payload).encode(as_numpy(self.decode(payload)), range(len(self._shapes(payload.shape))))
        if "coded" not in payload.notes:
            payload.notes["coded"] = self.form(payload).read(int(payload.scalars[4]), int(payload.scalars[5]), payload.body)
        return cast("Coded", payload.notes["coded"])

    def form(self, like: Payload | Tensor) -> Form:
        """Return this round's encoder and parser (`Form`) for vectors with the shape, dtype and subspace of ``like``."""
        if not isinstance(like, Payload):
            return self._form(like.shape, dtype_name(like.dtype), Subspace())
        # To look a form up takes time in the number of arrays, and some callers ask once for each array.
        reader, form = cast("tuple[Arraywise | None, Form]", like.notes.get("form", (None, None)))
        if reader is not self:
            form = self._form(like.shape, dtype_name(like.dtype), self.subspace_of(like))
            like.notes["form"] = self, form
        return form

    def _form(self, shape: Sequence[int], dtype: str, subspace: Subspace) -> Form:
        return _form_of(self._shapes(shape), subspace, dtype, self.planes, self.seed, self.round_)

    def have_one_form(self, payloads: Sequence[Payload]) -> bool:
        """Whether all payloads are in this format, and in one subspace."""
        groups, drive = self._by_form(payloads)
        return len(groups) == 1 and not drive

    def _by_form(self, payloads: Sequence[Payload]) -> tuple[list[list[int]], list[int]]:
        """Return the indices of the `Arraywise` payloads, grouped by subspace, and those of the fallback `Drive` payloads."""
        groups: dict[Subspace, list[int]] = {}
        drive = []
        for i, payload in enumerate(payloads):
            if _is_drive(payload):
                drive.append(i)
            else:
                groups.setdefault(self.subspace_of(payload), []).append(i)
        return [*groups.values()], drive

    def _shapes(self, shape: Sequence[int]) -> tuple[tuple[int, ...], ...]:
        return self.shapes if tuple(shape) == (_total_size(self.shapes),) else (tuple(shape),)

    def _parameters(self, arrays: int, *, folded: bool) -> Scalars:
        return self.seed, self.round_, _FOLDED_MARK if folded else self.planes, arrays


@functools.lru_cache(maxsize=256)
def _form_of(shapes: tuple[tuple[int, ...], ...], subspace: Subspace, dtype: str, planes: int, seed: int, round_: int) -> Form:
    return Form(Folding(shapes, seed, subspace), dtype, planes, seed, round_)


@functools.lru_cache(maxsize=256)
def _total_size(shapes: tuple[tuple[int, ...], ...]) -> int:
    return sum(map(math.prod, shapes))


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


def _is_folded(scalars: Scalars) -> bool:
    return scalars[2] == _FOLDED_MARK


def _subspace_in(scalars: Scalars, body: bytes) -> Subspace:
    return read_subspace(body, int(scalars[3])) if _is_folded(scalars) else Subspace()
