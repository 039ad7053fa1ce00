"""Attacks without collusion that aim where a deep model is most sensitive, or push it the same way in every round."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Literal, get_args

import numpy as np
import torch
from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from flwr_robustcomp import wire
from flwr_robustcomp.clients.attacks.base import with_copied_state
from flwr_robustcomp.clients.attacks.updates import UpdateAttack
from flwr_robustcomp.clients.exchange import Exchange
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.ops.norms import vector_norm

Per = Literal["update", "array", "coordinate"]
"""The level at which an attack matches the honest update's norm: the whole update, each array, or each coordinate."""


def with_length_of(direction: Tensor, x: Tensor) -> Tensor:
    """Rescale ``direction`` to the l2 norm of x; a zero direction stays zero."""
    length = vector_norm(direction, 2)
    return direction / length * vector_norm(x, 2) if length else torch.zeros_like(direction)


class GradientAscent(UpdateAttack):
    """Step up the gradient of the node's local loss, with the norm of its honest update.

    Parameters
    ----------
    per : {"update", "array", "coordinate"}
        Whether to match the norm of the whole honest update, of each array, or of each coordinate.
    factor : float
        A positive multiplier of these norms.
    **options
        Those of `UpdateAttack`.

    Notes
    -----
    Most of an honest update's norm is harmless noise. This attack spends all of it on raising the loss.

    It works on an unchanged app: the node trains one extra time, while its `torch.optim` optimisers only accumulate gradients.
    If training uses no such optimiser, the honest update serves as the gradient.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import GradientAscent
    >>> GradientAscent().aim(torch.tensor([3.0, 4.0]), gradient=torch.tensor([0.0, 0.1]), sizes=[2]).abs()
    tensor([0., 5.])
    """

    name: ClassVar[str] = "gradient-ascent"
    sign: ClassVar[int] = -1
    batches: ClassVar[bool] = False

    def __init__(self, per: Per = "update", factor: float = 1.0, **options: Any) -> None:
        require_one_of(get_args(Per), "per", per)
        require(0 < factor < math.inf, "factor", factor, "positive and finite")
        super().__init__(**options)
        self.per, self.factor = per, factor

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return the attack's update when no gradient is available: the honest update x stands in for it in `aim`."""
        return self.aim(x, x, [len(x)])

    def aim(self, x: Tensor, gradient: Tensor, sizes: Sequence[int]) -> Tensor:
        """Return the attack's update: ``gradient`` rescaled to the norm of the honest update x, times ``factor`` and ``sign``.

        ``gradient`` and x have shape (d,). ``sizes`` are the lengths of the model's arrays, for matching each array's norm.
        """
        if self.per == "coordinate":
            aimed = gradient.sign() * x.abs()
        else:
            parts = list(sizes) if self.per == "array" else [len(x)]
            aimed = torch.cat(list(map(with_length_of, torch.split(gradient, parts), torch.split(x, parts))))
        return aimed.mul_(self.sign * self.factor)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run training twice, for the gradient and for the honest update, and reply with the Byzantine update instead.

        The first run uses a copy of the node's state, and is skipped if the app replies with an update instead of weights.
        """
        rehearsal = with_copied_state(context)
        gradients = collected_gradients(lambda: self.ask(message, rehearsal, call_next)) if self.reply == "weights" else []
        answer = self.ask(message, context, call_next)
        if not answer.has_error():
            exchange = self.exchange(message, answer)
            sizes = [slot.stop - slot.start for slot in exchange.layout.compressed]
            self.replace(exchange, context, lambda x, _: self.aim(x, _laid_out(gradients, exchange, x), sizes))
        return answer


class Overshoot(GradientAscent):
    """Step down the gradient with the norm of the honest update: the step looks helpful, but overshoots the minimum.

    Most of an honest update's norm is noise, so spending all of it along the gradient goes much too far.

    Parameters
    ----------
    per, factor, **options
        Those of `GradientAscent`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import Overshoot
    >>> Overshoot().aim(torch.tensor([3.0, 4.0]), gradient=torch.tensor([0.0, 0.1]), sizes=[2])
    tensor([0., 5.])
    """

    name: ClassVar[str] = "overshoot"
    sign: ClassVar[int] = 1


class FewWeights(UpdateAttack):
    """Put the honest update's whole norm on its last ``count`` non-zero coordinates, which are usually an output bias.

    Parameters
    ----------
    count : int
        The number of weights to attack.
    **options
        Those of `UpdateAttack`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import FewWeights
    >>> FewWeights().transform(torch.tensor([3.0, 4.0, 0.0]), None)
    tensor([ 0., -5.,  0.])
    """

    name: ClassVar[str] = "few-weights"

    def __init__(self, count: int = 1, **options: Any) -> None:
        require(type(count) is int and count >= 1, "count", count, "an integer from 1")
        super().__init__(**options)
        self.count = count

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return a malicious update that spends the whole norm of x on raising the last ``count`` weights that x changes."""
        direction = torch.zeros_like(x)
        direction[x.nonzero()[-self.count :]] = -1
        return with_length_of(direction, x)


def collected_gradients(train: Callable[[], object]) -> list[tuple[Tensor, Tensor]]:
    """Run ``train`` with its optimiser steps suppressed; return each parameter with the sum of its unscaled gradients.

    Steps whose gradients have overflowed are left out, as under `torch.amp.GradScaler`.
    """
    sums: dict[Tensor, Tensor] = {}
    thread = threading.get_ident()

    def collect(optimiser: torch.optim.Optimizer, *_: object) -> None:
        if threading.get_ident() != thread:  # the hook is process-wide
            return
        for parameter, gradient in _unscaled(_take_gradients(optimiser), optimiser).items():
            sums[parameter] = sums[parameter] + gradient if parameter in sums else gradient

    with register_optimizer_step_pre_hook(collect):
        train()
    return [(parameter.detach().cpu().clone(), gradient) for parameter, gradient in sums.items()]


