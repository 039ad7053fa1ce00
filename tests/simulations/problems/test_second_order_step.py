"""Newton and cubic steps of networks, by products with a Hessian that no node could hold."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.base import true_labels

SMALL: dict[str, Any] = {"hidden": 8, "device": "cpu", "eval_examples": 300}


def _loss(problem: Classification, model: dict[str, Tensor]) -> float:
    images, labels = problem._own(0, true_labels)
    logits = torch.func.functional_call(problem._module, model, (images,))
    return float(torch.nn.functional.cross_entropy(logits, labels))


@pytest.mark.parametrize("training", ["newton", "cubic"])
def test_a_node_replies_with_weights_of_a_lower_loss(training: Any) -> None:
    problem = Classification(20, 0, training=training, **SMALL)
    before = problem.initial()
    after = problem.train(0, before, true_labels, 1)
    assert problem.reply == "weights" and list(after) == list(before)
    more = Classification(20, 0, training=training, products=40, smoothness=100.0, damping=10.0, **SMALL)
    assert _loss(problem, after) < _loss(problem, more.train(0, before, true_labels, 1)) < _loss(problem, before)


def test_batch_statistics_are_those_of_a_forward_pass() -> None:
    problem = Classification(20, 0, training="cubic", model="resnet", width=2, blocks=1, products=2, **SMALL)
    before = problem.initial()
    after, passed = problem.train(0, before, true_labels, 1), problem.gradient(0, before, true_labels)
    aside = [name for name in before if "running" in name]
    assert aside and all(torch.equal(after[name], passed[name]) for name in aside)


@pytest.mark.slow
def test_the_server_withstands_liars_among_cubic_steps() -> None:
    fields = {
        "nodes": 5,
        "byzantine": 1,
        "rounds": 6,
        "attack": "sign-flip",
        "compressor": {"name": "top-k", "ratio": 0.5},
        "strategy": {"name": "norm-threshold", "trim": 1},
        "problem": {"name": "classification", "training": "cubic", "products": 10, **SMALL},
    }
    records = run_scenario(Scenario.parse(fields))
    assert records[-1]["loss"] < 0.7 * records[0]["loss"]


def test_bad_options_are_named() -> None:
    with pytest.raises(ConfigurationError, match=r"problem.products must be at least 1, got 0"):
        Classification(5, 0, training="cubic", products=0, **SMALL)
    with pytest.raises(ConfigurationError, match="smoothness must be positive and finite, got 0"):
        Classification(5, 0, training="cubic", smoothness=0, **SMALL)
