"""`Packing`, the configuration shared by clients and server: which arrays are compressed, and by which compressors."""

from __future__ import annotations

import functools
from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Self, cast, get_args

from flwr_robustcomp import compressors
from flwr_robustcomp._internal.lazy import is_instance
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.component import Component, build
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS, Arraywise, ByShape, Choice, Compressor
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.compressors.base import Composed
from flwr_robustcomp.compressors.choice import is_matrix
from flwr_robustcomp.compressors.keeping_zeros import keeping_zeros
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED, Layout, Shaped, checked_patterns, shared_layout
from flwr_robustcomp.compressors.packing.spans import Span
from flwr_robustcomp.compressors.packing.spared import spared_arrays
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import ConfigurationError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "OWN_COMPRESSOR",
    "RARELY_SAMPLED",
    "Granularity",
    "Packing",
    "build_compressor",
    "component_name",
    "reported_norm",
    "with_own_compressor",
]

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
        detected in Keras, Flax and nameless lists also go uncompressed (`buffers`). Integer and boolean arrays always do.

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
    def may_be_unbiased(self) -> bool:
        """Whether clients can switch to unbiased `Drive`: true for `Arraywise`, and for a biased `Drive` that rotates."""
        return isinstance(self.compressor, Arraywise) or self.unbiased is not None

    @functools.cached_property
    def fallback(self) -> Packing:
        """A copy with `Drive` in place of `Arraywise`, for servers that lack `Arraywise`; ``self`` for other compressors."""
        if isinstance(self.compressor, Arraywise):
            return replaced(self, compressor=compressors.Drive())
        return self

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
            return (Span(None, (layout.dim,), layout.dtype, 0, layout.dim, prepare(choice)),)
        per_array = [_compressor_of(choice, slot.name, slot.shape) for slot in layout.compressed]
        return tuple(
            Span(slot.name, tuple(slot.shape), slot.dtype, slot.start, slot.stop, prepare(compressor))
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

    def spares_all(self, model: Mapping[str, Shaped]) -> bool:
        """Whether the compressor is `Arraywise`, and sends all of a model's arrays exactly because they are so small."""
        if not isinstance(self.compressor, Arraywise):
            return False
        shapes = {slot.name: slot.sides for slot in Layout.of(model, self.uncompressed).compressed}
        return spared_arrays(shapes, shapes, lambda name: False) == shapes.keys()

    def __str__(self) -> str:
        return f"{self.compressor} (per {self.granularity})"


def _compressor_of(choice: Compressor | Choice, name: str, shape: tuple[int, ...]) -> Compressor:
    if isinstance(choice, Choice):
        return choice.compressor_of(name, shape)
    return choice


_SPANS: dict[bool, OneSlot[tuple[Span, ...]]] = {False: OneSlot(), True: OneSlot()}
"""Caches of the last `Packing.spans` result (update slices with compressors): key True for decoding, False for encoding."""


def build_compressor(field: str, component: Component) -> Compressor | Choice:
    """Build a compressor or per-array rule from its registered name or import path. Errors name the setting ``field``."""
    registry = ChainMap[str, Any](COMPRESSORS, CHOICES)
    return cast("Compressor | Choice", build(field, registry, component, base=(Compressor, Choice)))


OWN_COMPRESSOR: dict[str, str] = {"majority-vote": "sign"}
"""For each strategy that supports only one compressor, that compressor's name, keyed by the strategy's name."""


def with_own_compressor(fields: Any) -> Any:
    """Fill in the compressor if the configuration names none and its strategy works with only one.

    ``fields`` are the unvalidated fields of `Settings` or of a scenario. Any other input is returned unchanged.

    Examples
    --------
    >>> from flwr_robustcomp.compressors.packing import with_own_compressor
    >>> with_own_compressor({"strategy": "majority-vote"})
    {'strategy': 'majority-vote', 'compressor': 'sign'}
    """
    strategy = component_name(fields, "strategy")
    if not isinstance(strategy, str) or strategy not in OWN_COMPRESSOR or "compressor" in fields:
        return fields
    return {**fields, "compressor": OWN_COMPRESSOR[strategy]}


def component_name(fields: Any, key: str) -> Any:
    """Return the name of the component under ``key`` in unvalidated settings, where it is a table, an object or a name."""
    if not isinstance(fields, Mapping):
        return None
    component = fields.get(key)
    if isinstance(component, Mapping):
        return component.get("name")
    return getattr(component, "name", component)


def reported_norm(strategy: Component) -> float | None:
    """Return the order (1, 2 or inf) of the update norm that clients must report to this strategy; None if it needs none."""
    params = strategy.params
    if params.get("norm") != "reported":
        return None
    return cast("float", params.get("norm_order", 2))
