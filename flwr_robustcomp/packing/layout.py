"""The layout of a model's arrays in the compressed vectors.

Floating arrays are laid end to end in the model's own order and make up the paper's x in R^d. Arrays that must not be
compressed (integers such as BatchNorm's counters, and those that the user names) stay aside, each as it is.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Protocol

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name, torch_dtype, working_dtype
from flwr_robustcomp.errors import ConfigurationError, require

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["DEFAULT_UNCOMPRESSED", "Layout", "Shaped", "Slot", "checked_patterns", "is_floating", "shared_layout"]

DEFAULT_UNCOMPRESSED = ("*running_mean", "*running_var")
"""Batch statistics: a sign step could make a variance negative, so by default they travel as they are."""


class Shaped(Protocol):
    """A tensor, a NumPy array, or whatever else has their two attributes."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Its sides."""

    @property
    def dtype(self) -> object:
        """Whatever `dtype_name` reads."""


@dataclass(frozen=True, slots=True)
class Slot:
    """One array of the model: its name, shape, dtype and, if compressed, its place in the flat vector."""

    name: str
    sides: tuple[int, ...]
    dtype_name: str
    start: int
    stop: int

    @property
    def shape(self) -> torch.Size:
        """`sides` for torch."""
        return torch.Size(self.sides)

    @property
    def dtype(self) -> torch.dtype:
        """`dtype_name` for torch."""
        return torch_dtype(self.dtype_name)


@dataclass(frozen=True)
class Layout:
    """The places of a model's arrays.

    Attributes
    ----------
    compressed : tuple of Slot
        Floating arrays, in the model's order; their places tile [0, d).
    uncompressed : tuple of Slot
        Arrays that travel as they are; their places are empty.
    order : tuple of str
        All names in the model's order.
    """

    compressed: tuple[Slot, ...]
    uncompressed: tuple[Slot, ...]
    order: tuple[str, ...]

    @classmethod
    def of(cls, arrays: Mapping[str, Shaped], uncompressed: Sequence[str] = DEFAULT_UNCOMPRESSED) -> Layout:
        """Lay out a model.

        Parameters
        ----------
        arrays : mapping of str to Tensor or numpy.ndarray
            The model, w_t.
        uncompressed : sequence of str
            Shell patterns (`fnmatch`) of floating arrays that travel as they are.

        Raises
        ------
        ConfigurationError
            If nothing is left to compress, or a dtype is complex or otherwise unknown.
        """
        if not arrays:
            raise ConfigurationError(
                "the server's model is empty, and updates are compressed against it: pass the initial weights, "
                "strategy.start(grid, initial_arrays=ArrayRecord(weights)), or initial_parameters in the old API"
            )
        packed: list[Slot] = []
        aside: list[Slot] = []
        stop = 0
        for name, array in arrays.items():
            sides, dtype = tuple(array.shape), dtype_name(array.dtype)
            require("complex" not in dtype, f"dtype of array {name!r}", array.dtype, "real")
            named = any(fnmatchcase(name, pattern) for pattern in uncompressed)
            if is_floating(array) and (size := math.prod(sides)) and not named:
                require(dtype in DTYPE_NAMES, f"dtype of array {name!r}", array.dtype, f"one of {', '.join(DTYPE_NAMES)}")
                packed.append(Slot(name, sides, dtype, stop, stop + size))
                stop += size
            else:
                aside.append(Slot(name, sides, dtype, stop, stop))
        if not packed:
            raise ConfigurationError(f"the model has no floating array to compress among {sorted(arrays)}")
        return cls(tuple(packed), tuple(aside), tuple(arrays))

    @functools.cached_property
    def names(self) -> frozenset[str]:
        """All names."""
        return frozenset(self.order)

    @functools.cached_property
    def dim(self) -> int:
        """Number of compressed coordinates, the paper's d."""
        return self.compressed[-1].stop

    @functools.cached_property
    def dtype_name(self) -> str:
        """Dtype of the whole vector: the narrowest that holds every array's entries."""
        names = {slot.dtype_name for slot in self.compressed}
        return names.pop() if len(names) == 1 else "float64" if "float64" in names else "float32"

    @functools.cached_property
    def dtype(self) -> torch.dtype:
        """`dtype_name` for torch."""
        return torch_dtype(self.dtype_name)

    @functools.cached_property
    def working_dtype(self) -> torch.dtype:
        """Dtype to compute with the vector in (`compressors.working_dtype`)."""
        return working_dtype(self.dtype)

    @functools.cached_property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """Shapes of the compressed arrays."""
        return tuple(slot.sides for slot in self.compressed)

    def flatten(
        self, arrays: Mapping[str, Tensor], out: Tensor | None = None, *, slots: Sequence[Slot] | None = None
    ) -> Tensor:
        """Return the compressed arrays as one vector, shape (d,), in working precision: a new one, or ``out``.

        Of neighbouring ``slots`` alone, it is the part of the vector where they lie.
        """
        slots = self.compressed if slots is None else slots
        first, stop = slots[0].start, slots[-1].stop
        flat = torch.empty(stop - first, dtype=self.working_dtype) if out is None else out
        for slot in slots:
            flat[slot.start - first : slot.stop - first] = arrays[slot.name].detach().reshape(-1)
        return flat

    def split(self, flat: Tensor, slots: Sequence[Slot] | None = None) -> dict[str, Tensor]:
        """Return the compressed arrays, each of its shape and dtype, from a vector, shape (d,), or from a part of it."""
        slots = self.compressed if slots is None else slots
        first = slots[0].start
        return {s.name: flat[s.start - first : s.stop - first].reshape(s.shape).to(s.dtype) for s in slots}

    def join(self, flat: Tensor, aside: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the whole model in its own order from the vector and the uncompressed buffers."""
        parts = {**self.split(flat), **aside}
        return {name: parts[name] for name in self.order}


_LAYOUT: OneSlot[Layout] = OneSlot()


def shared_layout(arrays: Mapping[str, Shaped], uncompressed: tuple[str, ...]) -> Layout:
    """Return `Layout.of`, made once for all callers in a row with arrays of the same names, shapes and dtypes."""
    form = [(name, array.shape, dtype_name(array.dtype)) for name, array in arrays.items()]
    return _LAYOUT.get([], (form, uncompressed), lambda: Layout.of(arrays, uncompressed))


def is_floating(array: Shaped) -> bool:
    """Whether an array has real floating-point entries."""
    return "float" in dtype_name(array.dtype)


def checked_patterns(patterns: Sequence[str]) -> tuple[str, ...]:
    """Return the names or shell patterns of arrays; `ConfigurationError` for anything but a sequence of str."""
    listed = isinstance(patterns, Sequence) and not isinstance(patterns, str)
    require(
        listed and all(isinstance(pattern, str) for pattern in patterns),
        "uncompressed",
        patterns,
        "a sequence of shell patterns",
    )
    return tuple(patterns)
