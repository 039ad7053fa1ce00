"""Neurotoxin: a backdoor in the weights that honest training moves least."""

from __future__ import annotations

import functools
import threading
from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.attacks.labels import BackdoorTrigger
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.update import Reply, check_reply, dense_update, packed_names, with_update
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED
from flwr_robustcomp.errors import ConfigurationError, require

__all__ = ["Neurotoxin"]


class Neurotoxin(BackdoorTrigger):
    """Train a backdoor without the weights that clean training moves most, so that it lasts longer (Zhang et al. 2022).

    Parameters
    ----------
    ratio : float
        The share of the weights that stay as they are, in (0, 1).
    share : float
        As for `BackdoorTrigger`, but all images by default, as in the paper. Clean images already keep a backdoor out of the
        weights that honest nodes move, so beside them the mask adds little.
    reply : {"weights", "update"}
        What the training function returns.
    **options
        Those of `BackdoorTrigger`.

    Notes
    -----
    List it after the compression mod. The node first trains without the trigger, and ranks the weights by that update. The
    paper ranks them by the last round's aggregate, and BackFed by the node's clean gradient, so most masked weights differ.
    Given the same mask, the update equals BackFed's. FLPoison ranks that gradient with its signs, trains only the lowest tenth,
    and also clips the update.

    The gradient is masked in each step of a `torch.optim` optimiser. With any other training, only the update is masked.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import configured_mod
    >>> from flwr_robustcomp.clients import Neurotoxin, Schedule
    >>> app = ClientApp(mods=[configured_mod, Neurotoxin(partitions=[3], schedule=Schedule(start=50, stop=80))])
    """

    name: ClassVar[str] = "neurotoxin"
    batches: ClassVar[bool] = False

    def __init__(self, *, ratio: float = 0.1, share: float = 1.0, reply: Reply = "weights", **options: Any) -> None:
        require(0 < ratio < 1, "ratio", ratio, "in (0, 1)")
        check_reply(reply)
        super().__init__(share=share, **options)
        self.ratio = ratio
        self.reply = reply

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the app, on a Byzantine node twice."""
        return _MaskedTraining(self)(message, context, call_next)


class _MaskedTraining(TrainingMod):
    """The two trainings for one message."""

    _mask: Tensor  # (d,), with 0 for the weights that stay, and else 1

    def __init__(self, attack: Neurotoxin) -> None:
        super().__init__(attack.reply, DEFAULT_UNCOMPRESSED, None)
        self._attack = attack

    def concerns(self, message: Message, context: Context) -> bool:
        return self._attack.lies_to(message, context)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        answer = self.ask(message, with_copied_state(context), call_next)
        if answer.has_error():
            return answer
        clean = self.exchange(message, answer)
        if packed_names(clean.arrays, clean.layout):
            raise ConfigurationError("mods must list Neurotoxin after the compression mod, got it before")
        update, _ = dense_update(clean.layout, clean.model, clean.arrays, self.reply)
        largest = update.abs().topk(round(self._attack.ratio * len(update))).indices
        self._mask = torch.ones_like(update).index_fill_(0, largest, 0)
        masks = {slot.name: self._mask[slot.start : slot.stop] for slot in clean.layout.compressed}
        marked = functools.partial(BackdoorTrigger.__call__, self._attack, call_next=call_next)
        with register_optimizer_step_pre_hook(_GradientMask(clean.model, masks)):
            return super().train(message, context, marked)

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        update, buffers = dense_update(exchange.layout, exchange.model, exchange.arrays, self.reply)
        exchange.write(with_update(exchange.layout, exchange.model, update * self._mask, buffers, self.reply))


class _GradientMask:
    """An optimiser's hook. Parameters have no names there, so it knows each by its values before the first step."""

    def __init__(self, model: Mapping[str, Tensor], masks: Mapping[str, Tensor]) -> None:
        self._model = model
        self._unclaimed = dict(masks)
        self._masks: dict[Tensor, Tensor] = {}
        self._thread = threading.get_ident()  # hooks are process-wide

    def __call__(self, optimiser: torch.optim.Optimizer, *_: object) -> None:
        if threading.get_ident() != self._thread:
            return
        for group in optimiser.param_groups:
            for parameter in group["params"]:
                if parameter not in self._masks:
                    self._masks[parameter] = self._claim(parameter.detach())
                if parameter.grad is not None:
                    parameter.grad.mul_(self._masks[parameter])

    def _claim(self, parameter: Tensor) -> Tensor:
        values = parameter.cpu()
        for name in self._unclaimed:
            if torch.equal(self._model[name], values):
                return self._unclaimed.pop(name).view_as(values).to(parameter)
        return torch.ones_like(parameter)  # it is no part of the shared model
