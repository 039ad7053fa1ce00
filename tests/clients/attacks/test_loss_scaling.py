"""Attacks that hook into the app's optimiser, where it trains under a `GradScaler` and a step overflows."""

import math

import numpy as np
import pytest
import torch

from flwr_robustcomp import from_arrays
from flwr_robustcomp.clients import GradientAscent, LearningRate, Overshoot
from flwr_robustcomp.clients.attacks.gradients import collected_gradients
from flwr_robustcomp.simulations.apps.training import AppData
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from tests.support.apps import app, node, replied, request

MODEL = {"w": torch.tensor([1.0, 2.0, 3.0])}
SLOPES = torch.tensor([[1.0, 0.0, 0.0], [math.inf, 0.0, 0.0], [0.0, 2.0, 0.0], [0.0, 0.0, -2.0]])
"""Each batch's gradient. The second overflows, which halves the scale."""

GRADIENT = torch.tensor([1.0, 2.0, -2.0])


def train(model, *, fused=True, kind=torch.optim.AdamW, clip=False):
    w = torch.nn.Parameter(model["w"].clone())
    optimiser = kind([w], 0.01, fused=fused)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**14)
    for slope in SLOPES:
        optimiser.zero_grad()
        scaler.scale((w * slope).sum()).backward()
        if clip:  # this makes the overflow finite, and only the scaler remembers it
            scaler.unscale_(optimiser)
            torch.nn.utils.clip_grad_value_([w], 5.0)
        scaler.step(optimiser)
        scaler.update()
    return {"w": w.detach()}


def step(mods, **options):
    reply = app(lambda model: train(model, **options), mods)(request(MODEL), node())
    return from_arrays(replied(reply))["w"] - MODEL["w"]


@pytest.mark.parametrize(("attack", "sign"), [(GradientAscent, 1), (Overshoot, -1)])
@pytest.mark.parametrize("options", [{"fused": False}, {}, {"kind": torch.optim.SGD}, {"clip": True}], ids=str)
def test_the_attack_is_the_unscaled_gradient_at_the_honest_length(attack, sign, options):
    expected = sign * GRADIENT / GRADIENT.norm() * step([], **options).norm()
    np.testing.assert_allclose(step([attack()], **options), expected, rtol=1e-3)


def test_a_wrong_learning_rate_scales_a_fused_step():
    np.testing.assert_allclose(step([LearningRate(10.0)], kind=torch.optim.SGD), -0.1 * GRADIENT, rtol=1e-3)


def test_searching_attackers_get_the_unscaled_gradient(tmp_path):
    data = AppData(FlowerApp(path=str(tmp_path)), attackers=[0])
    data.client_app = app(train, [])
    data(request(MODEL), node(), data.client_app)
    assert data.objective.gradient(MODEL)["w"].equal(GRADIENT)


@pytest.mark.parametrize(("slopes", "total"), [([40_000.0, 40_000.0], 80_000.0), ([math.inf, 1.0], 1.0)])
def test_float16_gradients_do_not_overflow_without_a_scaler(slopes, total):
    def train():
        w = torch.nn.Parameter(torch.zeros(1, dtype=torch.float16))
        optimiser = torch.optim.SGD([w], 0.1)
        for slope in slopes:
            (w * slope).sum().backward()
            optimiser.step()

    ((_, gradient),) = collected_gradients(train)
    assert gradient.tolist() == [total]
