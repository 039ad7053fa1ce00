"""Spans, the slices of the flat update that are compressed separately, and functions to compress and decompress them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.ops.norms import squares
from flwr_robustcomp.compressors.packing.layout import Slot

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "DELTA_METRIC",
    "Part",
    "Span",
    "compress_rows",
    "compress_spans",
    "decompress_rows",
    "decompress_spans",
    "measured_deltas",
    "parts_of",
]

DELTA_METRIC = "robustcomp.delta"
"""Metric key of a client's measured contraction factor, 1 - ||Q(x) - x||^2 / ||x||^2. Strategies report the median."""

_AT_ONCE = 1 << 22
"""Most coordinates that are processed together when an update is compressed array by array: 16 MB in float32."""

_FINE = 4
"""Smallest dtype size in bytes (float32) for which the measured compression error may ignore rounding to that dtype."""


@dataclass(frozen=True, slots=True)
class Span:
    """A slice [start, stop) of the flat update that is compressed as one payload, with this round's compressor.

    ``name`` is the array's name, or None for the whole model. The slice is given ``shape`` and ``dtype`` before compression.
    """

    name: str | None
    shape: tuple[int, ...]
    dtype: torch.dtype
    start: int
    stop: int
    compressor: Compressor


@dataclass(frozen=True, slots=True)
class Part:
    """A group of consecutive spans (separately compressed slices of the update) that is held in memory at one time.

    Attributes
    ----------
    first : int
        The index of its first span among all spans.
    start, stop : int
        Its range in the flat vector.
    spans : tuple of Span
        Its spans, with ranges relative to ``start``.
    slots : tuple of Slot
        The arrays that it covers.
    """

    first: int
    start: int
    stop: int
    spans: tuple[Span, ...]
    slots: tuple[Slot, ...]


def parts_of(spans: Sequence[Span], slots: Sequence[Slot], *, whole: bool = False) -> list[Part]:
    """Group the update's separately compressed slices (``spans``) into batches of about four million coordinates.

    This bounds memory, but a span is never split. ``spans`` and ``slots``, the arrays' ranges, both tile [0, d). With
    ``whole``, return a single batch, for work that needs the whole vector.
    """
    parts: list[Part] = []
    first = 0
    for end, span in enumerate(spans, start=1):
        start, following = spans[first].start, end < len(spans)
        if following and (whole or spans[end].stop - start <= _AT_ONCE):
            continue
        shifted = (
            [replace(s, start=s.start - start, stop=s.stop - start) for s in spans[first:end]] if start else spans[first:end]
        )
        inside = [slot for slot in slots if start <= slot.start < span.stop]
        parts.append(Part(first, start, span.stop, tuple(shifted), tuple(inside)))
        first = end
    return parts


def compress_spans(x: Tensor, spans: Sequence[Span], rng: np.random.Generator | None) -> list[Payload]:
    """Compress each slice of the flat vector x that ``spans`` lists, with that slice's compressor, into one payload."""
    return [s.compressor.compress(x[s.start : s.stop].to(s.dtype).reshape(s.shape), rng) for s in spans]


def decompress_spans(payloads: Sequence[Payload], spans: Sequence[Span], dtype: torch.dtype) -> Tensor:
    """Decode one payload for each slice in ``spans``, and concatenate the results into a flat vector, shape (d,)."""
    parts = [s.compressor.decompress(p).reshape(-1).to(dtype) for s, p in zip(spans, payloads, strict=True)]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def compress_rows(rows: Tensor, spans: Sequence[Span], rngs: Sequence[np.random.Generator | None]) -> list[tuple[Payload, ...]]:
    """Compress k flat updates at once, shape (k, d). Return for each a tuple with one payload per slice in ``spans``."""
    columns = [
        s.compressor.compress_rows(rows[:, s.start : s.stop].to(s.dtype).reshape(len(rows), *s.shape), rngs) for s in spans
    ]
    return list(zip(*columns, strict=True))


def decompress_rows(payloads: Sequence[Sequence[Payload]], spans: Sequence[Span], dtype: torch.dtype) -> Tensor:
    """Decode k updates, each given as one payload per slice in ``spans``, into a matrix of shape (k, d)."""
    parts = [s.compressor.decompress_rows([p[i] for p in payloads]).to(dtype) for i, s in enumerate(spans)]
    return parts[0] if len(parts) == 1 else torch.cat(parts, dim=1)


def measured_deltas(
    rows: Tensor,
    payloads: Sequence[Sequence[Payload]],
    spans: Sequence[Span],
    residuals: Tensor | None = None,
) -> list[float]:
    """Return each row p's observed contraction factor 1 - ||Q(p) - p||^2 / ||p||^2. Pass ``residuals``, p - Q(p), if known.

    Each value is bit-for-bit independent of the other rows. It is 1 if p and Q(p) are both zero, and not finite if only p is
    zero or a square overflows.

    If Q is an orthogonal projection, the factor is computed without decoding, as ||Q(p)||^2 / ||p||^2. This shortcut ignores
    rounding to the payload's dtype, so it is not used in half precision.
    """
    scale = squares(rows.numpy())
    deltas: list[float]
    with np.errstate(divide="ignore", invalid="ignore", over="ignore"):
        if all(span.compressor.projects and span.dtype.itemsize >= _FINE for span in spans):
            norms = [[s.compressor.norm(payload) for s, payload in zip(spans, packed, strict=True)] for packed in payloads]
            kept = np.square(norms).sum(axis=1)
            shares = np.where(np.isfinite(scale), np.minimum(kept / scale, 1.0), math.nan)
            deltas = np.where((scale == 0) & (kept == 0), 1.0, shares).tolist()
        else:
            if residuals is None:
                residuals = rows - decompress_rows(payloads, spans, rows.dtype)
            lost = squares(residuals.numpy())
            deltas = np.where((scale == 0) & (lost == 0), 1.0, 1.0 - lost / scale).tolist()
    return deltas
