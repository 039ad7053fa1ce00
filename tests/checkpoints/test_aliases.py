"""A resumed app's objects are shared exactly where those of an unbroken run are."""

import copy
import json
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, configured_strategy
from flwr_robustcomp.checkpoints.app_variables import AppVariables
from flwr_robustcomp.migrations.checkpoint import upgrade_checkpoint
from flwr_robustcomp.simulations import InProcessGrid
from tests.checkpoints.two_lines import client, weight
from tests.support.federation import record


class Own(FedAvg):
    pass


def add_to_item(mapping, step):
    mapping["x"] = mapping["x"] + step


@torch.no_grad()
def add_to_module(module, step):
    module.weight += step


def rebind(tensor, step):
    tensor.data = tensor.data + step


def linear():
    return torch.nn.Linear(1, 1, bias=False).apply(lambda module: torch.nn.init.zeros_(module.weight))


KINDS = {  # how to make one, to change it in place, and to read it
    "list": (list, list.append, list),
    "set": (set, set.add, sorted),
    "dict": (lambda: {"x": 0}, add_to_item, dict),
    "metrics": (lambda: MetricRecord({"x": 0}), add_to_item, dict),
    "record": (lambda: record({"w": np.zeros(2)}), lambda it, step: it.update(record({"w": it["w"].numpy() + step})), weight),
    "object": (lambda: SimpleNamespace(x=0), lambda it, step: add_to_item(vars(it), step), lambda it: it.x),
    "array": (lambda: np.zeros((4, 2)), np.ndarray.__iadd__, np.ndarray.tolist),
    "tensor": (lambda: torch.zeros(4, 2), torch.Tensor.add_, torch.Tensor.tolist),
    "rebound tensor": (lambda: torch.zeros(4, 2), lambda it, step: rebind(it, step) if step % 2 else it.add_(step), repr),
    "module": (linear, add_to_module, lambda it: it.weight.item()),
}


class App:
    """Five places that share objects at random, and change at random. One place is outside the strategy, as a global is."""

    def __init__(self, kind, seed):
        self.make, self.change, self.read = KINDS[kind]
        self.seed = seed
        self.strategy = Own()
        rng = random.Random(seed)
        pool = [self.make(), self.make()]
        self.outside = pool[0]
        self.strategy.first = pool[0]
        self.strategy.second = self.shared(rng.choice(pool), rng)
        self.strategy.models = [rng.choice(pool), rng.choice(pool)]
        self.strategy.table = {"best": self.shared(rng.choice(pool), rng)}
        self.variables = AppVariables(self.strategy)

    @staticmethod
    def shared(value, rng):
        if isinstance(value, np.ndarray | torch.Tensor) and rng.random() < 0.5:
            return value[1:] if rng.random() < 0.5 else value.T
        return value

    def places(self):
        own = vars(self.strategy)
        return [(own, "first"), (own, "second"), (own["models"], 0), (own["models"], 1), (own["table"], "best")]

    def step(self, number):
        rng = random.Random(1000 * self.seed + number)
        (source, key), (target, name) = rng.sample(self.places(), 2)
        action = rng.choice(["change", "change", "share", "copy"])
        if action == "change":
            self.change(source[key], number + 1)
        else:
            target[name] = self.shared(source[key], rng) if action == "share" else copy.deepcopy(source[key])

    def values(self):
        return [self.read(holder[key]) for holder, key in self.places()]


@pytest.mark.parametrize("kind", KINDS)
def test_any_sharing_at_the_start_and_at_the_save_resumes(kind):
    for seed in range(25):
        whole = App(kind, seed)
        broken = App(kind, seed)
        for number in range(12):
            if number in (seed % 5, 6):
                state = copy.deepcopy(broken.variables.state({}))
                broken = App(kind, seed)
                broken.variables.restore(state, {}, replaced=(), dispensable=())
            whole.step(number)
            broken.step(number)
            assert broken.values() == whole.values(), (seed, number)
            assert (broken.strategy.first is broken.outside) == (whole.strategy.first is whole.outside)


def resumed(build, change):
    """Return a strategy that resumes after ``change``."""
    first, second = Own(), Own()
    build(first)
    build(second)
    variables = AppVariables(first)
    change(first)
    AppVariables(second).restore(variables.state({}), {}, replaced=(), dispensable=())
    return second


def test_a_new_optimiser_trains_the_new_model_and_leaves_the_old_one():
    def build(self):
        self.model = self.former = linear()
        self.optimiser = torch.optim.SGD(self.model.parameters(), lr=1.0, momentum=0.5)

    def train(self):
        self.model.weight.grad = -torch.ones(1, 1)
        self.optimiser.step()

    def replace(self):
        self.model = copy.deepcopy(self.model)
        self.optimiser = torch.optim.SGD(self.model.parameters(), lr=1.0, momentum=0.5)
        train(self)

    train(strategy := resumed(build, replace))
    assert (strategy.model.weight.item(), strategy.former.weight.item()) == (2.5, 0.0)


def test_a_cycle_stays_one():
    def link(self):
        self.root = SimpleNamespace(children=[])
        self.root.children.append(SimpleNamespace(parent=self.root))

    root = resumed(lambda self: None, link).root
    assert root.children[0].parent is root


def test_format_12_parts_the_objects_that_differ_and_no_others():
    strategy = Own()
    strategy.models = [{"x": 0}] * 3
    saved = ConfigRecord({"strategy.models": json.dumps(["list", [["dict", [["x", number]]] for number in (1, 2, 1)]])})
    records = {"variables": RecordDict({"saved": saved, "lost": ConfigRecord(), "arrays": ArrayRecord()})}
    upgrade_checkpoint({"format": 12}, records)
    AppVariables(strategy).restore(records["variables"], {}, replaced=(), dispensable=())
    assert strategy.models == [{"x": 1}, {"x": 2}, {"x": 1}] and strategy.models[0] is strategy.models[2]


class Sharing(FedAvg):
    """Holds the run's model, its config and a record of the app's state under names of its own."""

    def __init__(self, state):
        super().__init__(fraction_evaluate=0.0)
        self.counts = state["counts"]
        self.seen = []

    def configure_train(self, server_round, arrays, config, grid):
        if server_round > 1:
            self.seen.append((self.model is arrays, self.config is config))
        self.config = config
        self.counts["rounds"] += 1
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        self.model, metrics = super().aggregate_train(server_round, replies)
        return self.model, metrics


def test_what_the_strategy_shares_with_the_loop_and_the_app_stays_shared(tmp_path):
    def run(folder, rounds):
        state = RecordDict({"counts": MetricRecord({"rounds": 0})})
        own = Sharing(state)
        with InProcessGrid(client(), 3) as grid:
            Checkpointed(configured_strategy(own, {}), folder, app_state=state).start(
                grid, record({"w": np.zeros(16, "f4")}), rounds, train_config=ConfigRecord({"lr": 1.0})
            )
        return state["counts"]["rounds"], own.seen

    run(tmp_path / "resumed", 2)
    counted, seen = run(tmp_path / "resumed", 3)
    assert counted == 3 and seen[1] == seen[0]
