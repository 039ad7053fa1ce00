from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.base import true_labels
from flwr_robustcomp.simulations.problems.models import MODELS, ModelSpec, make_model
from flwr_robustcomp.simulations.scenario.setup import check_components, make_problem


def same(labels: Tensor, classes: int) -> Tensor:
    return labels


def shifted(labels: Tensor, classes: int) -> Tensor:
    return classes - 1 - labels


def _assert_as_alone(problem, partitions, relabels):
    weights = problem.initial()
    together = problem.gradients(partitions, weights, relabels, 3)
    for found, partition, relabel in zip(together, partitions, relabels, strict=True):
        assert list(found) == list(weights)
        torch.testing.assert_close(found, problem.train(partition, weights, relabel, 3), rtol=0, atol=0)


@pytest.mark.parametrize("training", ["gradient", "minibatch"])
@pytest.mark.parametrize("model", ["mlp", "logistic", "cnn"])
def test_a_gradient_has_the_same_bits_beside_any_other_nodes(model, training):
    problem = Classification(7, 0, model=model, hidden=12, width=4, training=training, device="cpu")
    _assert_as_alone(problem, [0, 3, 6, 5], [same, shifted, same, same])


@pytest.mark.parametrize("seed", range(40))
def test_that_holds_for_dense_networks_and_nodes_of_any_size(seed, tmp_path):
    rng = np.random.default_rng(seed)
    features, hidden, classes, size = (
        int(rng.choice(sizes)) for sizes in ([1, 13, 64, 300], [1, 7, 100], [2, 3, 10], [1, 3, 89])
    )
    rows = [",".join(map(str, [i % classes, *rng.integers(100, size=features)])) for i in range(700)]
    (tmp_path / "table.csv").write_text("\n".join([",".join(["y", *(f"x{i}" for i in range(features))]), *rows]))
    table = {"data": "csv", "data_dir": str(tmp_path / "table.csv"), "label": "y"}
    problem = Classification(5, 0, hidden=hidden, partition="sizes", sizes=[size, 9, size, size, 9], device="cpu", **table)
    _assert_as_alone(problem, range(5), [same] * 5)


@pytest.mark.parametrize("model", ["mlp", "logistic"])
@pytest.mark.parametrize("relabel", [true_labels, shifted])
def test_a_stacked_minibatch_gives_the_gradient_of_the_plain_module(model, relabel):
    stacked, plain = (
        Classification(7, 0, model=model, hidden=12, training="minibatch", batch_size=5, device="cpu") for _ in range(2)
    )
    assert stacked._stacks
    plain._stacks = False
    torch.testing.assert_close(*(problem.gradients([1, 4], plain.initial(), [relabel] * 2, 2) for problem in (stacked, plain)))


def test_a_subclass_trains_in_its_own_way_beside_other_nodes_too():
    class Halved(Classification):
        def train(self, *arguments):
            return {name: array / 2 for name, array in super().train(*arguments).items()}

    _assert_as_alone(Halved(4, 0, hidden=12, device="cpu"), range(4), [same] * 4)


@pytest.mark.parametrize("model", MODELS)
def test_a_built_in_network_draws_no_random_numbers(model):
    problem = Classification(2, 0, model=model, hidden=8, width=4, samples=16, training="local", eval_examples=8, device="cpu")
    state = torch.get_rng_state()
    problem.evaluate(problem.train(0, problem.initial(), same, 1))
    assert torch.get_rng_state().equal(state)


def test_the_gradient_is_autograd_of_the_mean_cross_entropy() -> None:
    problem = Classification(7, 1, hidden=5, device="cpu")
    weights = {name: tensor.requires_grad_() for name, tensor in problem.initial().items()}
    images, labels = problem._own(2, same)
    hidden = functional.relu(functional.linear(images.flatten(1), weights["1.weight"], weights["1.bias"]))
    loss = functional.cross_entropy(functional.linear(hidden, weights["3.weight"], weights["3.bias"]), labels)
    torch.autograd.backward(loss)
    found = problem.gradient(2, {name: tensor.detach() for name, tensor in weights.items()}, same)
    for name, tensor in weights.items():
        torch.testing.assert_close(found[name], tensor.grad, rtol=1e-5, atol=1e-7)


@pytest.mark.slow
def test_batch_statistics_travel_aside_and_in_rounds(colour: Path) -> None:
    changes = {"data": "cifar10", "data_dir": str(colour), "model": "resnet", "width": 2, "blocks": 1, "device": "cpu"}
    scenario = _scenario(changes, nodes=3, byzantine=0, strategy={"name": "norm-threshold", "trim": 1, "step_size": 0.1})
    problem = make_problem(scenario)
    model = problem.initial()
    found = problem.gradient(0, model, same)
    assert list(found) == list(model)
    assert int(found["1.num_batches_tracked"]) == 1  # the new value, not a gradient
    assert not torch.equal(found["1.running_mean"], model["1.running_mean"])
    assert torch.equal(model["1.running_mean"], torch.zeros(2))  # the server's stays as it was
    last = run_scenario(scenario)[-1]
    assert last["kept"] == 2
    assert last["rejected"] == {}
    assert np.isfinite(last["loss"])


