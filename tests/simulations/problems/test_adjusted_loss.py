"""``problem.loss = "logit-adjusted"``, and the line of the log that advises it."""

import logging

import numpy as np
import pytest
import torch

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification

SKEWED = {"partition": "dirichlet", "alpha": 0.1, "hidden": 16, "device": "cpu"}
ADVICE = "logit_adjusted_loss"


def unchanged(labels, classes):
    return labels


@pytest.mark.parametrize("training", ["gradient", "minibatch", "local", "newton", "cubic"])
def test_every_kind_of_training_follows_the_nodes_mix_less(training):
    def bias_change(loss):
        problem = Classification(10, 0, training=training, loss=loss, batch_size=16, **SKEWED)
        model = problem.initial()
        *_, bias = model
        changes = [problem.train(node, model, unchanged, 1)[bias] for node in range(10)]
        return (torch.stack(changes) - (model[bias] if problem.reply == "weights" else 0)).norm()

    assert bias_change("logit-adjusted") < 0.8 * bias_change("cross-entropy")


def test_gradients_that_are_computed_together_have_each_nodes_own_loss():
    problem = Classification(4, 0, partition="shards", samples=400, hidden=8, loss="logit-adjusted", device="cpu")
    together = problem.gradients(range(4), problem.initial(), [unchanged] * 4, 1)
    for node in range(4):
        alone = problem.gradient(node, problem.initial(), unchanged)
        torch.testing.assert_close(together[node], alone)


def test_the_reported_loss_is_the_plain_one():
    plain, adjusted = (Classification(10, 0, loss=loss, **SKEWED) for loss in ("cross-entropy", "logit-adjusted"))
    assert adjusted.evaluate(adjusted.initial()) == plain.evaluate(plain.initial())


def test_an_unknown_loss_is_refused():
    with pytest.raises(ConfigurationError, match=r"problem\.loss.*logit-adjusted"):
        Classification(10, 0, loss="focal")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("problem", "times"),
    [
        ({"partition": "dirichlet", "alpha": 0.1}, 1),
        ({"partition": "shards"}, 1),
        ({}, 0),
        ({"model": "logistic", "epochs": 3}, 0),
        ({"weights": "trained"}, 0),
        ({"partition": "log-normal", "sigma": 1.0}, 0),
    ],
    ids=["dirichlet", "two classes", "iid", "iid until converged", "iid from the optimum", "iid of unequal sizes"],
)
def test_the_log_advises_it_once_and_only_where_the_classes_differ(problem, times, seed, caplog, tmp_path):
    if "weights" in problem:
        central = Classification(1, seed, training="local", hidden=32, epochs=20, device="cpu")
        np.savez(tmp_path / "trained.npz", **central.train(0, central.initial(), unchanged, 1))
        problem = {"weights": str(tmp_path / "trained.npz")}
    problem = {"name": "classification", "training": "local", "hidden": 32, "device": "cpu"} | problem
    fields = {"nodes": 10, "rounds": 12, "seed": seed, "compressor": "identity", "strategy": "robust-compressed"}
    with caplog.at_level(logging.INFO, "flwr"):
        run_scenario(Scenario.parse(fields | {"problem": problem}))
    assert caplog.text.count(ADVICE) == times
