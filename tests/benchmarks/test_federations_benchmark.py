"""The benchmark measures what users get, against attackers within the budget."""

import numpy as np
import pytest

from benchmarks.accuracy import findings
from benchmarks.accuracy.federations import FEDERATIONS, SERVERS, Cell, attackers, measure, scenario_of
from flwr_robustcomp import Settings
from flwr_robustcomp.simulations import Scenario, run_scenario


def test_the_default_server_is_that_of_an_app():
    scenario, settings = Scenario.parse(SERVERS["default"]), Settings.from_run_config({})
    for field in ("compressor", "strategy", "downlink", "granularity"):
        assert getattr(scenario, field) == getattr(settings, field)
    assert (scenario.error_feedback, settings.error_feedback) == ("auto", None)


@pytest.mark.parametrize("seed", range(5))
def test_attackers_come_close_to_a_fifth_of_the_weight(seed):
    sizes = np.ceil(np.random.default_rng(seed).lognormal(4, 1, 30)).astype(int)
    chosen = attackers(sizes.tolist(), seed)
    assert len(chosen) <= 6
    assert 0.19 < sizes[chosen].sum() / sizes.sum() <= 0.2


def test_the_quick_problem_trains_and_tests_as_the_usual_one(monkeypatch, tmp_path):
    digits = {
        key: value for key, value in FEDERATIONS["equal"]["problem"].items() if key not in ("data", "data_dir", "samples")
    }
    monkeypatch.setitem(FEDERATIONS, "digits", {"nodes": 5, "rounds": 3, "problem": digits})
    scenario = scenario_of(Cell("digits", "fedavg", "backdoor"), 0, tmp_path)
    records = run_scenario(scenario.varied(problem=digits | {"name": "classification"}))[1:]
    expected = [100 * np.mean([record["accuracy"] for record in records]), 100 * records[-1]["backdoor"]]
    assert measure(scenario)[1:3] == pytest.approx(expected, abs=0.5)


@pytest.mark.parametrize("seed", [0, 11])  # on both, sound sites have negative responses in the first rounds
def test_the_findings_benchmark_sees_a_site_that_stops_training(seed, tmp_path):
    honest = findings.scenario_of("small-model", "none", seed, tmp_path)
    scenario = honest.varied(byzantine=1, attack={"name": "zero", "start": 1})
    row = dict(zip(findings.MEASURES, findings.measure(scenario), strict=True))
    assert (row["level"], row["honest_broken"]) == ("broken", 0)