def _scenario(problem: dict[str, Any], **changes: Any) -> Scenario:
    return Scenario.parse(
        {
            "problem": {"name": "classification", "hidden": 8, **problem},
            "nodes": 6,
            "byzantine": 1,
            "attack": "shifted-labels",
            "strategy": {"name": "norm-threshold", "trim": 2, "step_size": 1.0},
            "rounds": 3,
            **changes,
        }
    )


@pytest.mark.slow
@pytest.mark.parametrize("feedback", [False, True])
@pytest.mark.parametrize("beta", [0.0, 0.9])
def test_one_by_one_and_batched_curves_agree(feedback: bool, beta: float, monkeypatch: pytest.MonkeyPatch) -> None:
    from flwr_robustcomp.simulations import app
    from flwr_robustcomp.simulations.engines import batch

    scenario = _scenario({"device": "cpu"}, compressor="identity", error_feedback=feedback, client_momentum=beta)
    monkeypatch.setattr(batch, "_CHUNK_ENTRIES", 1500)  # two nodes at a time
    answered: list[bool] = []

    def counted(*args: Any) -> Any:
        replies = batch.train_batch(*args)
        answered.append(replies is not None)
        return replies

    monkeypatch.setattr(app.client_app, "batch", counted)
    together = [record["loss"] for record in run_scenario(scenario)]
    assert answered == [True] * 3
    monkeypatch.setattr(app.client_app, "batch", lambda *args: None)
    assert together == pytest.approx([record["loss"] for record in run_scenario(scenario)], rel=1e-6)


MINIBATCHES: dict[str, Any] = {"model": "logistic", "training": "minibatch", "batch_size": 4, "device": "cpu"}


def test_minibatches_are_the_same_one_by_one_and_batched(monkeypatch: pytest.MonkeyPatch) -> None:
    from flwr_robustcomp.simulations import app

    scenario = _scenario(MINIBATCHES)
    batched = [record["loss"] for record in run_scenario(scenario)]
    monkeypatch.setattr(app.client_app, "batch", lambda *args: None)
    assert batched == [record["loss"] for record in run_scenario(scenario)]
    problem = Classification(5, 0, **MINIBATCHES)
    first, second = (problem.train(0, problem.initial(), same, round_) for round_ in (1, 2))
    assert any(not torch.equal(first[name], second[name]) for name in first)


@pytest.mark.slow
def test_page_with_all_images_is_the_full_gradient() -> None:
    everything = _scenario({**MINIBATCHES, "batch_size": 10_000}, compressor="identity", page_probability=0.01, rounds=6)
    plain = _scenario({**MINIBATCHES, "training": "gradient"}, compressor="identity", rounds=6)
    losses = [[record["loss"] for record in run_scenario(scenario)] for scenario in (everything, plain)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


@pytest.mark.slow
def test_page_takes_the_noise_out_of_minibatches() -> None:
    """Where minibatches go astray under a sparse unbiased compressor, Byz-DASHA-PAGE does not."""
    options: dict[str, Any] = {
        "compressor": {"name": "random-k", "ratio": 0.1, "unbiased": True},
        "strategy": {"name": "byz-ef21", "trim": 0, "step_size": 0.5},
        "byzantine": 0,
        "rounds": 12,
    }
    noisy, page = (run_scenario(_scenario(MINIBATCHES, page_probability=p, **options)) for p in (0.0, 0.2))
    assert page[-1]["loss"] < page[0]["loss"] < noisy[-1]["loss"]


def test_page_with_privacy_is_refused() -> None:
    private = {"name": "local", "epsilon": 8.0, "clipping_norm": 0.5}
    with pytest.raises(ConfigurationError, match="page_probability must be 0 with privacy"):
        check_components(_scenario(MINIBATCHES, page_probability=0.2, privacy=private))


def test_momentum_changes_the_run_from_the_second_round_on() -> None:
    plain = run_scenario(_scenario({}, compressor="identity"))
    heavy = run_scenario(_scenario({}, compressor="identity", client_momentum=0.5))
    assert heavy[1]["loss"] == plain[1]["loss"]  # m_1 = x_1
    assert heavy[2]["loss"] != plain[2]["loss"]


def test_local_training_replies_with_weights_of_plain_sgd() -> None:
    problem = Classification(
        5, 0, model="logistic", training="local", epochs=2, batch_size=1000, learning_rate=0.5, device="cpu"
    )
    weights = problem.initial()
    expected = {name: tensor.clone() for name, tensor in weights.items()}
    for _ in range(2):  # a batch as large as the share: two steps of gradient descent
        for name, gradient in problem.gradient(1, expected, same).items():
            expected[name] = expected[name] - 0.5 * gradient
    found = problem.train(1, weights, same, round_=1)
    for name, tensor in expected.items():
        torch.testing.assert_close(found[name], tensor, rtol=1e-5, atol=1e-6)


def test_minibatches_follow_from_seed_round_and_partition() -> None:
    problem = Classification(5, 0, model="logistic", training="local", batch_size=16, device="cpu")
    weights = problem.initial()
    first, again, later = (problem.train(1, weights, same, round_)["1.weight"] for round_ in (1, 1, 2))
    assert torch.equal(first, again)
    assert not torch.equal(first, later)


def tiny_network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))


