"""`Packing`, the configuration shared by clients and server: which arrays are compressed, and by which compressors.

It cuts the flat update into *spans*, each of which becomes one payload. A span's compressor keeps the zeros of frozen weights.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, Self, cast, get_args

import numpy as np

from flwr_robustcomp import compressors
from flwr_robustcomp._internal.lazy import is_instance, torch
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors import Arraywise, ByShape, Choice, Compressor, Payload
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.compressors.base import Composed
from flwr_robustcomp.compressors.choice import is_matrix
from flwr_robustcomp.compressors.coding.masks import Doubles
from flwr_robustcomp.compressors.packing.exact import Fragility, unquantised_arrays
from flwr_robustcomp.compressors.packing.layout import (
    DEFAULT_UNCOMPRESSED,
    Layout,
    Shaped,
    Slot,
    checked_patterns,
    shared_layout,
)
from flwr_robustcomp.compressors.payload import torch_dtype
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.ops.norms import squares

if TYPE_CHECKING:
    from torch import Tensor


RARELY_SAMPLED = "robustcomp.rarely-sampled"
"""Train config key, set if the server samples each node rarely. It asks for unbiased compression, not error feedback."""

Granularity = Literal["model", "array"]
"""Whether to compress all floating arrays as one vector ("model") or each array separately ("array")."""


@dataclass(frozen=True)
class Packing:
    """The compression configuration of a model's arrays. A run's client mods and strategy must use the same one.

    Parameters
    ----------
    compressor : Compressor or Choice
        The compressor of all arrays, or a rule that chooses one per array (`ByShape`, `BySize`, `ByName`). A matrix-only
        compressor is wrapped in `ByShape`, which leaves other arrays uncompressed.
    granularity : {"model", "array"}
        Compress all floating arrays as one vector, in the model's order, or each array separately. A choice needs "array".
    uncompressed : sequence of str
        Shell patterns of floating arrays to send uncompressed; by default batch statistics. If any is given, statistics
        detected in Keras, Flax and nameless lists also go uncompressed (`Roles`). Integer and boolean arrays always do.

    Raises
    ------
    ConfigurationError
        At construction, for an invalid value; once the model is known, for a compressor that does not fit its arrays.

    Examples
    --------
    >>> from flwr_robustcomp import ByShape, CompressionMod, Drive, LowRank, NormThreshold, Packing
    >>> packing = Packing(ByShape(matrices=LowRank(4), vectors=Drive()), granularity="array")
    >>> mod, strategy = CompressionMod(packing), NormThreshold(compressor=packing, trim=1)
    >>> mod.packing == strategy.packing
    True
    """

    compressor: Compressor | Choice
    granularity: Granularity = "model"
    uncompressed: tuple[str, ...] = DEFAULT_UNCOMPRESSED

    def __post_init__(self) -> None:
        require(isinstance(self.compressor, Compressor | Choice), "compressor", self.compressor, "a Compressor or a Choice")
        allowed = get_args(Granularity)
        require(self.granularity in allowed, "granularity", self.granularity, f"one of {', '.join(allowed)}")
        if isinstance(self.compressor, Choice) or self.compressor.wants_matrices:
            why = f'"array" for {self.compressor.name!r}, which sees no array in a whole model'
            require(self.granularity == "array", "granularity", self.granularity, why)
        for compressor in self.compressors:
            inner = compressor
            while isinstance(inner, Composed):
                inner = inner.values
            if isinstance(inner, Arraywise) and (inner is not self.compressor or self.granularity != "model"):
                require(
                    inner.folds == 1, "bits", inner.bits, 'at least 1 inside another compressor, or with granularity "array"'
                )
        object.__setattr__(self, "uncompressed", checked_patterns(self.uncompressed))

    @classmethod
    def of(
        cls,
        compressor: Compressor | Choice | Packing,
        granularity: Granularity | None = None,
        uncompressed: Sequence[str] | None = None,
    ) -> Self:
        """Build a `Packing`, with defaults for None options. An existing `Packing` is returned as is, and allows no options."""
        given = {"granularity": granularity, "uncompressed": uncompressed}
        given = {name: value for name, value in given.items() if value is not None}
        if not isinstance(compressor, cls):
            return cls(compressor, **given)  # type: ignore[arg-type]
        for name, value in given.items():
            raise ConfigurationError(f"{name} must be left out beside a Packing, got {value!r}")
        return compressor

    @property
    def choice(self) -> Compressor | Choice:
        """The effective compressor or per-array rule: ``compressor``, wrapped in `ByShape` if it handles only matrices."""
        compressor = self.compressor
        if isinstance(compressor, Compressor) and compressor.wants_matrices:
            return ByShape(matrices=compressor)
        return compressor

    @property
    def compressors(self) -> tuple[Compressor, ...]:
        """All compressors that this configuration can apply to an array."""
        choice = self.choice
        if isinstance(choice, Choice):
            return choice.compressors
        return (choice,)

    @functools.cached_property
    def changing(self) -> tuple[Compressor, ...]:
        """The compressors with per-round shared randomness. To decode their payloads, the round must be known."""
        return tuple(q for q in self.compressors if any(q.for_round(t) is not q for t in (1, 2)))

    @functools.cached_property
    def unbiased(self) -> Packing | None:
        """A copy that uses `Drive`'s unbiased scale, which needs no error feedback.

        None unless the compressor is `Drive` with rotation and with its default, biased scale.
        """
        compressor = self.compressor
        if not is_instance(compressor, "Drive") or type(compressor) is not compressors.Drive:  # the first test saves an import
            return None
        if compressor.unbiased_scale or not compressor.rotate:
            return None
        return replaced(self, compressor=compressor.with_scale(unbiased=True))

    @property
    def folds(self) -> int:
        """The most times that `Arraywise` folds an array; 1 unless it is below one bit."""
        return self.compressor.folds if isinstance(self.compressor, Arraywise) else 1

    def folded(self, folds: int) -> Packing:
        """Return a copy whose `Arraywise` folds so many times; ``self`` for other compressors, which cannot."""
        if folds == self.folds or not isinstance(self.compressor, Arraywise):
            return self
        return replaced(self, compressor=self.compressor.folded(folds))

    def with_bits(self, bits: int | None) -> Packing:
        """Return a copy whose `Arraywise` sends so many bits; ``self`` for None, and for other compressors."""
        if bits is None or not isinstance(self.compressor, Arraywise) or bits == self.compressor.bits:
            return self
        return replaced(self, compressor=self.compressor.with_bits(bits))

    def for_offer(self, subspace: Subspace) -> Packing:
        """Return a copy whose `Arraywise` folds as a server asks; ``self`` for other compressors, which cannot."""
        if subspace.folds == self.folds == 1 or not isinstance(self.compressor, Arraywise):
            return self
        return replaced(self, compressor=self.compressor.for_offer(subspace))

    @property
    def adaptive(self) -> bool:
        """Whether the server chooses the bits of each array."""
        return isinstance(self.compressor, Arraywise) and self.compressor.adaptive

    @functools.cached_property
    def randomized(self) -> bool:
        """Whether any of the compressors needs a random generator."""
        return any(compressor.randomized for compressor in self.compressors)

    @property
    def embeds_norm(self) -> bool:
        """Whether every compressor's output carries the magnitude of its input (the paper's class C_norm)."""
        return all(compressor.embeds_norm for compressor in self.compressors)

    def layout(self, model: Mapping[str, Tensor]) -> Layout:
        """Return where each of the model's arrays lies in the flat update. Cached while names, shapes and dtypes stay equal."""
        return shared_layout(model, self.uncompressed)

    def spans(self, layout: Layout, round_: int = 0, *, reading: bool = False) -> tuple[Span, ...]:
        """Return the slices of the flat update that are compressed separately in a round, each with its compressor.

        The slices tile [0, d), and their compressors preserve all-zero arrays and rows. ``round_`` seeds shared randomness. Set
        ``reading`` to get compressors for decoding received payloads (see `keeping_zeros`).
        """
        if not self.changing:
            round_ = 0  # all rounds have the same spans, which are then prepared once
        return _SPANS[reading].get([layout, self], round_, lambda: self._spans(layout, round_, reading))

    def _spans(self, layout: Layout, round_: int, reading: bool) -> tuple[Span, ...]:
        choice = self.choice
        prepared: dict[int, Compressor] = {}  # by identity: arrays that share a compressor share its prepared form

        def prepare(compressor: Compressor) -> Compressor:
            if id(compressor) not in prepared:
                prepared[id(compressor)] = keeping_zeros(compressor.for_round(round_), layout.shapes, reading=reading)
            return prepared[id(compressor)]

        if self.granularity == "model" and isinstance(choice, Compressor):
            return (Span(None, (layout.dim,), layout.dtype_name, 0, layout.dim, prepare(choice)),)
        per_array = [_compressor_of(choice, slot.name, slot.sides) for slot in layout.compressed]
        return tuple(
            Span(slot.name, slot.sides, slot.dtype_name, slot.start, slot.stop, prepare(compressor))
            for slot, compressor in zip(layout.compressed, per_array, strict=True)
        )

    def check(self, layout: Layout) -> None:
        """Raise `ConfigurationError` if a compressor does not fit its arrays, or a matrix compressor finds no matrix."""
        for span in self.spans(layout):
            try:
                span.compressor.check_shape(span.shape)
            except ConfigurationError as error:
                if span.name is None:
                    raise
                raise ConfigurationError(f"array {span.name!r}: {error}") from error
        if self.choice is not self.compressor and not any(map(is_matrix, layout.shapes)):
            name = self.compressor.name
            raise ConfigurationError(
                f"shapes of the arrays must hold at least one matrix for {name!r}, got {list(layout.shapes)}"
            )

    def sends_all_exactly(self, model: Mapping[str, Shaped]) -> bool:
        """Whether the compressor is `Arraywise`, and sends all of a model's arrays exactly because they are so small."""
        if not isinstance(self.compressor, Arraywise):
            return False
        shapes = {slot.name: slot.sides for slot in Layout.of(model, self.uncompressed).compressed}
        return unquantised_arrays(shapes, shapes, lambda _: Fragility.NONE) == shapes.keys()

    def __str__(self) -> str:
        return f"{self.compressor} (per {self.granularity})"


