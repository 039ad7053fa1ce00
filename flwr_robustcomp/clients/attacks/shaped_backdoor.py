"""A backdoor by an attacker who knows that the server compares the nodes' input profiles."""

from __future__ import annotations

import math
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.clients.attacks.faint_backdoor import FaintBackdoor
from flwr_robustcomp.clients.update import Reply, check_reply
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.input_profiles import ROWS, has_inputs_first, input_profiles, watched_arrays

__all__ = ["ShapedBackdoor"]

_PASSES = 12

_NOISE = 0.1
"""The default compressor's noise gives every column about this much of a mean share, in which a trigger can hide."""


class ShapedBackdoor(FaintBackdoor):
    """A `FaintBackdoor` that shrinks its part in each column until the update's input profile resembles the clean one's.

    Parameters
    ----------
    target, size, share, strength
        As for `FaintBackdoor`. The arrays that the server does not watch get the whole ``strength``.
    margin : float
        The most that a column's share may be, as a multiple of that in the node's clean update.
    reply : {"weights", "update"}
        What the training function returns.
    **options
        Those of `FaintBackdoor`.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import ShapedBackdoor
    >>> app = ClientApp(mods=[configured_mod, ShapedBackdoor(size=6, partitions=[3])])
    """

    name: ClassVar[str] = "shaped-backdoor"

    def __init__(
        self,
        target: int = 0,
        size: int = 2,
        share: float = 0.5,
        strength: float = 1.0,
        margin: float = 2.0,
        reply: Reply = "weights",
        **options: Any,
    ) -> None:
        require(1 <= margin < math.inf, "margin", margin, "a finite number from 1")
        check_reply(reply)
        super().__init__(target, size, share, strength, **options)
        self.margin = margin
        self._reply = reply

    def _blended(self, clean: Tensor, marked: Tensor, layout: Layout) -> Tensor:
        update = super()._blended(clean, marked, layout)
        for array in watched_arrays(layout.shapes):
            for clean_rows, rows in zip(_bands(clean, layout, array), _bands(update, layout, array), strict=True):
                rows.copy_(self._shaped(clean_rows, rows))
        return update

    def _shaped(self, clean: Tensor, update: Tensor) -> Tensor:
        allowed = self.margin * (_profile(clean) + _NOISE / clean.shape[1])
        for _ in range(_PASSES):
            factors = (allowed / _profile(update)).clamp(max=1).sqrt()
            update = torch.lerp(clean, update, factors.to(clean))
        return update


def _bands(vector: Tensor, layout: Layout, array: int) -> tuple[Tensor, ...]:
    """Return views of an array's parts as the server reads them, each of shape (outputs, inputs)."""
    slot = layout.compressed[array]
    layer = vector[slot.start : slot.stop].view(layout.shapes[array])
    if has_inputs_first(layout.shapes):
        return torch.split(layer.flatten(0, -2).T, ROWS)
    return torch.split(layer.flatten(1), ROWS)


def _profile(rows: Tensor) -> Tensor:
    return torch.from_numpy(input_profiles(rows.float().numpy()[np.newaxis])[0])
