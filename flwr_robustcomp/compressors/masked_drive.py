"""`Drive` as mods and strategies use it: one basis for all replies, and untouched rows stay as they are."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Self, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors.as_values import AsValues
from flwr_robustcomp.compressors.base import Compressor, Scalars
from flwr_robustcomp.compressors.bits import packed_size
from flwr_robustcomp.compressors.columns import Columns
from flwr_robustcomp.compressors.drive import Drive
from flwr_robustcomp.compressors.masked_form import HEADER, MaskedForm
from flwr_robustcomp.compressors.non_zeros import NonZeros
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.compressors.products import mixed_products
from flwr_robustcomp.compressors.rotation import MAX_BLOCK
from flwr_robustcomp.compressors.segments import Mask, Segments, segments_of
from flwr_robustcomp.compressors.support import Shape
from flwr_robustcomp.compressors.values import as_numpy

__all__ = ["MaskedDrive"]

# The forms of its payloads, told apart by their number of scalars.
_PLAIN, _NON_ZEROS, _MASKED = 3, 4, 5


@dataclass(frozen=True)
class MaskedDrive(AsValues):
    """`Drive` over all coordinates, with a mask of the rows that the update touches.

    Parameters
    ----------
    values : Drive
        With a rotation.
    shapes : sequence of tuple of int
        The arrays that lie end to end in a vector; by default it is one array.
    either_scale : bool
        Whether to read payloads of both scales, for a server that has chosen the scale itself.

    Notes
    -----
    Blocks lie where the model's layout puts them, whatever is zero. So each reply is a vector u of scaled signs in the round's
    one basis, and norms, inner products, sums and rules by coordinates come from the packed bits of u.

    A rotation spreads its rounding error over a whole block, also over rows of zeros. Therefore a reply has a mask M of the
    `segments` that it touches. Alone it decodes to Q(x) = M u, and an aggregate is masked by the union of its replies' masks: a
    frozen array, and a row that none of them touched, get exact zeros. A zero inside a touched row is an ordinary value.

    *Guarantee.* M x = x, so ||M u - x|| <= ||u - x||: the mask loses nothing (`delta_of`). Filters see the u that are added.
    The union is an orthogonal projection, so no mask, true or false, lengthens an aggregate.

    *Wire.* An update that touches every segment travels as a payload of `Drive`, to the byte; any other in the `masked_form`.
    Earlier clients send ``NonZeros(Drive())``, whose basis depends on their zeros. Such a reply is decoded by itself, and
    counts exactly in sums and inner products. For a sketch or a rule by coordinates it is quantised again in the shared basis.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.compressors.masked_drive import MaskedDrive
    >>> Q = MaskedDrive()
    >>> Q.decompress(Q.compress(torch.tensor([[1.0, 2.0, 3.0], [0.0, 0.0, 0.0]])))[1]
    tensor([0., 0., 0.])
    """

    values: Drive = field(default_factory=Drive)
    shapes: tuple[Shape, ...] = ()
    either_scale: bool = False

    name: ClassVar[str] = "masked-drive"
    header: ClassVar[str] = HEADER
    projects = False
    refuses_non_finite: ClassVar[bool] = True
    exact_size = False

    def delta(self, d: int) -> float | None:
        """Return that of a vector."""
        return self.delta_of((d,))

    def delta_of(self, shape: Sequence[int]) -> float | None:
        """Return that of `Drive`, or 1/4 where the model can have sparse chunks, which are rounded twice.

        The first rounding is a projection that loses a share e <= 0.0285 (`Eden`), and `Drive` loses half of the rest at most.
        By the triangle inequality both lose at most (sqrt(e) + sqrt((1 - e) / 2))^2 < 3/4, in expectation.
        """
        delta, segments = self.values.delta_of(shape), self._segments(tuple(shape))
        divided = (segments.lengths[segments.chunks < math.prod(shape) // MAX_BLOCK] < MAX_BLOCK).any()
        return 0.25 if delta is not None and divided else delta

    # -- forms ------------------------------------------------------------------------------------------------------------

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Read the parameters of `Drive`."""
        return cls(replace(Drive.from_scalars(scalars[:_PLAIN]), rotate=True).for_round(int(scalars[1])))

    def for_round(self, round_: int) -> Self:
        """Return this compressor with the rotation of a round."""
        return replace(self, values=self.values.for_round(round_))

    def for_shapes(self, shapes: Sequence[Sequence[int]]) -> Self:
        """Return this compressor for arrays of these shapes, laid end to end."""
        return replace(self, shapes=tuple(tuple(shape) for shape in shapes))

    @property
    def other_forms(self) -> tuple[Compressor, ...]:
        """`Drive` for updates that touch every segment, and `NonZeros` of it for earlier clients."""
        return self.values, self._non_zeros

    def sent_as(self, payload: Payload) -> tuple[Compressor, Payload]:
        """Return the compressor whose form a payload has."""
        return {_PLAIN: self.values, _NON_ZEROS: self._non_zeros, _MASKED: self}[len(payload.scalars)], payload

    def body_size(self, d: int, dtype: torch.dtype) -> int:
        """Return that of a vector."""
        return self.body_size_of((d,), dtype)

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the bytes of `Drive`, and a bit for each segment."""
        return self.values.body_size_of(shape, dtype) + packed_size(len(self._segments(tuple(shape))))

    def check(self, payload: Payload) -> None:
        """Ask for the one form of the mask, the exact length, and all that `Drive` asks of u."""
        if len(payload.scalars) == _NON_ZEROS:
            self._non_zeros.check(payload)
        else:
            self._drive(payload).check(self._shared(payload))

    # -- one vector -------------------------------------------------------------------------------------------------------

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack the signs and, unless all segments are touched, the mask."""
        full, x = self.values.compress(array), as_numpy(array.reshape(-1))
        touched = self._segments(full.shape).touched(x)
        return (full.scalars, full.body) if touched.all() else self._form(full).write(x, touched, full)

    def encode(self, flat: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Pack a vector."""
        return self.encode_array(flat, rng)

    def decode(self, payload: Payload) -> Tensor:
        """Return M u."""
        if len(payload.scalars) == _NON_ZEROS:
            return self._non_zeros.decode(payload)
        u = self.values.decode(self._shared(payload))
        return self._masked(u.to(working_dtype(u.dtype)), [payload]).to(u.dtype)

    def subtract(self, rows: Tensor, payloads: Sequence[Payload]) -> None:
        """Subtract u part by part, and mask: the rows are zero outside their masks already."""
        self.values.subtract(rows, [self._shared(payload) for payload in payloads])
        for row, payload in zip(rows, payloads, strict=True):
            self._masked(row, [payload])

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return ||u||_q, which bounds what the reply can add to an aggregate."""
        if len(payload.scalars) == _NON_ZEROS:
            return self._non_zeros.norm(payload, order)
        return self.values.norm(self._shared(payload), order)

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return those of `Drive`; none where sparse chunks were rounded twice."""
        if len(payload.scalars) == _NON_ZEROS:
            return self._non_zeros.norm_bounds(payload, order)
        if len(payload.scalars) == _MASKED and payload.scalars[-1]:
            return super().norm_bounds(payload, order)
        return self._drive(payload).norm_bounds(self._shared(payload), order)

    # -- the replies of a round -------------------------------------------------------------------------------------------

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the weighted sum of the u, masked by the union of the masks of those that count."""
        current, earlier = _by_form(payloads)
        if counted := [i for i in current if weights[i]]:
            untouched = self._untouched([payloads[i] for i in counted])
            segments, total = self._segments(payloads[0].shape), out.numpy()
            shared = [self._shared(payloads[i]) for i in counted]
            for part, summed in self.values.sums(shared, [weights[i] for i in counted], total.dtype):
                if untouched is not None:
                    segments.runs(untouched, part).clear(summed)
                with np.errstate(over="ignore", invalid="ignore"):  # a strategy refuses a step that is not finite
                    total[part] += summed
        self._non_zeros.accumulate(out, [payloads[i] for i in earlier], [weights[i] for i in earlier])

    def inner_products(
        self, payloads: Sequence[Payload], chosen: npt.NDArray[np.intp] | None = None
    ) -> npt.NDArray[np.float64]:
        """Return <u_i, u_j> from the bits; a reply in the earlier form costs its decoding and its m products."""
        current, earlier = _by_form(payloads)
        if chosen is not None or not earlier:
            return self.values.inner_products([self._shared(payload) for payload in payloads], chosen)
        if not current:
            return self._non_zeros.inner_products(payloads)
        return mixed_products(self, payloads, current)

    def dot(self, payloads: Sequence[Payload], x: Tensor) -> npt.NDArray[np.float64]:
        """Return <u_i, x> from the bits."""
        current, earlier = _by_form(payloads)
        products = np.zeros(len(payloads))
        products[current] = self.values.dot([self._shared(payloads[i]) for i in current], x)
        products[earlier] = self._non_zeros.dot([payloads[i] for i in earlier], x)
        return products

    def columns(self, payloads: Sequence[Payload]) -> Columns:
        """Return the signs and scales in the shared basis; dense vectors while most clients send the earlier form."""
        current, earlier = _by_form(payloads)
        if len(earlier) > len(current):
            return super().columns(payloads) if current else self._non_zeros.columns(payloads)
        shared = self.values.columns([self._shared(payload) for payload in payloads])
        return replace(shared, to_model=lambda y: self._masked(shared.in_model(y), payloads))

    # -- what a payload stands for, worked out once -----------------------------------------------------------------------

    def _shared(self, payload: Payload) -> Payload:
        """Return u, as a payload of `Drive`."""
        if len(payload.scalars) == _PLAIN:
            return payload
        if "shared" not in payload.notes:
            if len(payload.scalars) == _MASKED:
                payload.notes["shared"] = self._form(payload).expand(payload, self._touched(payload))
            else:  # with the scale of least error, which lengthens nothing
                drive = self.values.with_scale(unbiased=False)
                payload.notes["shared"] = drive.compress(self._non_zeros.decompress(payload))
        return cast("Payload", payload.notes["shared"])

    def _touched(self, payload: Payload) -> Mask:
        if "touched" not in payload.notes:
            form, masked = self._form(payload), len(payload.scalars) == _MASKED
            payload.notes["touched"] = (
                form.touched(payload) if masked else form.segments.touched(as_numpy(self.decode(payload)))
            )
        return cast("Mask", payload.notes["touched"])

    def _untouched(self, payloads: Sequence[Payload]) -> Mask | None:
        """Return the segments that no payload touches; None where one of them has no mask."""
        if any(len(payload.scalars) == _PLAIN for payload in payloads):
            return None
        return ~functools.reduce(np.logical_or, map(self._touched, payloads))

    def _masked(self, x: Tensor, payloads: Sequence[Payload]) -> Tensor:
        """Clear these segments of a vector in working precision, in place; return it."""
        if (untouched := self._untouched(payloads)) is not None:
            self._segments(payloads[0].shape).runs(untouched).clear(x.numpy())
        return x

    def _drive(self, payload: Payload) -> Drive:
        return self.values.with_scale(unbiased=bool(int(payload.scalars[2]) & 2)) if self.either_scale else self.values

    def _form(self, payload: Payload) -> MaskedForm:
        return MaskedForm(self._drive(payload), self._segments(payload.shape), payload.dtype)

    def _segments(self, shape: Shape) -> Segments:
        return segments_of(self.shapes if shape == self._whole else (shape,))

    @functools.cached_property
    def _whole(self) -> Shape:
        return (sum(map(math.prod, self.shapes)),)

    @functools.cached_property
    def _non_zeros(self) -> NonZeros:
        return NonZeros(self.values, self.shapes)


def _by_form(payloads: Sequence[Payload]) -> tuple[list[int], list[int]]:
    """Return the places of the payloads in the shared basis, and of those in the earlier form."""
    earlier = [len(payload.scalars) == _NON_ZEROS for payload in payloads]
    return [i for i, old in enumerate(earlier) if not old], [i for i, old in enumerate(earlier) if old]
