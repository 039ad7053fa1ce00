"""The columns of vectors whose zeros travel apart: in the places that all have in common, or among zeros."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp.compressors.bits import pack_bits, packed_size, unpack_bits, view_bytes
from flwr_robustcomp.compressors.columns import Columns, Signs
from flwr_robustcomp.compressors.payload import Payload

__all__ = ["OneSupport", "after_signs", "joined", "signs_among_zeros"]


@dataclass(frozen=True)
class OneSupport:
    """Vectors whose entries are not zero at the same places.

    Attributes
    ----------
    chosen : sequence of int
        Which of the vectors they are.
    mask : numpy.ndarray of bool, shape (d,), or None
        The places; None for all.
    entries : Columns
        Of the entries at these places.
    """

    chosen: Sequence[int]
    mask: npt.NDArray[np.bool_] | None
    entries: Columns


def joined(payloads: Sequence[Payload], rows: Callable[[Sequence[Payload]], Tensor], groups: Iterable[OneSupport]) -> Columns:
    """Return the columns of all vectors, given by their supports; those in no group are zero.

    With one support a rule need not look at the zeros. With several, signs of one scale become signs and zeros; everything else
    becomes dense.
    """
    rest = iter(groups)  # one mask at a time is in memory
    first = list(itertools.islice(rest, 1))
    if first and len(first[0].chosen) == len(payloads):
        return first[0].entries if first[0].mask is None else _behind(first[0].entries, first[0].mask)
    d = payloads[0].size
    return Columns(payloads, d, rows, signs=signs_among_zeros(itertools.chain(first, rest), len(payloads), d))


def _behind(entries: Columns, mask: npt.NDArray[np.bool_]) -> Columns:
    """Return columns that a vector leaves for the places of a mask."""

    def to_model(vector: Tensor) -> Tensor:
        dense = torch.zeros(mask.size, dtype=vector.dtype)
        dense[torch.from_numpy(np.flatnonzero(mask))] = entries.in_model(vector)
        return dense

    return replace(entries, to_model=to_model)


def signs_among_zeros(groups: Iterable[OneSupport], m: int, d: int) -> Signs | None:
    """Return m vectors of d coordinates as signs of one scale and zeros, None where they are not that."""
    zeros = bytes(packed_size(d))
    scales, plus, minus = np.zeros((m, 1)), [zeros] * m, [zeros] * m
    for group in groups:
        signs = group.entries.signs
        if signs is None or group.entries.to_model is not None or len(signs.sizes) > 1:
            return None
        places = None if group.mask is None else np.flatnonzero(group.mask)
        for i, scale, positive, negative in zip(group.chosen, signs.scales, signs.plus, _minus(signs), strict=True):
            scales[i], plus[i], minus[i] = scale, _spread(positive, places, d), _spread(negative, places, d)
    return Signs(scales, (d,), plus, minus)


def after_signs(rows: Iterable[npt.NDArray[np.floating]], signs: Signs) -> Signs:
    """Return dense rows of -c, 0 and c, and after them packed signs of one scale, as one set of vectors."""
    scales, plus, minus = zip(*(([np.abs(row).max()], pack_bits(row > 0), pack_bits(row < 0)) for row in rows), strict=True)
    return Signs(np.concatenate([scales, signs.scales]), signs.sizes, [*plus, *signs.plus], [*minus, *_minus(signs)])


def _minus(signs: Signs) -> Sequence[bytes]:
    if signs.minus is not None:
        return signs.minus
    everywhere = view_bytes(pack_bits(np.ones(sum(signs.sizes), np.bool_)))
    return [(view_bytes(plus) ^ everywhere).tobytes() for plus in signs.plus]


def _spread(bitmap: bytes, places: npt.NDArray[np.intp] | None, d: int) -> bytes:
    if places is None:
        return bitmap
    bits = np.zeros(d, np.bool_)
    bits[places] = unpack_bits(bitmap, places.size)
    return pack_bits(bits)
