"""A node that loads float32 into a half-precision model measures its update from what it could hold."""

import numpy as np
import pytest
import torch

from flwr_robustcomp import to_arrays
from flwr_robustcomp.clients.update import dense_update
from flwr_robustcomp.compressors.coding.values import narrowed, widened
from flwr_robustcomp.compressors.packing.exact import as_loaded
from flwr_robustcomp.compressors.packing.layout import Layout
from tests.support.effort import effort
from tests.support.federation import Federation, noise


def held(values, dtype):
    return widened(narrowed(values, dtype))


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_the_update_holds_none_of_the_rounding(seed, dtype):
    rng = np.random.default_rng(seed)
    received = noise(seed, shape=(rng.integers(10, 200), 50))
    loaded = held(received, dtype)
    trained = held(loaded + (loaded - received).std() * rng.uniform(0, 3) * noise(seed, 1, shape=received.shape), dtype)
    np.testing.assert_array_equal(widened(as_loaded(received, trained)), loaded)


@pytest.mark.parametrize("reply", [np.zeros_like, np.sign, np.rint, lambda w: 0.999 * w], ids=["0", "sign", "rint", "float32"])
@pytest.mark.parametrize("seed", range(effort(5, 100)))
def test_other_replies_are_measured_from_what_was_received(seed, reply):
    received = noise(seed)
    assert as_loaded(received, reply(received)) is received


def test_mods_that_rewrite_the_update_get_none_of_the_rounding_either():
    received = {"w": torch.from_numpy(noise(0))}
    untrained = to_arrays({"w": received["w"].bfloat16().float()})
    update, _ = dense_update(Layout.of(received), received, untrained, "weights")
    assert not update.any()


def test_such_nodes_keep_their_folds_and_add_up_steps_that_each_would_round_away():
    def fit(model, node, round_):
        step = 3e-4 * (noise(1, shape=(256, 256)) + noise(2, node, round_, shape=(256, 256)))
        return {"w": held(held(model["w"], "bfloat16") + step, "bfloat16")}

    federation = Federation(fit, bits="auto")
    start = held(noise(0, shape=(256, 256)), "bfloat16")
    moved = federation.run({"w": start}, 8)["w"] - start
    last = federation.strategy.reports[-1]
    assert not federation.faults
    assert 32 * last.bytes_received / last.bytes_dense < 0.3
    assert np.vdot(moved, noise(1, shape=(256, 256))) / start.size > 0.2 * 8 * 3e-4
