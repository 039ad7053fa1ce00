"""Calling a user's function never changes the random numbers that their training or noise then draws."""

import random
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import TrustedRoot, configured_mod, configured_strategy, randomness
from flwr_robustcomp.observers import Observer
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.global_draws import draw, seed, shrunk

WEIGHTS = np.random.default_rng(0).normal(size=(256, 256)).astype(np.float32)

MODULE = f"""
from flwr_robustcomp import L1Sign
from {__name__} import WEIGHTS, seed

seed()

def returned(context):
    seed()
    return [WEIGHTS]

def yielded(context):
    seed()
    yield WEIGHTS

def failing(context):
    seed()
    raise OSError

class Seeding(L1Sign):
    name = "seeding"

    def __init__(self):
        super().__init__()
        seed()
"""


def run(config=None, starts=1, rounds=2, nodes_draw=True, **options):
    """Return what the nodes draw in their training, and the server at the end. They share this process's generators."""
    draws = []
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        if nodes_draw:
            draws.extend(draw())
        content = {"arrays": shrunk(message.content["arrays"]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    seed(0)
    config = {f"robustcomp.{key}": value for key, value in (config or {}).items()}
    strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), config, **options)
    model = ArrayRecord([WEIGHTS])
    with InProcessGrid(app, 5, run_config=config) as grid:
        for _ in range(starts):
            model = strategy.start(grid, model, rounds, evaluate_fn=lambda *_: MetricRecord({"loss": 1.0})).arrays
    return draws + draw()


def server_callbacks(action):
    def train(server_round, arrays):
        action()
        return shrunk(arrays)

    def loss(server_round, arrays):
        action()
        return np.linalg.norm(arrays["0"].numpy())

    class Watching(Observer):
        def __call__(self, *arguments):
            action()

        evaluated = __call__

    return {
        "root": {"root": train},
        "loss": {"root": TrustedRoot(train, loss), "config": {"strategy.filters": "fl-trust"}},
        "on_round": {"on_round": lambda report: action()},
        "observer": {"on_round": Watching()},
    }


@pytest.mark.parametrize(
    "config",
    [
        {"downlink.initial_arrays": "seeding_app:returned"},
        {"downlink.initial_arrays": "seeding_app:yielded"},
        {"downlink.initial_arrays": "seeding_app:failing"},
        {"compressor": "seeding_app:Seeding"},
    ],
    ids=str,
)
def test_code_that_the_run_config_names_may_seed(config, tmp_path, monkeypatch):
    (tmp_path / "seeding_app.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    draws = run(config)
    assert sys.modules.pop("seeding_app", None), "the module was never used"
    assert draws == run()


@pytest.mark.parametrize("name", server_callbacks(seed))
def test_a_callback_of_the_server_may_seed(name):
    assert run(**server_callbacks(seed)[name]) == run()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["root", "on_round"])
@pytest.mark.parametrize(("starts", "rounds"), [(1, 3), (3, 1)])
def test_a_callback_draws_anew_in_each_round_and_repeats_with_the_seed(name, starts, rounds):
    def all_draws():
        draws = []
        noise = run(starts=starts, rounds=rounds, nodes_draw=False, **server_callbacks(lambda: draws.extend(draw()))[name])
        assert not set(draws) & set(noise)
        return draws

    draws = all_draws()
    assert len(set(draws)) >= 3 * starts * rounds
    assert draws[:3] == all_draws()[:3]


@pytest.mark.parametrize("initialised", [False, True])
def test_a_gpu_keeps_its_generator(initialised, monkeypatch):
    gpu = random.Random()
    cuda = SimpleNamespace(
        device_count=lambda: 1,
        is_initialized=lambda: initialised,
        manual_seed_all=gpu.seed,
        get_rng_state=lambda device: gpu.getstate(),
        set_rng_state=lambda state, device: gpu.setstate(state),
    )
    for name, function in vars(cuda).items():
        monkeypatch.setattr(torch.cuda, name, function)
    torch.manual_seed(0)
    if initialised:
        gpu.random()
    before = gpu.getstate()
    with randomness.isolated_globals("test"):
        assert gpu.getstate() != before
        torch.manual_seed(42)
    assert gpu.getstate() == before


@pytest.mark.processes
def test_a_callback_that_first_imports_torch_leaves_no_seed():
    program = """
import sys
from flwr_robustcomp.randomness import isolated_globals
with isolated_globals("test"):
    pass
assert "torch" not in sys.modules
with isolated_globals("test"):
    import torch
    torch.manual_seed(42)
assert torch.initial_seed() != 42
"""
    subprocess.run([sys.executable, "-c", program], check=True)
