"""The nodes' copy does not trail a model that moves on, and its error does not grow where the nodes undo it."""

import numpy as np
import pytest

from flwr_robustcomp import Checkpointed
from tests.support.effort import effort
from tests.support.federation import Federation, noise

norm = np.linalg.norm


def moving_on(seed):
    return lambda model, node, round_: {"w": model["w"] + 0.1 * (noise(seed, 1) + noise(seed, 2, round_))}


@pytest.mark.parametrize("seed", range(effort(1, 20)))
def test_the_copy_does_not_trail_a_model_that_moves_on(seed):
    federation = Federation(moving_on(seed), nodes=3)
    models = [Federation(moving_on(seed), nodes=3).run(rounds=rounds)["w"] for rounds in (3, 4)]
    federation.run(rounds=5)
    step = models[1] - models[0]
    error = models[1] - federation.received["train", 5, 0]["w"]
    assert abs(np.vdot(error, step)) < 0.03 * np.vdot(step, step)  # the scale with the least error leaves an eighth


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "most_left"), [(1.0, 0.02), (1.3, 0.3)])
def test_training_that_converges_within_a_round_reaches_its_optimum(rate, most_left):
    final = Federation(lambda model, node, round_: {"w": model["w"] + rate * (noise(1) - model["w"])}).run(rounds=20)
    assert norm(final["w"] - noise(1)) < most_left * norm(noise(0) - noise(1))


@pytest.mark.slow
def test_a_resumed_run_knows_the_last_direction(tmp_path):
    resumed = Federation(moving_on(0), nodes=3)
    for rounds in (3, 5):
        resumed.run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    whole = Federation(moving_on(0), nodes=3)
    whole.run(rounds=5)
    np.testing.assert_equal(resumed.received, whole.received)
