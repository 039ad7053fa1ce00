"""Steps below the spacing of a half-precision model add up."""

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, configured_strategy
from flwr_robustcomp.strategies.post_processing import Remainders, label_of
from tests.support.federation import SHAPE, Federation

HALVES = [torch.bfloat16, torch.float16]
SPACING = np.finfo(np.float16).eps


def after_step(remainders, before, step):
    after, remainder = remainders.rounded("w", before, before.float() + step)
    return after, Remainders({} if remainder is None else {label_of("w", after): remainder})


@pytest.mark.parametrize("dtype", HALVES)
def test_the_model_is_the_rounded_sum_of_all_steps(dtype):
    generator = torch.Generator().manual_seed(0)
    spacing = torch.finfo(dtype).eps
    model = (1.25 + torch.rand(1000, generator=generator) / 2).to(dtype)
    total, remainders = model.double(), Remainders()
    for _ in range(50):
        step = 0.3 * spacing * torch.rand(1000, generator=generator) * (torch.rand(1000, generator=generator) < 0.5)
        model, remainders = after_step(remainders, model, step)
        total += step
    assert (model - total).abs().max() < 0.55 * spacing


@pytest.mark.parametrize("dtype", HALVES)
def test_still_pruned_infinite_and_swapped_weights_take_no_remainder(dtype):
    start = torch.tensor([1.0, 1.0, -torch.inf], dtype=dtype)
    model, remainders = after_step(Remainders(), start, 0.49 * torch.finfo(dtype).eps)
    swapped = torch.full((3,), 2.0**-10, dtype=dtype)
    assert after_step(remainders, swapped, 2.0**-10)[0].tolist() == [2.0**-9] * 3
    assert after_step(remainders, model, torch.tensor([0.0, -1.0, 0.0]))[0].tolist() == [1, 0, -torch.inf]


def nudge(model, node, round_):
    """Move a different tenth of the weights by one unit in the last place."""
    moves = np.random.default_rng([node, round_]).random(SHAPE) < 0.1
    return {"w": model["w"] + SPACING * moves}


@pytest.mark.slow
def test_a_run_adds_up_what_the_nodes_move_and_resumes_with_its_remainders(tmp_path):
    def run(rounds, wrap=lambda strategy: strategy):
        strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), {})
        return Federation(nudge, nodes=8).run({"w": start}, rounds, strategy=strategy, wrap=wrap)["w"]

    start = np.random.default_rng(0).choice(np.array([-1.5, 1.5], np.float16), SHAPE)
    whole = run(20)
    assert (whole - start).mean(dtype=float) == pytest.approx(20 * 0.1 * SPACING, rel=0.05)
    for rounds in (3, 20):
        resumed = run(rounds, lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(resumed, whole)
