"""Building or copying a user's object never changes the random numbers that their training or noise then draws."""

import ast
import importlib
import re
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import flwr_robustcomp
from flwr_robustcomp import Aggregator, Drive, L1Sign, RobustCompressed, configured_mod, configured_strategy, construction, wire
from flwr_robustcomp.clients import LabelAttack
from flwr_robustcomp.clients.training_data import LABEL_RECORD, poison_of
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.filters import Filter, NormClipping
from flwr_robustcomp.filters.rules import Mean, Rule
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.attacks.server_copy import ServerCopy
from flwr_robustcomp.stages import Stage
from flwr_robustcomp.strategies import Policy
from flwr_robustcomp.wire.downlink import Downlink
from tests.support.global_draws import draw, seed, shrunk

HERE = __name__
MODEL = np.random.default_rng(0).normal(size=(32, 32)).astype(np.float32)

ON_CONSTRUCTION = [lambda: None]
"""Holds what every constructor of this module calls."""


class Seeding:
    def __new__(cls, *args, **options):  # which a shallow copy calls too
        ON_CONSTRUCTION[0]()
        return super().__new__(cls)


class OwnFilter(Seeding, NormClipping):
    name = "own-filter"


@dataclass(frozen=True)
class OwnStage(Seeding, Stage):
    name = "own-stage"
    factor: float = 1.0

    def __call__(self, survivors, state):
        return survivors, state


class OwnRule(Seeding, Mean):
    name = "own-rule"


class OwnSigns(Seeding, L1Sign):
    name = "own-signs"


class OwnDrive(Seeding, Drive):
    name = "own-drive"


class OwnStrategy(Seeding, RobustCompressed):
    pass


class OwnFedAvg(Seeding, FedAvg):
    def __getstate__(self):
        ON_CONSTRUCTION[0]()
        return vars(self)


class OwnAggregator(Seeding, Aggregator):
    def __copy__(self):  # each call makes a copy
        ON_CONSTRUCTION[0]()
        return super().__copy__()


class OwnLabels(Seeding, LabelAttack):
    name = "own-labels"

    def relabel(self, labels, num_classes, rng):
        return labels