class ThreeClasses(nn.Module):
    """A module whose logits do not fit."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 3)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.layer(x.flatten(1))
        return logits


def test_anybodys_module_by_its_import_path() -> None:
    path = f"{__name__}:tiny_network"
    records = run_scenario(_scenario({"model": path}, byzantine=0))
    assert records[-1]["loss"] < records[0]["loss"]
    one, two, other = (make_model(ModelSpec(name=path), (1, 8, 8), 10, seed).get_parameter("1.weight") for seed in (1, 1, 2))
    assert torch.equal(one, two)
    assert not torch.equal(one, other)


def test_making_a_model_leaves_torchs_generator_alone() -> None:
    before = torch.get_rng_state()
    make_model(ModelSpec(hidden=3), (1, 4, 4), 10, 0)
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(
    ("problem", "words"),
    [
        ({"model": "lstm"}, ["problem.model", "cnn, logistic, mlp, resnet", "package.module:attribute"]),
        ({"model": "no_such_package:Net"}, ["problem.model", "no_such_package", "ModuleNotFoundError"]),
        ({"model": f"{__name__}:NoSuchNet"}, ["problem.model", "NoSuchNet", "AttributeError"]),
        ({"model": "builtins:dict"}, ["torch.nn.Module", "a dict"]),
        ({"model": f"{__name__}:ThreeClasses"}, ["problem.model", "10 logits"]),
        ({"data": "imagenet"}, ["problem.data", "cifar10, csv, digits, folder, mnist"]),
        ({"data": "folder"}, ["problem.data_dir", "IDX"]),
        ({"data": "mnist", "data_dir": "/no-such-folder"}, ["data_dir", "no-such-folder"]),
        ({"partition": "alphabet"}, ["problem.partition", "dirichlet, iid, log-normal, rare-classes, shards, sizes"]),
        ({"partition": "dirichlet", "alpha": 0.0}, ["problem.alpha", "positive"]),
        ({"partition": "sizes", "sizes": [1, 2]}, ["problem.sizes", "6 nodes"]),
        ({"partition": "sizes", "sizes": [1, 2, 3, 4, 5, 0]}, ["problem.sizes", "at least 1"]),
        ({"sizes": [1]}, ["problem.sizes", "only"]),
        ({"training": "osmosis"}, ["problem.training", "'gradient'", "'local'"]),
        ({"epochs": 0}, ["problem.epochs", "at least 1"]),
        ({"momentum": 1.0}, ["problem.momentum", "[0, 1)"]),
        ({"device": "abacus"}, ["problem.device", "abacus"]),
        ({"eval_examples": 0}, ["problem.eval_examples", "at least 1"]),
    ],
)
def test_what_cannot_work_is_one_line(problem: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(ConfigurationError) as caught:
        check_components(_scenario(problem))
    line = str(caught.value)
    assert "\n" not in line
    for word in words:
        assert word in line


@pytest.mark.slow
def test_a_partition_that_leaves_a_node_empty_is_one_line() -> None:
    with pytest.raises(ConfigurationError, match=r"problem\.partition 'shards'") as caught:
        Classification(1000, 0, hidden=4, partition="shards")
    assert "\n" not in str(caught.value)


def test_metrics_are_those_of_torch_and_a_subsample_is_fixed() -> None:
    problem = Classification(7, 5, hidden=4, device="cpu")
    weights = problem.initial()
    network = make_model(ModelSpec(hidden=4), (1, 8, 8), 10, 5)
    network.load_state_dict(weights)
    train, test = problem._images.train, problem._images.test
    with torch.no_grad():
        loss = functional.cross_entropy(network(train.pixels / 16), train.labels)
        hits = network(test.pixels / 16).argmax(1) == test.labels
    assert problem.evaluate(weights) == pytest.approx({"accuracy": float(hits.double().mean()), "loss": float(loss)}, rel=1e-5)
    few = Classification(7, 5, hidden=4, eval_examples=50, device="cpu")
    assert few.evaluate(weights) == few.evaluate(weights) != problem.evaluate(weights)
