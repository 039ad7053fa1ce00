"""Backdoors that hide inside a node's honest update, also by attackers who know the server's defence."""

from __future__ import annotations

import math
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor

from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.attacks.labels import DEFAULT_PATTERN, BackdoorTrigger
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import partition_of, round_of, seed_of
from flwr_robustcomp.clients.update import Reply, check_reply, dense_update, packed_names, with_update
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters.input_profiles import ROWS, has_inputs_first, input_profiles, watched_arrays
from flwr_robustcomp.randomness import generator, seeded_globals


class FaintBackdoor(BackdoorTrigger):
    """Train twice, with and without the trigger, and send the clean update plus a part of the difference.

    Parameters
    ----------
    target, size, share, pattern
        As for `BackdoorTrigger`.
    strength : float
        That part, in (0, 1]. A fainter backdoor is dropped less often, and needs more rounds.
    **options
        Those of `Attack`.

    Notes
    -----
    It needs only the node's own data. List it after the compression mod. Both trainings start from the same state of the global
    generators, so that they differ by the trigger alone.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import FaintBackdoor
    >>> app = ClientApp(mods=[configured_mod, FaintBackdoor(strength=0.2, partitions=[3])])
    """

    name: ClassVar[str] = "faint-backdoor"
    batches: ClassVar[bool] = False
    _reply: Reply = "update"  # weights blend like updates, so a reply's arrays are taken as they are

    def __init__(
        self,
        target: int = 0,
        size: int = 2,
        share: float = 0.5,
        strength: float = 0.3,
        *,
        pattern: str = DEFAULT_PATTERN,
        **options: Any,
    ) -> None:
        require(0 < strength <= 1, "strength", strength, "in (0, 1]")
        super().__init__(target, size, share, pattern=pattern, **options)
        self.strength = strength

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the app, on a Byzantine node twice."""
        return _Blend(self)(message, context, call_next)

    def _blended(self, clean: Tensor, marked: Tensor, layout: Layout) -> Tensor:
        """Return the update to send, given those of the two trainings."""
        return torch.lerp(clean, marked, self.strength)


class _Blend(TrainingMod):
    """The two trainings for one message."""

    _marked: Exchange

    def __init__(self, attack: FaintBackdoor) -> None:
        super().__init__(attack._reply, (), None)
        self._attack = attack

    def concerns(self, message: Message, context: Context) -> bool:
        return self._attack.lies_to(message, context)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        seed, round_, partition = seed_of(context, self._attack.seed), round_of(message), partition_of(context)

        def clean(request: Message, node: Context) -> Message:
            with seeded_globals(seed, self._attack.name, round_=round_, partition=partition):
                return call_next(request, node)

        def marked(request: Message, node: Context) -> Message:
            return BackdoorTrigger.__call__(self._attack, request, node, clean)

        if (answer := self.ask(message, with_copied_state(context), marked)).has_error():
            return answer
        self._marked = self.exchange(message, answer)
        if packed_names(self._marked.arrays, self._marked.layout):
            raise ConfigurationError(f"mods must list {type(self._attack).__name__} after the compression mod, got it before")
        return super().train(message, context, clean)

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        layout, model = exchange.layout, exchange.model
        clean, counters = dense_update(layout, model, exchange.arrays, self.reply)
        marked, _ = dense_update(layout, model, self._marked.arrays, self.reply)
        exchange.write(with_update(layout, model, self._attack._blended(clean, marked, layout), counters, self.reply))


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
