"""`Rehearsal`: what attackers learn in one round from their data and from their copy of the server."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError, in_words
from flwr_robustcomp.simulations.attacks.base import AttackerData, Model, Tried
from flwr_robustcomp.simulations.attacks.isolation import unnoticed
from flwr_robustcomp.simulations.attacks.sent import Form
from flwr_robustcomp.simulations.attacks.server_copy import Aggregator, ServerCopy
from flwr_robustcomp.strategies.flower.variables import Variables
from flwr_robustcomp.wire.flower import LOG

__all__ = ["Rehearsal"]


@dataclass
class Rehearsal:
    """The `Oracle` of a simulated round. ``replies`` maps the attackers' updates to fresh copies of all the round's replies."""

    server: Aggregator | None
    objective: AttackerData
    form: Form
    replies: Callable[[Tensor], Sequence[Message]]
    round_: int
    seed: int
    _works: bool = False
    _has_gradient: bool = False

    @functools.cached_property
    def _copy(self) -> ServerCopy:
        if self.server is None:
            raise ConfigurationError("server must be the run's strategy for an attack that tries updates on a copy, got None")
        return ServerCopy(self.server, self.form.layout.dim, self.seed)

    @functools.cached_property
    def _data_variables(self) -> Variables:
        return Variables([self.objective.loss, self.objective.gradient], self.form.layout.dim)

    def after(self, updates: Tensor) -> Tried | None:
        """Return what the server would make of these updates; None if they cannot be sent, or make the app's code raise.

        The round's first trial must work. Otherwise a search would silently do no harm, and flatter the defence.
        """
        try:
            replies = self.replies(updates)
        except ValueError:  # they overflow
            return None
        server, part = self._copy, f"the copy of {self._copy.name}"
        try:
            arrays = server.aggregate(self.round_, replies)
            aggregate = {name: array.clone() for name, array in wire.float_tensors(arrays).items()} if arrays else {}
            model, part = self._like_the_model(aggregate), "the attackers' loss"
            with unnoticed(self._data_variables, self.seed, self.round_):
                loss = float(self.objective.loss(model))
        except (Exception, SystemExit) as error:
            if self._works:
                return None
            raise _failure(part, error) from error
        if not self._works and (not arrays or math.isnan(loss)):
            why = "their loss is NaN" if arrays else f"their copy of {server.name} gives no model"
            LOG.warning("Round %d: the attackers search blindly, because %s", self.round_, why)
        self._works = True
        return Tried(updates, model, math.inf if math.isnan(loss) else loss)

    def _like_the_model(self, arrays: Mapping[str, Tensor]) -> Model:
        return {name: arrays[name].to(old.dtype) if name in arrays else old.clone() for name, old in self.form.model.items()}

    def moved(self, update: Tensor) -> Model:
        """Return the round's model after a step of the server along one update."""
        layout, step_size = self.form.layout, getattr(self.server, "step_size", 1.0)
        return self._like_the_model(layout.split(layout.flatten(self.form.model) - step_size * update))

    def gradient(self, model: Model) -> Tensor | None:
        """Return the gradient of the attackers' loss, shape (d,); None if they have none."""
        if self.objective.gradient is None:
            return None
        try:
            with unnoticed(self._data_variables, self.seed, self.round_):
                given = {name: array.detach().clone() for name, array in self.objective.gradient(model).items()}
        except (Exception, SystemExit) as error:
            if self._has_gradient:  # an app may fail to train from a ruined model
                return None
            raise _failure("the attackers' gradient", error) from error
        self._has_gradient = True
        whole = {name: given[name] if name in given else torch.zeros_like(array) for name, array in model.items()}
        return self.form.layout.flatten_finite(whole) if given else None


def _failure(part: str, error: BaseException) -> ConfigurationError:
    return ConfigurationError(f"the attack cannot go on, because {part} raised {in_words(error)}")
