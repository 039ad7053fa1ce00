"""The benchmark measures what users get, against attackers within the budget."""

import numpy as np
import pytest

from benchmarks.accuracy.federations import SERVERS, Cell, attackers, measure, scenario_of
from flwr_robustcomp import Settings
from flwr_robustcomp.simulations import Scenario, run_scenario


def test_the_default_server_is_that_of_an_app():
    scenario, settings = Scenario.parse(SERVERS["default"]), Settings.from_run_config({})
    for field in ("compressor", "strategy", "downlink", "granularity"):
        assert getattr(scenario, field) == getattr(settings, field)
    assert (scenario.error_feedback, settings.error_feedback) == ("auto", None)


@pytest.mark.parametrize("seed", range(5))
def test_attackers_come_close_to_a_fifth_of_the_weight_and_are_not_trusted(seed):
    sizes = np.ceil(np.random.default_rng(seed).lognormal(4, 1, 30)).astype(int)
    chosen = attackers(sizes.tolist(), [0, 1, 2], seed)
    assert len(chosen) <= 6
    assert min(chosen) > 2
    assert 0.19 < sizes[chosen].sum() / sizes.sum() <= 0.2


def test_evaluating_once_gives_the_last_round(tmp_path):
    scenario = scenario_of(Cell("digits-iid", "default", "backdoor"), 0, tmp_path).varied(rounds=2)
    last = run_scenario(scenario.varied(problem={"name": "classification", **scenario.problem.params}))[-1]
    assert measure(scenario)[:2] == pytest.approx([100 * last["accuracy"], 100 * last["backdoor"]], abs=0.01)
