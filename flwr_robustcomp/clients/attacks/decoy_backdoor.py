"""A backdoor by an attacker who knows that the server looks for one direction of the inputs."""

from __future__ import annotations

import math
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.clients.attacks.faint_backdoor import FaintBackdoor
from flwr_robustcomp.clients.update import Reply, check_reply
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

__all__ = ["DecoyBackdoor"]

_DECOYS = 4


class DecoyBackdoor(FaintBackdoor):
    """A `FaintBackdoor` that also teaches the hidden layers a few useless directions, and so passes for a site that differs.

    Parameters
    ----------
    target, size, share, strength
        As for `FaintBackdoor`.
    length : float
        The norm of the decoys in a matrix, as a multiple of that of its update.
    reply : {"weights", "update"}
        What the training function returns.
    **options
        Those of `FaintBackdoor`.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import DecoyBackdoor
    >>> app = ClientApp(mods=[configured_mod, DecoyBackdoor(size=6, partitions=[3])])
    """

    name: ClassVar[str] = "decoy-backdoor"

    def __init__(
        self,
        target: int = 0,
        size: int = 2,
        share: float = 0.5,
        strength: float = 1.0,
        length: float = 0.5,
        reply: Reply = "weights",
        **options: Any,
    ) -> None:
        require(0 <= length < math.inf, "length", length, "a finite number from 0")
        check_reply(reply)
        super().__init__(target, size, share, strength, **options)
        self.length = length
        self._reply = reply

    def _blended(self, clean: Tensor, marked: Tensor, layout: Layout) -> Tensor:
        update = super()._blended(clean, marked, layout)
        rng = generator(0, self.name)  # the same in every round, so that the decoys add up as the trigger does
        for slot in [slot for slot in layout.compressed if len(slot.shape) == 2][:-1]:
            rows, columns = slot.shape
            decoys = torch.from_numpy(rng.normal(size=(rows, _DECOYS)) @ rng.normal(size=(_DECOYS, columns))).ravel().to(update)
            matrix = update[slot.start : slot.stop]
            matrix += self.length * matrix.norm() / decoys.norm() * decoys
        return update
