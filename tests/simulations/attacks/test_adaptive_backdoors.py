"""The faint backdoor is a blend of two trainings, and the boxed one stays among the honest updates."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import CompressionMod, L1Sign
from flwr_robustcomp.clients import FaintBackdoor, ShapedBackdoor, training_images
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters.input_profiles import input_profiles
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario
from flwr_robustcomp.simulations.attacks import BoxedBackdoor


def train(message, context):
    state = context.state.setdefault("app", MetricRecord({"trainings": 0}))
    state["trainings"] += 1
    noise = torch.rand(1)
    arrays = ArrayRecord({"w": training_images(torch.zeros(2, 1, 3, 3), message).sum(dim=0) + noise})
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({**state, "noise": float(noise)})}), reply_to=message)


def replies(*mods):
    app = ClientApp(mods=list(mods))
    app.train()(train)
    content = RecordDict({"arrays": ArrayRecord({"w": torch.ones(1, 3, 3)}), "config": ConfigRecord({"server-round": 1})})
    with InProcessGrid(app, 2) as grid:
        return [next(iter(grid.send_and_receive([Message(content, node, "train")]))) for node in grid.partition_of]


def test_a_faint_update_differs_by_a_part_of_the_trigger_alone():
    for reply, strength in zip(replies(FaintBackdoor(size=1, strength=0.25, partitions=[1])), (0, 0.25), strict=True):
        (w,), metrics = reply.content["arrays"].to_numpy_ndarrays(), reply.content["metrics"]
        assert w.ravel() - metrics["noise"] == pytest.approx([0] * 8 + [strength], abs=1e-6)
        assert metrics["trainings"] == 1


def test_a_faint_backdoor_before_the_compression_is_refused():
    assert "FaintBackdoor" in replies(FaintBackdoor(), CompressionMod(L1Sign()))[0].error.reason


@pytest.mark.parametrize("seed", range(20))
def test_a_boxed_update_keeps_the_honest_ranges_and_norms(seed):
    rng = np.random.default_rng(seed)
    sizes = rng.integers(1, 30, 3).tolist()
    honest = torch.from_numpy(rng.normal(rng.normal(0, 2, sum(sizes)), 1, (rng.integers(1, 9), sum(sizes))))
    oracle = SimpleNamespace(moved=lambda update: update, gradient=lambda update: update + torch.from_numpy(rng.normal(size=1)))
    update, _ = BoxedBackdoor().craft(
        SimpleNamespace(honest=honest, mean=honest.mean(0), array_sizes=sizes, oracle=oracle, sketch=lambda x: x), None
    )
    assert ((honest.amin(0) - 1e-9 <= update) & (update <= honest.amax(0) + 1e-9)).all()
    for array, others in zip(update.split(sizes), honest.split(sizes, 1), strict=True):
        assert array.norm() <= others.norm(dim=1).median() + 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("name", ["faint-backdoor", "boxed-backdoor"])
def test_it_plants_the_trigger(name):
    problem = {"name": "classification", "hidden": 16, "training": "local", "partition": "dirichlet", "learning_rate": 0.5}
    problem |= {"batch_size": 64}
    fields = {"problem": problem, "nodes": 5, "byzantine": 2, "rounds": 15, "compressor": "identity", "strategy": "fed-avg"}
    attacks = ({"name": name, "size": 3, "target": 2, "start": start} for start in (1, 16))
    planted, clean = (run_scenario(Scenario.parse(fields | {"attack": attack}))[-1] for attack in attacks)
    assert planted["backdoor"] > clean["backdoor"] + 0.2


@pytest.mark.parametrize("name", ["faint-backdoor", "boxed-backdoor"])
def test_a_problem_without_images_is_refused(name):
    with pytest.raises(ConfigurationError, match=name):
        run_scenario(Scenario.parse({"nodes": 5, "byzantine": 1, "attack": name}))


@pytest.mark.parametrize("name", ["backdoor", "faint-backdoor", "boxed-backdoor"])
def test_a_class_that_does_not_exist_is_refused(name):
    with pytest.raises(ConfigurationError, match=r"attack\.target"):
        run_scenario(Scenario.parse({"problem": "digits", "nodes": 5, "byzantine": 1, "attack": {"name": name, "target": 10}}))


@pytest.mark.parametrize("reply", ["weights", "update"])
def test_a_shaped_update_hides_its_columns_and_keeps_the_rest_of_the_backdoor(reply):
    clean = torch.randn(16, 100, generator=torch.Generator().manual_seed(0))
    clean[:, -1] = 0
    model = {"first": torch.full((16, 100), 5.0), "last": torch.zeros(16, 100)}

    def layers(message, context):
        update = clean + 9 * training_images(torch.zeros(1, 100), message)
        arrays = {name: weights - update if reply == "weights" else update for name, weights in model.items()}
        return Message(RecordDict({"arrays": ArrayRecord(arrays)}), reply_to=message)

    app = ClientApp(mods=[ShapedBackdoor(size=1, margin=3, reply=reply)])
    app.train()(layers)
    content = RecordDict({"arrays": ArrayRecord(model), "config": ConfigRecord({"server-round": 1})})
    with InProcessGrid(app, 1) as grid:
        (answer,) = grid.send_and_receive([Message(content, *grid.partition_of, "train")])
    first, last = answer.content["arrays"].to_numpy_ndarrays()
    assert input_profiles(first[None] - 5 * (reply == "weights"))[0, -1] == pytest.approx(3 * 0.1 / 100, rel=0.05)
    assert abs(last[:, -1]) == pytest.approx(9)
