"""The generators of each kind of GPU, imitated down to the lazy start that the pretend device lacks."""

import random

import pytest
import torch

from flwr_robustcomp.clients import PAGE
from flwr_robustcomp.randomness import forked_torch, isolated_globals, seeded_torch
from tests.support.apps import app, node, request


class LazyGpus:
    """Two devices, as `torch.cuda` has them: a seed waits for the first use, and reading a state is such a use."""

    def __init__(self):
        self.generators = []
        self.pending_seed = None

    def device_count(self):
        return 2

    def is_initialized(self):
        return bool(self.generators)

    def manual_seed_all(self, seed):
        self.pending_seed = seed
        for generator in self.generators:
            generator.seed(seed)

    def get_rng_state(self, device):
        return torch.tensor(self._started()[device].getstate()[1], device="cpu")

    def set_rng_state(self, state, device):
        self._started()[device].setstate((3, tuple(state.tolist()), None))

    def draw(self):
        """Draw a different count of numbers on each device, so that their states differ."""
        first, second = self._started()
        return first.random(), second.random(), second.random()

    def _started(self):
        if not self.generators:
            self.generators = [random.Random(self.pending_seed) for _ in range(2)]
        return self.generators


@pytest.fixture(params=["cuda", "xpu", "mtia"])
def gpus(request, monkeypatch):
    gpus = LazyGpus()
    for name in ("device_count", "is_initialized", "manual_seed_all", "get_rng_state", "set_rng_state"):
        monkeypatch.setattr(getattr(torch, request.param), name, getattr(gpus, name), raising=False)
    return gpus


def draws_after(seed, count):
    gpus = LazyGpus()
    gpus.manual_seed_all(seed)
    return [gpus.draw() for _ in range(count)]


@pytest.mark.parametrize("seed", [None, 1])
def test_an_unused_gpu_is_not_initialised(gpus, seed):
    with forked_torch(seed):
        pass
    assert not gpus.is_initialized()


@pytest.mark.parametrize("earlier", [0, 1], ids=["first use", "in use"])
def test_the_block_draws_from_its_seed_and_the_app_goes_on_with_its_own(gpus, earlier):
    torch.manual_seed(0)
    gpus.manual_seed_all(0)
    outside = [gpus.draw() for _ in range(earlier)]
    with forked_torch(1):
        with forked_torch(2):
            assert [gpus.draw()] == draws_after(2, 1)
        assert [gpus.draw()] == draws_after(1, 1)
    assert [*outside, gpus.draw()] == draws_after(0, earlier + 1)


def test_an_exception_restores_the_generators(gpus):
    gpus.manual_seed_all(0)
    first = gpus.draw()
    state = torch.get_rng_state()
    with pytest.raises(OSError, match="failed"), forked_torch(1):
        raise OSError("failed")
    assert torch.get_rng_state().equal(state)
    assert [first, gpus.draw()] == draws_after(0, 2)


def test_a_scenarios_seed_reaches_a_gpu_whether_or_not_it_is_in_use(gpus):
    drawn = []
    for _ in range(2):
        with seeded_torch(0, "test"):
            drawn.append(gpus.draw())
    assert drawn[0] == drawn[1]


@pytest.mark.parametrize("rewind", [True, None])
def test_page_rewinds_or_warns_where_training_is_the_first_use(gpus, rewind, caplog):
    drawn = []
    client = app(lambda model: drawn.append(gpus.draw()) or model, [PAGE(1e-9, rewind=rewind)])
    context = node()
    for round_ in (1, 2):
        vars(gpus).update(vars(LazyGpus()))  # Flower starts a process for each message
        client(request({"w": torch.zeros(3)}, round_=round_), context)
    assert (drawn[1] == drawn[2]) == bool(rewind)
    assert ("rewind=True" in caplog.text) == (rewind is None)


def test_mps_has_one_generator_and_no_lazy_start(monkeypatch):
    generator = torch.Generator().manual_seed(0)
    monkeypatch.setattr(torch.mps, "device_count", lambda: 1, raising=False)
    monkeypatch.setattr(torch.mps, "manual_seed", generator.manual_seed)
    monkeypatch.setattr(torch.mps, "_get_default_mps_generator", lambda: generator)
    torch.rand(1, generator=generator)
    state = generator.get_state()
    with isolated_globals("test"):
        assert generator.initial_seed() != 0
    assert generator.get_state().equal(state)