def federate(config, stock=None, **options):
    """Return what the nodes draw in two rounds. They share this process's generators with the server."""
    draws = []
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        draws.extend(draw())
        content = {"arrays": shrunk(message.content["arrays"]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    config = {f"robustcomp.{key}": value for key, value in config.items()}
    strategy = configured_strategy(stock or FedAvg(fraction_evaluate=0.0), config, **options)
    with InProcessGrid(app, 5, run_config=config) as grid:
        strategy.start(grid, ArrayRecord([MODEL]), 2)
    return draws


def aggregate(aggregator):
    for _ in range(2):
        aggregator([MODEL.ravel() * scale for scale in (1.0, 1.1, 0.9, 1.2, 0.8)])
    return []


def built_by_the_user(cls, *args, **options):
    """Return an object without the effect of that one call, which is the user's own."""
    action, ON_CONSTRUCTION[0] = ON_CONSTRUCTION[0], lambda: None
    part = cls(*args, **options)
    ON_CONSTRUCTION[0] = action
    return part


def poison():
    marks = ConfigRecord({"attack": OwnLabels.name, "seed": 0, "partition": 0})
    assert poison_of(type("Request", (), {"content": {LABEL_RECORD: marks}})) is not None
    return []


def decode():
    compressor = built_by_the_user(OwnSigns)
    wire.compressor_of(wire.pack(compressor.compress(torch.ones(8)), compressor))
    return []


def copy_server():
    ServerCopy(built_by_the_user(OwnFedAvg)).aggregate(1, [])
    return []


USES = {
    "filter": lambda: federate({"strategy.filters": f"{HERE}:OwnFilter"}),
    "filter over time": lambda: federate({"strategy.filters": f"over-time:{HERE}:OwnFilter", "strategy.memory": 0.9}),
    "listed stage": lambda: federate({"strategy.filters": f"{HERE}:OwnStage"}),
    "added stage": lambda: federate({"strategy.stages.own": f"{HERE}:OwnStage"}),
    "stage as a keyword": lambda: federate({}, stages={"own": built_by_the_user(OwnStage)}),
    "rule": lambda: federate({"strategy.rule": f"{HERE}:OwnRule"}),
    "compressor": lambda: federate({"compressor": f"{HERE}:OwnSigns"}),
    "compressor with a round": lambda: federate({"compressor": f"{HERE}:OwnDrive"}),
    "inner compressor": lambda: federate(
        {"compressor.name": "top-k", "compressor.k": 99, "compressor.values": f"{HERE}:OwnDrive"}
    ),
    "decoder": decode,
    "strategy": lambda: federate({"strategy": f"{HERE}:OwnStrategy"}),
    "Flower's strategy": lambda: federate({"strategy": f"{HERE}:OwnFedAvg"}),
    "Aggregator": lambda: aggregate(built_by_the_user(OwnAggregator, trim=1)),
    "Aggregator's filter": lambda: aggregate(Aggregator(trim=1, filters=[built_by_the_user(OwnFilter)])),
    "Aggregator's named filter": lambda: aggregate(Aggregator(trim=1, filters=f"{HERE}:OwnFilter")),
    "Aggregator's stage": lambda: aggregate(Aggregator(trim=1, stages={"own": {"name": f"{HERE}:OwnStage", "factor": 2.0}})),
    "label attack": poison,
    "attacker's copy of the server": copy_server,
}


def draws_around(use, app_seed, action):
    ON_CONSTRUCTION[0] = action
    try:
        seed(app_seed)
        return use() + draw()
    finally:
        ON_CONSTRUCTION[0] = lambda: None


@pytest.mark.parametrize("kind", USES)
@settings(max_examples=2, derandomize=True, deadline=None, phases=[Phase.generate])
@given(app_seed=st.integers(0, 999), own_seed=st.integers(1000, 1999))
def test_a_constructor_may_seed_and_draw(kind, app_seed, own_seed):
    seen = []

    def draw_and_seed():
        seen.extend(draw())
        seed(own_seed)

    draws = draws_around(USES[kind], app_seed, draw_and_seed)
    assert seen, "no constructor ran"
    assert draws == draws_around(USES[kind], app_seed, lambda: None)
    assert not set(seen) & set(draws)


def test_a_strategy_in_the_place_of_an_optimiser_may_seed_on_import(tmp_path, monkeypatch):
    (tmp_path / "seeding_rule.py").write_text(f"from {__name__} import OwnStrategy, seed\nseed()")
    monkeypatch.syspath_prepend(tmp_path)

    def use():
        return federate({"strategy": "seeding_rule:OwnStrategy"}, FedAdam(fraction_evaluate=0.0))

    with_import = draws_around(use, 0, lambda: None)
    assert with_import == draws_around(use, 0, lambda: None)
    del sys.modules["seeding_rule"]


def test_copies_that_run_no_code_of_the_users_cost_no_isolation(monkeypatch):
    monkeypatch.setattr(construction, "isolated_globals", lambda occasion: pytest.fail("the generators were isolated"))
    assert type("Subclass", (Drive,), {"__module__": HERE})().for_round(1).round_ == 1
    federate({})
    federate({"compressor": "drive", "strategy.filters": "spectral"})
    aggregate(Aggregator(trim=1))


COPIERS = {"replace", "dataclasses.replace", "copy.copy", "copy.deepcopy"}
PARTS = (Aggregator, Compressor, Downlink, FedAvg, Filter, LabelAttack, Packing, Policy, Rule, Stage)
PART_NAME = re.compile(r"(\w+[._])?(attack|compressor|filter|member|mod|observer|packing|part|rule|stage|stock|strategy)")


def unguarded_copies(node, is_part_class, in_part=False):
    """Yield the lines that copy, outside `constructing`, what is a part by its name or as the ``self`` of a part's class."""
    if isinstance(node, ast.With) and "constructing(" in ast.unparse(node.items[0]):
        return
    if isinstance(node, ast.ClassDef):
        in_part = is_part_class(node.name)
    if isinstance(node, ast.Call):
        original = ""
        if node.args and ast.unparse(node.func) in COPIERS:
            original = ast.unparse(node.args[0])
        elif isinstance(node.func, ast.Call) and ast.unparse(node.func.func) == "type":
            original = ast.unparse(node.func.args[0])
        if PART_NAME.fullmatch(original) or (in_part and original == "self"):
            yield node.lineno
    for child in ast.iter_child_nodes(node):
        yield from unguarded_copies(child, is_part_class, in_part)


@pytest.mark.parametrize("call", ["replace(stage, trim=1)", "copy.copy(self)", "copy.deepcopy(a.rule)", "type(self)()"])
def test_an_unguarded_copy_is_noticed(call):
    source = f"class A:\n def f(self):\n  {call}\n  with constructing(A):\n   {call}"
    assert list(unguarded_copies(ast.parse(source), lambda name: True)) == [3]


@pytest.mark.slow
def test_parts_are_copied_only_through_construction():
    package = Path(flwr_robustcomp.__file__).parent
    unguarded = []
    for file in package.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        if file.name != "construction.py" and re.search(r"replace\(|copy\(|type\(\w+\)\(", source):
            module = ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")

            def is_part_class(name, module=module):
                return issubclass(getattr(importlib.import_module(module), name, object), PARTS)

            unguarded += [f"{file}:{line}" for line in unguarded_copies(ast.parse(source), is_part_class)]
    assert not unguarded, "use replaced or copied from flwr_robustcomp.construction"
