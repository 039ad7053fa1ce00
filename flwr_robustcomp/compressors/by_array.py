"""Queries by array and by coordinate for any compressor. `Arraywise` answers from the packed form; others are decoded."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, dropwhile

import numpy as np
from torch import Tensor

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.arraywise.windows import Windows
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.coding.masks import Floats, Mask
from flwr_robustcomp.compressors.coding.values import as_numpy, values_view
from flwr_robustcomp.compressors.identity import Identity
from flwr_robustcomp.compressors.ops.clipping import ClippedSum
from flwr_robustcomp.compressors.ops.columns import decoded_rows
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.compressors.payload import Payload

__all__ = ["DOUBLINGS", "Clipping", "PackedArrays", "array_norms"]

DOUBLINGS = 3

_SAMPLED_FROM = 2.0
"""From this first margin on, a sample of an array says which margins are too narrow, and saves their passes. Attackers know the
sample, and could widen the range through it. That matters where the range is narrow, as among IID nodes."""

Shapes = tuple[tuple[int, ...], ...]
"""Of the arrays that lie end to end in a payload."""


def array_norms(compressor: Compressor, payload: Payload, shapes: Shapes) -> Doubles:
    """Return the l2 norm of each array."""
    if isinstance(compressor, Arraywise) and compressor.is_own(payload):
        return compressor.array_norms(payload)
    return np.array([*map(array_norm, _arrays(_values(compressor, payload), shapes))])


@dataclass(frozen=True)
class Clipping:
    """The trim and the first margin of a `ClippedSum`.

    Clipping noise takes up to a third of an honest array at a margin of 1, and far less at 2. Where more than ``trim`` vectors
    lose over ``tolerance`` / margin^2 of an array, its extremes are honest signal, as with classes that few nodes have. That
    array is summed again at twice the margin, up to `DOUBLINGS` times.
    """

    trim: int
    margin: float
    tolerance: float = 0.4

    def allows(self, shares: Doubles, margin: float) -> bool:
        """Whether a margin that leaves these shares of an array, shape (m,), is wide enough."""
        return bool(1 - np.sort(shares)[self.trim] <= self.tolerance / margin**2)


@dataclass(frozen=True)
class PackedArrays:
    """m payloads, each with the same arrays."""

    compressor: Compressor
    payloads: Sequence[Payload]
    shapes: Shapes

    def add(self, out: Tensor, weights: Doubles) -> None:
        """Add the sum with weights of shape (m, arrays) to ``out``."""
        if isinstance(self.compressor, Arraywise):
            self.compressor.accumulate(out, self.payloads, weights)
            return
        for payload, row in zip(self.payloads, weights.tolist(), strict=True):
            decoded = _arrays(_values(self.compressor, payload), self.shapes)
            for total, values, weight in zip(_arrays(out.numpy(), self.shapes), decoded, row, strict=True):
                total += weight * values

    def write_clipped(
        self, out: Tensor, factors: Doubles, weights: Doubles, spared: Mask, clipping: Clipping, terms: Tensor | None = None
    ) -> Doubles:
        """Write the `ClippedSum` of the vectors, times factors of shape (m, arrays), over the zeros in ``out``.

        The sum's m terms go over the zeros in ``terms``, if that is given.

        Returns
        -------
        numpy.ndarray, shape (m, arrays)
            The share of each array that clipping left, by the l1 norm.
        """
        total = out.numpy()
        windows, rows = Windows(*self._coded(), factors, total.dtype), None if terms is None else terms.numpy()
        write = partial(_write_array, total, rows, windows, weights.astype(total.dtype), spared, clipping)
        return np.array(kernels.mapped(write, range(len(self.shapes)), steps=len(self.payloads) * total.size)).T

    def _coded(self) -> tuple[Form, list[Coded]]:
        """Return all vectors as `Arraywise` parses them; those in another form are decoded, and count as exact arrays."""
        q, payloads = self.compressor, self.payloads
        form = (q if isinstance(q, Arraywise) else Arraywise().for_shapes(self.shapes)).form(payloads[0])
        parsed = {i: q.coded(payload) for i, payload in enumerate(payloads) if isinstance(q, Arraywise) and q.is_own(payload)}
        rows = iter(_dense(q, [payload for i, payload in enumerate(payloads) if i not in parsed]))
        return form, [parsed.get(i) or form.encode(next(rows), range(len(self.shapes))) for i in range(len(payloads))]


def _write_array(
    total: Floats, terms: Floats | None, windows: Windows, weights: Floats, spared: Mask, clipping: Clipping, array: int
) -> Doubles:
    """Write one array at the first margin that leaves enough of it, and return the shares that are left, shape (m,)."""
    *narrow, widest = (clipping.margin * 2.0**doubling for doubling in range(DOUBLINGS + 1))
    probes = {margin: ClippedSum(weights, spared, clipping.trim, margin) for margin in narrow}
    with np.errstate(all="ignore"):  # a strategy refuses a step that is not finite
        for window in windows.sample(array) if clipping.margin >= _SAMPLED_FROM else ():
            for margin in narrow:
                probes[margin].write(total[window.coordinates], window.values, window.rare)
        for margin in [*dropwhile(lambda margin: not clipping.allows(probes[margin].take_shares(), margin), narrow), widest]:
            summed = ClippedSum(weights, spared, clipping.trim, margin)
            for window in windows.of(array):
                summed.write(total[window.coordinates], window.values, window.rare)
                if terms is not None:
                    terms[:, window.coordinates] = weights[:, None] * summed.clipped(window.values, window.rare)
            if clipping.allows(shares := summed.take_shares(), margin):
                break
    return shares


def _is_plain(compressor: Compressor, payload: Payload) -> bool:
    return type(compressor) is Identity and payload.dtype.itemsize >= 4


def _values(compressor: Compressor, payload: Payload) -> Floats:
    """Return a decoded vector in working precision; a view, if the payload holds it as it is."""
    if _is_plain(compressor, payload):
        return values_view(payload.body, payload.dtype)
    return as_numpy(compressor.decode(payload))


def _dense(compressor: Compressor, payloads: Sequence[Payload]) -> Sequence[Floats]:
    if all(_is_plain(compressor, payload) for payload in payloads):
        return [_values(compressor, payload) for payload in payloads]
    return decoded_rows(compressor.decode, payloads)


def _arrays(flat: Floats, shapes: Shapes) -> list[Floats]:
    return np.split(flat, list(accumulate(map(math.prod, shapes)))[:-1])
