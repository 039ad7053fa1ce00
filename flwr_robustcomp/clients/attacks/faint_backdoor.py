"""A backdoor that hides inside the node's honest update."""

from __future__ import annotations

from typing import Any, ClassVar

import torch
from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor

from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.attacks.labels import DEFAULT_PATTERN, BackdoorTrigger
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import partition_of, round_of, seed_of
from flwr_robustcomp.clients.update import Reply, dense_update, packed_names, with_update
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import seeded_globals

__all__ = ["FaintBackdoor"]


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
