"""Integer arrays under Flower's privacy wrappers: refused where Flower fails on them, and defended where it skips them."""

from __future__ import annotations

import sys

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
)

from flwr_robustcomp import Arraywise, NormThreshold, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.flower import clipping
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.apps import app

NODES, ROUNDS, CLIP = 5, 3, 0.5
MODEL = {"w": torch.zeros(64), "batches": torch.tensor(0), "positions": torch.arange(6)}


class Subclass(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


def fixed(inner=FedAvg, noise=0.0):
    return DifferentialPrivacyServerSideFixedClipping(inner(min_train_nodes=NODES), noise, CLIP, NODES)


def adaptive(inner=FedAvg):
    return DifferentialPrivacyServerSideAdaptiveClipping(inner(min_train_nodes=NODES), 0.0, NODES, CLIP, clip_norm_lr=1e-9)


def _select_arrays(monkeypatch, select):
    """Let Flower's clipping and noise act on ``select(arrays)``, in every module that has imported them."""
    clipping._warn.cache_clear()
    for module in [module for name, module in sys.modules.items() if name.startswith("flwr.")]:
        for name in {"clip_inputs_inplace", "adaptive_clip_inputs_inplace", "add_gaussian_noise_inplace"} & vars(module).keys():
            original = vars(module)[name]
            monkeypatch.setattr(module, name, lambda arrays, size, act=original: act(select(arrays), size))


@pytest.fixture
def skipping(monkeypatch):
    """Imitate Flower 1.45, as its changelog describes it."""
    _select_arrays(monkeypatch, lambda arrays: [array for array in arrays if array.dtype.kind == "f"])


@pytest.fixture
def raising(monkeypatch):
    """Imitate another revision of Flower 1.45."""

    def floats_only(arrays):
        if any(array.dtype.kind != "f" for array in arrays):
            raise ValueError("floats only")
        return arrays

    _select_arrays(monkeypatch, floats_only)


def _train(strategy, model=MODEL, *, forged=0, length=1.0, mods=()):
    """Return the final model. Node 0 adds ``forged`` to its integers, and scales its step by ``length``."""

    def forge(message, context, call_next):
        reply = call_next(message, context)
        if context.node_config["partition-id"] == 0 and "arrays" in reply.content:
            trained = from_arrays(reply.content["arrays"])
            integers = {name: trained[name] + forged for name in ("batches", "positions")}
            reply.content["arrays"] = to_arrays(trained | integers | {"w": trained["w"] + length - 1})
        return reply

    client = app(lambda w: w | {"w": w["w"] + 1, "batches": w["batches"] + 10}, [configured_mod, *mods, forge])
    with InProcessGrid(client, NODES) as grid:
        return from_arrays(configured_strategy(strategy, {}).start(grid, to_arrays(model), ROUNDS).arrays)


@pytest.mark.slow
@pytest.mark.usefixtures("skipping")
@pytest.mark.parametrize("inner", [FedAvg, Subclass])
@pytest.mark.parametrize("wrapper", [fixed, adaptive])
@pytest.mark.parametrize(("forged", "length"), [(0, 1.0), (10**9, 0.5), (-5, 0.0)])
def test_skipped_integers_follow_the_honest_nodes(wrapper, inner, forged, length, caplog):
    model = _train(wrapper(inner), forged=forged, length=length)
    assert model["batches"].dtype == torch.int64 and model["batches"] == 10 * ROUNDS
    assert torch.equal(model["positions"], MODEL["positions"])
    assert 0.5 * ROUNDS * CLIP < model["w"].norm() <= ROUNDS * CLIP
    assert caplog.text.count("does not cover them: batches, positions") == 1


@pytest.mark.usefixtures("skipping")
def test_a_node_that_clips_sends_its_counter():
    wrapper = DifferentialPrivacyClientSideFixedClipping(FedAvg(min_train_nodes=NODES, fraction_evaluate=0.0), 0.0, CLIP, NODES)
    model = _train(wrapper, MODEL | {"batches": torch.tensor([0])}, forged=10**9, mods=[fixedclipping_mod])
    assert model["batches"] == 10 * ROUNDS and torch.equal(model["positions"], MODEL["positions"])


@pytest.mark.usefixtures("skipping")
def test_skipped_integers_get_no_noise():
    model = _train(fixed(noise=100.0))
    assert model["batches"] == 10 * ROUNDS and torch.equal(model["positions"], MODEL["positions"])


@pytest.mark.usefixtures("skipping")
def test_a_floating_point_scalar_is_still_refused():
    with pytest.raises(ConfigurationError, match=r"got scale \("):
        _train(fixed(), MODEL | {"scale": torch.tensor(1.0)})


def test_integers_are_refused_where_flower_would_scale_them(monkeypatch):
    _select_arrays(monkeypatch, lambda arrays: [array.__imul__(1.0) for array in arrays])
    with pytest.raises(ConfigurationError, match=r"got batches \(.*, positions \("):
        _train(fixed())


def _clipped_on_nodes(model, place):
    """Return the model after a run whose client-side wrapper stands inside or outside this package's strategy."""
    inner = FedAvg() if place == "inside" else NormThreshold(compressor=Arraywise())
    wrapper = DifferentialPrivacyClientSideFixedClipping(inner, 0.0, CLIP, NODES)
    with InProcessGrid(app(lambda w: w | {"w": w["w"] + 1}, [configured_mod, fixedclipping_mod]), NODES) as grid:
        if place == "inside":
            return from_arrays(configured_strategy(wrapper, {}).start(grid, to_arrays(model), 1).arrays)
        return from_arrays(wrapper.start(inner.begin(grid), to_arrays(model), 1).arrays)


@pytest.mark.usefixtures("raising")
@pytest.mark.parametrize("place", ["inside", "outside"])
def test_integers_are_refused_before_training_where_flower_raises_and_the_remedy_works(place):
    with pytest.raises(ConfigurationError, match="got the integers batches, positions:"):
        _clipped_on_nodes(MODEL, place)
    assert _clipped_on_nodes({"w": MODEL["w"]}, place)["w"].norm() > CLIP / 2


@pytest.mark.usefixtures("raising")
def test_an_apps_own_clipping_may_have_integers():
    config = ConfigRecord({"clipping_norm": CLIP})
    with InProcessGrid(app(lambda w: w | {"w": w["w"] + 1}, [configured_mod]), NODES) as grid:
        result = configured_strategy(FedAvg(), {}).start(grid, to_arrays(MODEL), 1, train_config=config)
    assert from_arrays(result.arrays)["w"].any()


def test_asking_what_flower_does_draws_no_noise():
    np.random.seed(0)  # noqa: NPY002 - Flower draws its noise from the global generator
    clipping.refused_arrays(MODEL)
    clipping.skipped_arrays(MODEL)
    assert np.random.normal() == np.random.RandomState(0).normal()  # noqa: NPY002