def _take_gradients(optimiser: torch.optim.Optimizer) -> dict[Tensor, Tensor]:
    """Move the gradients of an optimiser's parameters to the CPU, so that its step changes nothing."""
    gradients = {}
    for group in optimiser.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                gradient = parameter.grad.detach().to_dense().cpu()
                gradients[parameter] = gradient.float() if gradient.dtype == torch.float16 else gradient  # sums would overflow
                parameter.grad = None
    return gradients


def _unscaled(gradients: dict[Tensor, Tensor], optimiser: torch.optim.Optimizer) -> dict[Tensor, Tensor]:
    """Divide a step's gradients by the loss scale; return none after an overflow.

    A scaler does both before a plain optimiser's step. It leaves them to a fused one, on which it sets ``found_inf`` and
    ``grad_scale``.
    """
    if getattr(optimiser, "found_inf", False) or not all(gradient.isfinite().all() for gradient in gradients.values()):
        return {}
    scale = getattr(optimiser, "grad_scale", None)
    if scale is None:
        return gradients
    return {parameter: gradient / float(scale) for parameter, gradient in gradients.items()}


def gradients_by_name(gradients: Sequence[tuple[Tensor, Tensor]], model: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Name the gradients of (parameter, gradient) pairs, by finding the model's array that equals each parameter."""
    named: dict[str, Tensor] = {}
    for parameter, gradient in (map(_as_real, pair) for pair in gradients):
        matches = (name for name in model if name not in named and torch.equal(model[name].to(parameter.dtype), parameter))
        if (name := next(matches, None)) is not None:
            named[name] = gradient
    return named


def _as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def _laid_out(gradients: Sequence[tuple[Tensor, Tensor]], exchange: Exchange, x: Tensor) -> Tensor:
    """Flatten (parameter, gradient) pairs into a vector ordered like the update x; x itself if no parameter is found."""
    flat, trained = torch.zeros_like(x), {s.name: s for s in exchange.layout.compressed if x[s.start : s.stop].any()}
    for name, gradient in gradients_by_name(gradients, {name: exchange.model[name] for name in trained}).items():
        flat[trained[name].start : trained[name].stop] = gradient.reshape(-1)
    return flat if flat.any() else x


_RECORD = "poisoned-fl"
_DECAY, _SMALLEST_FACTOR = 0.7, 0.5
_Z = 2.326
"""The standard normal quantile at 99 %, for testing whether the model has moved in the direction of the attack's signs."""


class PoisonedFL(UpdateAttack):
    """Push every weight the same way in every round, so that small pushes add up (Xie, Fang and Gong).

    Parameters
    ----------
    factor : float
        The attack's initial norm, as a multiple of the norm of the model's last change.
    period : int
        Every ``period`` rounds the factor is multiplied by 0.7, unless the model has followed the attack's signs.
    **options
        Those of `UpdateAttack`.

    Notes
    -----
    All attackers share one vector of random signs. The magnitudes come from the model's last change, minus the attack's
    contribution to it. A node that has seen no change yet uses the magnitudes of its honest update.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import PoisonedFL
    >>> attack = PoisonedFL()
    >>> first, later = (attack.transform(torch.randn(9), attack.generator(0, round_, 3)) for round_ in (1, 7))
    >>> torch.equal(first.sign(), later.sign())
    True
    """

    name: ClassVar[str] = "poisoned-fl"
    batches: ClassVar[bool] = False

    def __init__(self, factor: float = 8.0, period: int = 50, **options: Any) -> None:
        require(0 < factor < math.inf, "factor", factor, "positive and finite")
        require(type(period) is int and period >= 1, "period", period, "an integer from 1")
        super().__init__(**options)
        self.factor, self.period = factor, period

    def generator(self, seed: int, round_: int, partition: int) -> np.random.Generator:
        """Return the same generator for all nodes and rounds, so that all attackers always draw the same signs."""
        return super().generator(seed, 0, 0)

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return the Byzantine update: the absolute values of x, multiplied by random signs that all attackers share."""
        return x.abs_().mul_(torch.from_numpy(2 * rng.integers(2, size=len(x), dtype=np.int8) - 1))

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Replace the update by a malicious one. Keep that update, the model and the attack's scale for the next round."""
        model, kept = exchange.layout.flatten_finite(exchange.model), context.state.array_records.get(_RECORD)
        last = {} if kept is None else wire.from_arrays(kept)
        state = {"anchor": model, "factor": torch.tensor(float(self.factor), device="cpu")} | last | {"model": model}

        def push(x: Tensor, rng: np.random.Generator) -> Tensor:
            signs = self.transform(torch.ones_like(x), rng)
            if round_of(exchange.message) % self.period == 0:
                followed = int(((state["anchor"] - model) * signs > 0).sum())
                if 2 * followed < len(x) + _Z * math.sqrt(len(x)) and _DECAY * state["factor"] >= _SMALLEST_FACTOR:
                    state["factor"] = _DECAY * state["factor"]
                state["anchor"] = model
            if last:
                change = last["model"] - model
                x = with_length_of(change - with_length_of(last["sent"], change), change) * state["factor"]
            state["sent"] = signs * x.abs()
            return state["sent"].clone()

        self.replace(exchange, context, push)
        context.state[_RECORD] = wire.to_arrays(state)