def _compressor_of(choice: Compressor | Choice, name: str, shape: tuple[int, ...]) -> Compressor:
    if isinstance(choice, Choice):
        return choice.compressor_of(name, shape)
    return choice


_SPANS: dict[bool, OneSlot[tuple[Span, ...]]] = {False: OneSlot(), True: OneSlot()}
"""Caches of the last `Packing.spans` result (update slices with compressors): key True for decoding, False for encoding."""


def keeping_zeros(compressor: Compressor, shapes: Sequence[Sequence[int]] = (), *, reading: bool = False) -> Compressor:
    """Return the compressor, wrapped in `NonZeros` if needed, so that all-zero arrays and rows stay zero.

    Mods compress with the result, and strategies decode with it. `LowRank` preserves zero rows and columns itself.

    Parameters
    ----------
    shapes : sequence of sequence of int
        The shapes of the model's arrays, if they are compressed as one vector.
    reading : bool
        Build a decoder. It accepts zero-preserving payloads even if the configured compressor never sends them, as with
        ``L1Sign(plus_zero=True)``.
    """
    if isinstance(compressor, Arraywise):
        return compressor.for_shapes(shapes)
    moves_zeros = not compressor.keeps_zeros and not compressor.wants_matrices
    if compressor.wants_non_zeros or (reading and moves_zeros):
        return compressors.NonZeros(compressor, tuple(tuple(shape) for shape in shapes))
    return compressor.for_shapes(shapes)


# -- spans ---------------------------------------------------------------------------------------------------------------------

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
    dtype_name: str
    start: int
    stop: int
    compressor: Compressor

    @property
    def dtype(self) -> torch.dtype:
        """The torch dtype."""
        return torch_dtype(self.dtype_name)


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
    if all(type(span.compressor) is compressors.Identity and span.dtype.itemsize >= _FINE for span in spans):
        return [1.0] * len(rows)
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
            deltas = contractions(lost, scale)
    return deltas


@np.errstate(divide="ignore", invalid="ignore", over="ignore")
def contractions(lost: Doubles, scale: Doubles) -> list[float]:
    """Return the factors of `measured_deltas`, given the squared norms of the errors and of the vectors."""
    return cast("list[float]", np.where((scale == 0) & (lost == 0), 1.0, 1.0 - lost / scale).tolist())
