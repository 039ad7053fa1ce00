"""Common bugs of honest sites, as mods. `ShiftedLabels` and `Zero` stand for wrong labels and for no training."""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from flwr_robustcomp.clients.attacks.labels import LabelAttack
from flwr_robustcomp.clients.attacks.updates import Scaling, UpdateAttack
from flwr_robustcomp.clients.node import is_training, partition_of
from flwr_robustcomp.errors import require
from flwr_robustcomp.wire.flower import private_copy, with_content

_FIRST_MODEL = "robustcomp.stale-model."


class InputScale(LabelAttack):
    """Train on inputs that are ``factor`` times too large, as a site does that forgets to divide its pixels by 255.

    Parameters
    ----------
    factor : float
        A positive multiplier. The training function must pass its inputs through `training_images`.
    **options
        Those of `Attack`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import InputScale
    >>> InputScale(partitions=[3]).stamp(torch.tensor([0.0, 1.0]))
    tensor([  0., 255.])
    """

    name: ClassVar[str] = "input-scale"

    def __init__(self, factor: float = 255.0, **options: Any) -> None:
        require(0 < factor < math.inf, "factor", factor, "positive and finite")
        super().__init__(**options)
        self.factor = factor

    @property
    def params(self) -> Mapping[str, Any]:
        """The constructor argument ``factor``."""
        return {"factor": self.factor}

    def relabel(self, labels: Tensor, num_classes: int, rng: np.random.Generator) -> Tensor:
        """Return the true labels."""
        return labels

    def stamp(self, images: Tensor) -> Tensor:
        """Return the inputs times ``factor``."""
        return images * self.factor


class LearningRate(Scaling):
    """Train with ``factor`` times the learning rate. If the app uses no `torch.optim` optimiser, scale its update instead.

    Parameters
    ----------
    factor : float
        A positive multiplier.
    **options
        Those of `UpdateAttack`.

    Examples
    --------
    >>> from flwr_robustcomp.clients import LearningRate
    >>> LearningRate(partitions=[3]).factor
    100.0
    """

    name: ClassVar[str] = "learning-rate"
    batches: ClassVar[bool] = False

    def __init__(self, factor: float = 100.0, **options: Any) -> None:
        require(0 < factor < math.inf, "factor", factor, "positive and finite")
        super().__init__(factor, **options)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the node's training, with the rate changed during each step only, so that schedulers see their own."""
        rates: dict[int, tuple[dict[str, Any], float]] = {}
        thread, stepped = threading.get_ident(), False  # the hooks are process-wide

        def change(optimiser: torch.optim.Optimizer, *_: object) -> None:
            nonlocal stepped
            for group in optimiser.param_groups if threading.get_ident() == thread else ():
                if group.get("lr") is not None:
                    group["lr"], stepped = self.factor * rates.setdefault(id(group), (group, group["lr"]))[1], True

        def restore(*_: object) -> None:
            while rates and threading.get_ident() == thread:
                group, rate = rates.popitem()[1]
                group["lr"] = rate

        try:
            with register_optimizer_step_pre_hook(change), register_optimizer_step_post_hook(restore):
                answer = self.ask(message, context, call_next)
        finally:
            restore()
        if not stepped and not answer.has_error():
            self.rewrite(self.exchange(message, answer), context)
        return answer


class StaleModel(UpdateAttack):
    """Train from the first model that the node received, as a site does that never loads the global model.

    List it after the compression mod, which must see the true model. The options are those of `UpdateAttack`.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp.clients import StaleModel, configured_mod
    >>> app = ClientApp(mods=[configured_mod, StaleModel(partitions=[3])])
    """

    name: ClassVar[str] = "stale-model"
    batches: ClassVar[bool] = False

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return x: the fault is in the model that training starts from."""
        return x

    def concerns(self, message: Message, context: Context) -> bool:
        """Whether this is a faulty node's training. It keeps its first model even before the schedule starts."""
        return is_training(message) and (self.partitions is None or partition_of(context) in self.partitions)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the node's training on the arrays of its first request."""
        stale = with_content(message, private_copy(message.content))
        for key in [self.key] if self.key else list(stale.content.array_records):
            stale.content[key] = context.state.setdefault(_FIRST_MODEL + key, stale.content[key])
        return self.ask(stale if self.lies_to(message, context) else message, context, call_next)
