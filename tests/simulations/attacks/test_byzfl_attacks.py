"""The attacks that ByzFL has too give its vectors."""

import math

import numpy as np
import pytest
import torch

from flwr_robustcomp.clients import GaussianNoise, SignFlip
from flwr_robustcomp.simulations.attacks import InnerProduct, LittleIsEnough, Mimic
from flwr_robustcomp.strategies.byzfl import _library
from tests.simulations.attacks.kit import gaussian, seen_of
from tests.support.optional import needs_byzfl

pytestmark = [needs_byzfl, pytest.mark.parametrize("seed", range(3))]


def theirs(name, honest, **parameters):
    return getattr(_library("byzfl.attacks.attacks"), name)(**parameters)(honest.numpy().copy())


def test_those_on_the_honest_mean(seed):
    seen = seen_of(gaussian(8 + seed, 30, seed))
    h, tau = len(seen.honest), 1.5 - seed
    for ours, wanted in (
        (InnerProduct(2.0 + seed), theirs("InnerProductManipulation", seen.honest, tau=2.0 + seed)),
        (InnerProduct(1.0), theirs("SignFlipping", seen.honest)),
        (LittleIsEnough(-tau * math.sqrt(h / (h - 1))), theirs("ALittleIsEnough", seen.honest, tau=tau)),
    ):
        assert np.allclose(ours.craft(seen, None)[0], wanted)


def test_mimic_if_byzfl_is_told_the_outlying_node(seed):
    honest = gaussian(8, 30, seed)
    honest[seed] += 10
    assert np.array_equal(Mimic().craft(seen_of(honest), Mimic().init())[0], theirs("Mimic", honest, epsilon=seed))


def test_sign_flipping_of_a_nodes_own_update(seed):
    update = gaussian(1, 30, seed)
    assert np.allclose(SignFlip().transform(update[0].clone(), np.random.default_rng(0)), theirs("SignFlipping", update))


def test_gaussian_noise_on_a_zero_update(seed):
    zeros = torch.zeros(1, 20_000, dtype=torch.float64)
    noise = GaussianNoise(variance=(1.0 + seed) ** 2).transform(zeros[0], np.random.default_rng(seed))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("numpy.random.normal", np.random.default_rng(seed).normal)
        wanted = theirs("Gaussian", zeros, sigma=1.0 + seed)
    assert np.allclose(np.quantile(noise, [0.1, 0.5, 0.9]), np.quantile(wanted, [0.1, 0.5, 0.9]), atol=0.2)
