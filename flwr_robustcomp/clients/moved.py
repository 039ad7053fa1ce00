"""`Moved`: the arrays that a node's training has changed, and which of them `Arraywise` must leave unquantised."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

import numpy as np

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.coding.values import Values
from flwr_robustcomp.compressors.packing.exact import (
    Fragility,
    fragility,
    moving_sums,
    replaced_arrays,
    unquantised_arrays,
    zeros_drown_steps,
)
from flwr_robustcomp.compressors.packing.layout import Layout, Slot

__all__ = ["Moved", "is_non_zero"]


def is_non_zero(update: Values) -> bool:
    """Whether an array's update has an entry other than zero."""
    return bool(np.count_nonzero(update.reshape(-1)[:SMALL_ARRAY]) or update.any())  # the first entries settle most


@dataclass(frozen=True)
class Moved:
    """The arrays of a model whose update is not zero.

    Attributes
    ----------
    layout : Layout
        That of the whole model.
    slots : dict of str to Slot
        The arrays that have moved, by name.
    values : callable
        Returns an array's values before and after training. If the app replies with an update, both are those before.
    masked : collection of str
        The arrays with zeros that the app's strategy will see. It may leave those out of its mean, but not their noise.
    """

    layout: Layout
    slots: dict[str, Slot]
    values: Callable[[Slot], tuple[Values, Values]]
    masked: Collection[str] = ()

    def large(self) -> Iterator[tuple[str, Values, Values]]:
        """Yield the name of each array that could be quantised, with its values before and after training."""
        return ((name, *self.values(slot)) for name, slot in self.slots.items() if slot.stop - slot.start > SMALL_ARRAY)

    def unquantised(self, bits: int) -> set[str]:
        """Return the names of the arrays to send unquantised: small ones, and those that the noise of ``bits`` could ruin."""
        shapes = {slot.name: slot.sides for slot in self.layout.compressed}
        sums = moving_sums({name: shapes[name] for name in self.slots}, self._values_of, bits)

        def fragile(name: str) -> Fragility:
            return Fragility.ENTRIES if name in sums else fragility(*self._values_of(name), bits)

        drowned = {name for name in self.masked if zeros_drown_steps(*self._values_of(name), bits)}
        return unquantised_arrays(shapes, self.slots, fragile) | drowned | replaced_arrays(self.large())

    def _values_of(self, name: str) -> tuple[Values, Values]:
        return self.values(self.slots[name])
