"""Compress a reply's update with `Arraywise`, a few arrays at a time and without importing torch, which is slow."""

from __future__ import annotations

import functools

import numpy as np
from flwr.app import Array

from flwr_robustcomp._internal.heap import trim_heap
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.clients.trained import Trained
from flwr_robustcomp.clients.update import check_finite_update
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.folding import Shapes
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import bands, rounded
from flwr_robustcomp.compressors.ops.norms import squares
from flwr_robustcomp.compressors.packing.layout import Slot
from flwr_robustcomp.compressors.packing.packing import contractions
from flwr_robustcomp.compressors.payload import working_name
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.packed import pack_encoded

__all__ = ["encode_in_groups"]

_NOTHING: tuple[tuple[Slot, ...], Floats] = (), np.empty(0)


def encode_in_groups(trained: Trained, compressor: Arraywise, *, measured: bool) -> tuple[Array, list[float]]:
    """Return the Array that `CompressionMod.pack` would give, and a list with its contraction factor if it is ``measured``."""
    layout = trained.exchange.layout
    unquantised = trained.moved.unquantised(compressor.planes)
    trained.note_untouched(unquantised)
    exact = frozenset(layout.numbers[name] for name in unquantised)
    moved = {layout.numbers[name] for name in trained.moved.slots}
    compressor = _prepared(compressor, round_of(trained.exchange.message), layout.shapes, exact)
    groups = _Groups(trained, measured=measured)
    try:
        encoded = compressor.encode_in_groups(groups.read, moved, layout.dtype_name, groups.compare if measured else None)
    except ConfigurationError:
        groups.check_finite()  # names the array, which a compressor cannot
        raise
    deltas = contractions(groups.lost, groups.scale) if measured else []
    return pack_encoded(encoded, compressor, layout.dim, layout.dtype_name), deltas


@functools.lru_cache(maxsize=4)
def _prepared(compressor: Arraywise, round_: int, shapes: Shapes, exact: frozenset[int]) -> Arraywise:
    return compressor.for_round(round_).for_shapes(shapes).with_exact(exact)


class _Groups:
    """Reads an update group by group. ``scale`` and ``lost`` are the squared norms of what is compared, and of its error."""

    def __init__(self, trained: Trained, *, measured: bool) -> None:
        self.scale, self.lost = np.zeros((2, 1))
        self._trained = trained
        self._measured = measured
        self._dtype = trained.exchange.layout.dtype_name
        self._last = _NOTHING

    def read(self, arrays: range) -> Floats:
        """Return the update of some consecutive arrays as one vector, rounded to the model's dtype."""
        self._last = _NOTHING  # before the next takes as much memory
        slots = self._trained.exchange.layout.compressed[arrays.start : arrays.stop]
        x = np.zeros(slots[-1].stop - slots[0].start, working_name(self._dtype))
        trim_heap(x.nbytes)
        self._trained.take_update(slots, x, keep_range=True)
        self._last = slots, x
        if working_name(self._dtype) != self._dtype:
            x = x.copy() if self._measured else x  # the rounding is a part of the error
            for (band,) in bands(x):
                band[:] = rounded(band, self._dtype)
        return x

    @np.errstate(over="ignore", invalid="ignore")
    def compare(self, decoded: Floats) -> None:
        """Compare the last group with what it decodes to, and overwrite that."""
        _, x = self._last
        self.scale += squares(x[None])
        self.lost += squares(np.subtract(x, rounded(decoded, self._dtype), out=decoded)[None])

    def check_finite(self) -> None:
        """Raise `ConfigurationError` if the last group is not finite in the model's dtype."""
        slots, x = self._last
        if slots:
            check_finite_update(slots, rounded(x, self._dtype))
