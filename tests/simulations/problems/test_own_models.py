"""Any ordinary module trains as in a plain PyTorch loop."""

import copy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import save_model
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.randomness import generator, seeded_torch
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.base import true_labels
from flwr_robustcomp.simulations.problems.partition import PartitionSpec, partition

TRAITS = ("frozen", "tied", "renamed", "unsaved", "batch norm", "dropout", "unused", "recomputed", "recurrent", "attention")
OUTPUTS = (lambda x: x, lambda x: (x, None), lambda x: {"features": 0, "logits": x}, lambda x: SimpleNamespace(logits=x))


class Net(nn.Module):
    def __init__(self, traits=TRAITS[:7], output=1):
        super().__init__()
        self.traits, self.output = traits, output
        self.body = nn.Linear(64, 8).requires_grad_("frozen" not in traits)
        norm = nn.BatchNorm1d(8) if "batch norm" in traits else nn.LayerNorm(8)
        self.layers = nn.Sequential(nn.Linear(8, 8), norm, nn.Tanh(), nn.Dropout(0.3 * ("dropout" in traits)), nn.Linear(8, 8))
        self.head = nn.Linear(8, 10)
        self.register_buffer("centre", torch.tensor(0.3), persistent="unsaved" not in traits)
        if "tied" in traits:
            self.layers[4].weight = self.layers[0].weight
        self.last = self.head if "renamed" in traits else None
        self.spare = nn.Linear(2, 2) if "unused" in traits else None
        self.gru = nn.GRU(8, 8, batch_first=True) if "recurrent" in traits else None
        self.attention = nn.TransformerEncoderLayer(8, 2, 8, 0.0, batch_first=True) if "attention" in traits else nn.Identity()

    def logits(self, images):
        rows = self.attention(images[:, 0] - self.centre)
        x = self.layers(self.body((self.gru(rows)[0] if self.gru else rows).flatten(1)))
        return checkpoint(self.head, x, use_reentrant=False) if "recomputed" in self.traits else self.head(x)

    def forward(self, images):
        return OUTPUTS[self.output](self.logits(images))


def without_buffers():
    return Net(("frozen", "tied", "unsaved", "dropout"))


def drawn(seed, monkeypatch, *, without=(), **options):
    """Return a problem with a network of random traits, and an equal network. Two seeds in a row have each trait once."""
    has = np.random.default_rng(seed // 2).integers(2, size=len(TRAITS)) == seed % 2
    with seeded_torch(seed, "test"):
        network = Net({*np.array(TRAITS)[has]} - {*without}, seed % len(OUTPUTS))
    monkeypatch.setitem(globals(), "network", lambda: copy.deepcopy(network))
    return Classification(2, 0, model=f"{__name__}:network", samples=48, batch_size=10, eval_examples=20, **options), network


def assert_same(model, network, **tolerance):
    torch.testing.assert_close(model, {name: network.state_dict()[name] for name in model}, **tolerance)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("training", ["gradient", "minibatch", "local"])
def test_first_order_training_equals_a_plain_loop(training, seed, monkeypatch):
    local = {"weight_decay": 0.1, "learning_rate_decay": 0.5} if training == "local" else {}
    problem, network = drawn(seed, monkeypatch, training=training, **local)
    model, (images, labels) = problem.initial(), problem._own(0, true_labels)
    optimizer = torch.optim.SGD(network.parameters(), 0.1, weight_decay=local.get("weight_decay", 0))
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, local.get("learning_rate_decay", 1))
    for round_ in (1, 2, 3):
        batches = torch.tensor(generator(0, "minibatches", round_=round_).permutation(24)).split(10)
        with seeded_torch(0, "gradient" if training == "gradient" else "local training", round_=round_):
            for batch in {"gradient": [slice(None)], "minibatch": batches[:1], "local": batches}[training]:
                optimizer.zero_grad()
                functional.cross_entropy(network.logits(images[batch]), labels[batch]).backward()
                optimizer.step()
        schedule.step()

        problem.evaluate(model)
        reply = problem.train(0, model, true_labels, round_)
        problem.train(1, model, true_labels, round_)
        model = {name: x if local or name in problem._aside else model[name] - 0.1 * x for name, x in reply.items()}
        assert_same(model, network)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("training", ["newton", "cubic"])
def test_a_short_second_order_step_follows_the_plain_gradient(training, seed, monkeypatch):
    options = {"training": training, "damping": 1e3, "smoothness": 1e6, "products": 3}
    problem, network = drawn(seed, monkeypatch, without=["recomputed"], **options)
    model, (images, labels) = problem.initial(), problem._own(0, true_labels)
    with seeded_torch(0, "local training", round_=1):
        functional.cross_entropy(network.logits(images), labels).backward()
    problem.train(1, model, true_labels, 1)
    reply = problem.train(0, model, true_labels, 1)
    step = torch.cat([(model[name] - reply[name]).ravel() for name, _ in network.named_parameters()])
    plain = torch.cat([(torch.zeros_like(x) if x.grad is None else x.grad).ravel() for x in network.parameters()])
    assert functional.cosine_similarity(step, plain, dim=0) > 0.999


def test_neither_a_compressor_nor_an_attack_moves_a_frozen_layer():
    problem = Classification(2, 0, model=f"{__name__}:Net", samples=48)
    moved = problem.initial() | {"body.weight": torch.ones(8, 64)}
    assert problem.evaluate(moved) == problem.evaluate(problem.initial())


@pytest.mark.slow
def test_every_engine_gives_the_same_curve():
    problem = {
        "name": "classification",
        "model": "tests.simulations.problems.test_own_models:without_buffers",
        "partition": "sizes",
        "sizes": [20, 20, 30],
    }
    scenario = Scenario.parse({"nodes": 3, "rounds": 3, "problem": problem})
    assert run_scenario(scenario, engine="ray", num_workers=2) == run_scenario(scenario)


@pytest.mark.parametrize("training", ["gradient", "minibatch", "local", "cubic"])
def test_a_lone_example_passes_a_batch_norm_even_under_a_searching_attack(training):
    problem = {"name": "classification", "model": f"{__name__}:Net", "partition": "sizes", "sizes": [33, 1, 20]}
    fields = {"nodes": 3, "rounds": 1, "byzantine": 1, "attack": "search", "problem": problem | {"training": training}}
    assert run_scenario(Scenario.parse(fields | {"strategy": {"name": "norm-threshold", "trim": 0}}))[-1]["kept"] == 3


SAVERS = {
    "w.npz": lambda network, path: np.savez(path, **{name: x.numpy() for name, x in network.state_dict().items()}),
    "w.safetensors": save_model,
}


@pytest.mark.parametrize("name", SAVERS)
def test_a_run_starts_from_saved_weights_that_fit(name, tmp_path):
    network, path = Net(), str(tmp_path / name)
    SAVERS[name](network, path)
    assert_same(Classification(2, 0, model=f"{__name__}:Net", weights=path).initial(), network)
    for other in (without_buffers(), Net(TRAITS)):
        SAVERS[name](other, path)
        with pytest.raises(ConfigurationError, match=r"problem\.weights must be"):
            Classification(2, 0, model=f"{__name__}:Net", weights=path)


@pytest.mark.parametrize("seed", range(4))
def test_a_dirichlet_split_leaves_no_node_empty(seed):
    shares = partition(np.arange(300) % 10, 30, seed, PartitionSpec(name="dirichlet", alpha=0.01))
    assert min(map(len, shares)) == 1 and sorted(np.concatenate(shares)) == list(range(300))
