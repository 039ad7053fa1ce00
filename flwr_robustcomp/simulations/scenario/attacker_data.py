"""The data that a scenario's colluding attackers hold."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import Any

import torch

from flwr_robustcomp._internal.metric_names import is_loss, main_metrics
from flwr_robustcomp.clients import BackdoorTrigger, Poison
from flwr_robustcomp.simulations.attacks.base import AttackerData, Model
from flwr_robustcomp.simulations.problems import Classification, Problem, Relabel
from flwr_robustcomp.simulations.problems.base import true_labels
from flwr_robustcomp.simulations.scenario.scenario import Scenario

__all__ = ["attacker_data", "loss_of"]

_EXAMPLES = 1000


def attacker_data(scenario: Scenario, problem: Problem, trigger: BackdoorTrigger | None) -> AttackerData:
    """Return the attackers' loss and its gradient. With a ``trigger``, the gradient is that of the backdoor's training.

    In a `Classification` they hold up to 1,000 training examples. Elsewhere they know the data of their own nodes, which give
    the gradient, and judge a model by the problem's metric.
    """
    relabel: Relabel = true_labels if trigger is None else Poison(trigger, scenario.seed, 0)
    if isinstance(problem, Classification):
        return AttackerData.of_classifier(*problem.attackers_sample(_EXAMPLES, relabel), backdoor=trigger is not None)

    def loss(model: Model) -> float:
        return loss_of(problem.evaluate(model), problem.metric, problem.better)

    def gradient(model: Model) -> Model:
        by_node = [problem.gradient(partition, model, relabel) for partition in sorted(scenario.byzantine_partitions)]
        return {name: functools.reduce(torch.add, (arrays[name] for arrays in by_node)) for name in by_node[0]}

    return AttackerData(loss, gradient)


def loss_of(metrics: Mapping[str, Any], metric: str, better: str) -> float:
    """Return an evaluation's ``metric`` as a number to raise. A score changes in steps, so a loss beside it breaks ties."""
    if better == "lower":
        return float(metrics[metric])
    signs = main_metrics(name for name, value in metrics.items() if is_loss(name) and isinstance(value, float))
    losses = (-sign * metrics[name] for name, sign in signs.items())
    return 1e-3 * math.asinh(next(losses, 0.0)) - float(metrics[metric])
