"""`Arraywise`, the default compressor. This module is its tensor interface; the submodules work on NumPy arrays."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Container, Iterable, Sequence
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
    FOLDED_MARK,
    QUIET,
    Coded,
    Form,
    exact_numbers,
    is_folded,
    read_subspace,
    subspace_size,
)
from flwr_robustcomp.compressors.base import Compressor, Scalars, ShapeAware
from flwr_robustcomp.compressors.coding.bits import packed_size
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats
from flwr_robustcomp.compressors.coding.values import as_numpy, in_dtype
from flwr_robustcomp.compressors.payload import Payload, dtype_name, working_name
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.norms import array_norm
from flwr_robustcomp.ops.planes import STEPS, worst_error

if TYPE_CHECKING:
    from torch import Tensor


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
        sender = super().from_payload(scalars, body, inner)
        return sender.within(read_subspace(scalars, body)).with_exact(exact_numbers(scalars, body))

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Reconstruct the compressor from the seed, round and bit width in a header."""
        planes = _FOLDED_PLANES if is_folded(scalars) else int(scalars[2])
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
            payload.notes["subspace"] = read_subspace(payload.scalars, payload.body)
        return cast("Subspace", payload.notes["subspace"])

    def moved(self, payload: Payload, subspace: Subspace) -> Payload:
        """Repack a payload in another subspace. An array gets the gain if it is folded for the first time."""
        source = self.form(payload)
        target = self._form(payload.shape, source.dtype, subspace)
        if target.folding.overlaps(source.folding).min() == 1:  # only the header differs
            return Payload(payload.shape, payload.dtype, *target.write(self.coded(payload)))
        return self.repack(as_numpy(self.decode(payload)), payload, subspace)

    def repack(self, x: Floats, source: Payload, subspace: Subspace) -> Payload:
        """Like `moved`, for a multiple x of what a payload of any round has decoded to."""
        target = self._form(source.shape, dtype_name(source.dtype), subspace)
        exact = set(subspace.unfolded) | (self.coded(source).exact.keys() - target.folding.arrays)
        unbiased = set(target.folding.arrays).difference(self.form(source).folding.arrays)
        coded = target.encode(target.fold(np.nan_to_num(x), unbiased), exact, least_error=self.least_error)
        return Payload(source.shape, source.dtype, *target.write(coded))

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

    # -- one vector -------------------------------------------------------------------------------------------------------

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Encode a model's flattened update, or a single array, as (header scalars, body)."""
        return self.encode_values(as_numpy(array), dtype_name(array.dtype))

    def encode_values(self, x: Floats, dtype: str) -> tuple[Scalars, bytes]:
        """Encode a NumPy array in working precision as header scalars and a body. ``dtype`` names the model's dtype."""
        flat = x.reshape(-1)
        edges = blocks_of(self._shapes(x.shape)).edges
        form = self._form_to_send(x.shape, dtype, lambda array: bool(flat[edges[array] : edges[array + 1]].any()))
        folded = form.fold(flat, unbiased=form.folding.arrays if self._has_gain else ())
        return form.write(form.encode(folded, self.exact, least_error=self.least_error))

    def encode_in_groups(
        self, read: Callable[[range], Floats], moved: Container[int], dtype: str, sent: Callable[[Floats], None] | None = None
    ) -> tuple[Scalars, bytes]:
        """Return the bytes of `encode_values` for a model's update that is never whole.

        ``read`` returns some consecutive arrays as one vector, and is called once for each. Those that have not ``moved`` are
        zero. After each call, ``sent`` gets what those arrays decode to, in a vector that it may overwrite.
        """
        form = self._form_to_send((_total_size(self.shapes),), dtype, moved.__contains__)
        unbiased = form.folding.arrays if self._has_gain else ()
        show = None if sent is None else lambda part, coded: sent(queries.decode(part, coded))
        return form.write(form.encode_in_groups(read, self.exact, unbiased, least_error=self.least_error, show=show))

    def decode_values(self, scalars: Scalars, body: bytes, shape: tuple[int, ...], dtype: str) -> Floats:
        """Validate and decode a header and body into a NumPy array. A half-precision ``dtype`` is decoded as float32."""
        self._check_parameters(scalars, body, shape)
        form = self._form(shape, dtype, read_subspace(scalars, body))
        return queries.decode(form, _finite(form.read(scalars, body))).reshape(shape)

    def check(self, payload: Payload) -> None:
        """Validate the header, that every field is canonically encoded, and that the entries and the norm are finite."""
        self._check_parameters(payload.scalars, payload.body, payload.shape)
        _finite(self.coded(payload))

    def _check_parameters(self, scalars: Scalars, body: bytes, shape: Sequence[int]) -> None:
        """Raise `WireError` unless a payload's header and subspace are as configured and offered."""
        shapes = self._shapes(shape)
        bits = FOLDED_MARK if self.folds > 1 and is_folded(scalars) else self.planes
        configured = (self.seed, self.round_, bits, len(shapes))
        if scalars[:4] != configured:
            raise WireError(f"(seed, round, bits, arrays) must be {configured}, as configured, got {scalars[:4]}")

        subspace = read_subspace(scalars, body)
        if subspace.folds == 1:
            return
        without_exact = subspace._replace(unfolded=())
        if self.offered is not None:
            asked = self._asked(shapes)
            if without_exact not in (asked, asked._replace(phase=self.for_feedback().phase)):
                wanted, got = ((each.folds, each.phase, each.by_array[:8]) for each in (asked, subspace))
                raise WireError(f"(folds, phase, folds by array) must be {wanted}, as offered, got {got}")
        if subspace.unfolded:
            large = set(Folding(shapes, self.seed, without_exact).arrays)
            if list(subspace.unfolded) != sorted(large.intersection(subspace.unfolded)):
                raise WireError(f"unfolded arrays must be ascending and large, got {list(subspace.unfolded[:8])}")

    def decode(self, payload: Payload) -> Tensor:
        """Return Q(x) as a flat vector, bit-identical on every machine."""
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

    def exact_entries(self, payload: Payload, array: int) -> Floats | None:
        """Return the exact entries of the array at this index; None if it was quantised."""
        return queries.exact_entries(self.form(payload), self.coded(payload), array)

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the norm of the decoded vector. The l2 norm comes from the stored block norms, without decoding."""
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
        for group in self._by_subspace(payloads):
            counted = [i for i in group if factors[i].any()]
            if counted:
                with np.errstate(over="ignore", invalid="ignore"):  # a strategy refuses a step that is not finite
                    queries.accumulate(self.stack([payloads[i] for i in counted]), out.numpy(), factors[counted])

    def inner_products(self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
        """Return the Gram matrix, computed from the quantised bits. Payloads of different subspaces are decoded.

        ``chosen``, if given, indexes runs of 64 coordinates, from which the matrix is estimated.
        """
        if not self.have_one_form(payloads):
            return super().inner_products(payloads, chosen)
        return queries.gram(self.stack(payloads), chosen)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> Doubles:
        """Return each payload's inner product with x, computed from the quantised bits without decoding."""
        dense = as_numpy(x.detach().cpu().reshape(-1).contiguous())
        products = np.zeros(len(payloads))
        for group in self._by_subspace(payloads):
            products[group] = queries.dots(self.stack([payloads[i] for i in group]), dense)
        return products

    # -- forms ------------------------------------------------------------------------------------------------------------

    @property
    def other_forms(self) -> tuple[Compressor, ...]:
        """Below one bit, the unfolded format at two bits, which a client sends if it has missed the offer."""
        return (self.folded(1),) if self.folds > 1 else ()

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the compressor whose wire format the payload uses, and the unchanged payload."""
        if is_folded(payload.scalars) == (self.folds > 1):
            return self, payload
        return self.folded(MOST_FOLDS if is_folded(payload.scalars) else 1), payload

    def coded(self, payload: Payload) -> Coded:
        """Parse a payload into its fields, cached."""
        if "coded" not in payload.notes:
            payload.notes["coded"] = self.form(payload).read(payload.scalars, payload.body)
        return cast("Coded", payload.notes["coded"])

    def stack(self, payloads: Sequence[Payload]) -> queries.Stack:
        """Parse payloads that `have_one_form`, to be read together."""
        return queries.Stack(self.form(payloads[0]), [*map(self.coded, payloads)])

    def form(self, like: Payload) -> Form:
        """Return this round's encoder and parser (`Form`) for vectors with the shape, dtype and subspace of ``like``."""
        # To look a form up takes time in the number of arrays, and some callers ask once for each array.
        reader, form = cast("tuple[Arraywise | None, Form]", like.notes.get("form", (None, None)))
        if reader is not self:
            form = self._form(like.shape, dtype_name(like.dtype), self.subspace_of(like))
            like.notes["form"] = self, form
        return form

    def _form_to_send(self, shape: Sequence[int], dtype: str, has_moved: Callable[[int], bool]) -> Form:
        """Return the round's form, with the whole of each large array that has moved and must be sent exactly."""
        subspace = self._asked(self._shapes(shape))
        if self.subspace is None and self.folds > 1:
            large = Folding(self._shapes(shape), self.seed, subspace).arrays
            subspace = subspace._replace(unfolded=tuple(i for i in large if i in self.exact and has_moved(i)))
        return self._form(shape, dtype, subspace)

    def _form(self, shape: Sequence[int], dtype: str, subspace: Subspace) -> Form:
        return _form_of(self._shapes(shape), subspace, dtype, self.planes, self.seed, self.round_)

    def have_one_form(self, payloads: Sequence[Payload]) -> bool:
        """Whether there are payloads, and all lie in one subspace."""
        return len(self._by_subspace(payloads)) == 1

    def _by_subspace(self, payloads: Sequence[Payload]) -> list[list[int]]:
        groups: dict[Subspace, list[int]] = {}
        for i, payload in enumerate(payloads):
            groups.setdefault(self.subspace_of(payload), []).append(i)
        return [*groups.values()]

    def _shapes(self, shape: Sequence[int]) -> tuple[tuple[int, ...], ...]:
        return self.shapes if tuple(shape) == (_total_size(self.shapes),) else (tuple(shape),)


@functools.lru_cache(maxsize=256)
def _form_of(shapes: tuple[tuple[int, ...], ...], subspace: Subspace, dtype: str, planes: int, seed: int, round_: int) -> Form:
    return Form(Folding(shapes, seed, subspace), dtype, planes, seed, round_)


@functools.lru_cache(maxsize=256)
def _total_size(shapes: tuple[tuple[int, ...], ...]) -> int:
    return sum(map(math.prod, shapes))


def _finite(coded: Coded) -> Coded:
    with np.errstate(invalid="ignore"):
        if not math.isfinite(coded.norm * coded.norm):
            raise WireError("an entry is NaN or infinite, or the norm overflows")
    return coded
