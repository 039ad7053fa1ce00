"""A second run on the same nodes uses their state only if it continues the first."""

import numpy as np
import pytest

from flwr_robustcomp import Checkpointed
from tests.support.federation import SHAPE, Federation, noise

FEEDBACK = [{"error_feedback": True}, {"compressor": "drive"}, {"compressor": {"name": "top-k", "ratio": 0.1}}]


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, *FEEDBACK], ids=str)
def test_a_second_training_runs_as_if_it_were_the_first(table):
    used, fresh = Federation(**table), {"w": noise(5)}
    used.run()
    expected = Federation(**table).run(fresh, fraction_train=0.6)
    np.testing.assert_array_equal(used.run(fresh, fraction_train=0.6)["w"], expected["w"])
    assert not used.faults


def test_a_start_from_the_latest_model_keeps_the_residual():
    stepwise = Federation(**FEEDBACK[-1])
    np.testing.assert_array_equal(stepwise.run(stepwise.run(rounds=2), rounds=2)["w"], Federation(**FEEDBACK[-1]).run()["w"])


@pytest.mark.slow
def test_moving_sums_reach_the_nodes_exactly_also_while_no_code_is_idle_and_after_a_resume(tmp_path):
    def fit(model, node, round_):
        used = (np.arange(SHAPE[0])[:, None] % 4 > 0) | (round_ > 2)
        return {"sums": model["sums"] / 2 + used * 3 * noise(round_)}

    federation, start = Federation(fit, nodes=3), {"sums": 0.3 * noise(0)}
    fifth = federation.run(start, 5, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    federation.run(start, 6, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(federation.received["train", 6, 0]["sums"], fifth["sums"])
