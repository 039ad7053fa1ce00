"""The virtual clock of a scenario."""

from __future__ import annotations

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.attacks import InnerProduct
from flwr_robustcomp.simulations.comparison.compare import compare
from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.checkpoints.kit import Stopped

SCENARIO = Scenario(
    problem={"name": "least-squares", "samples": 50, "dimension": 1000},
    nodes=5,
    compressor="identity",
    strategy={"name": "norm-threshold", "trim": 1, "step_size": 0.01},
    node_seconds=[3.0, 1.0],
    rounds=6,
)


def times(records):
    return [record["virtual_seconds"] for record in records]


def test_a_round_takes_the_slowest_nodes_training_and_its_bytes_on_its_link():
    records = run_scenario(SCENARIO.varied(node_mbit=[0.0, 0.01, 100.0], rounds=1))
    assert times(records) == [0, pytest.approx(1 + 8 * (records[1]["bytes"] + records[1]["bytes_sent"]) / 5 / 1e4)]


def test_the_clock_changes_no_synchronous_curve():
    attacked = SCENARIO.varied(byzantine=1, attack="inner-product")
    timed = run_scenario(attacked)
    assert [record.pop("virtual_seconds") for record in timed] == [0, 3, 6, 9, 12, 15, 18]
    assert timed == run_scenario(attacked.varied(node_seconds=0.0))


def test_a_colluder_that_feigns_slowness_attacks_in_each_of_its_replies(monkeypatch):
    seen, craft = [], InnerProduct.craft
    monkeypatch.setattr(InnerProduct, "craft", lambda *given: seen.append(len(given[1].honest)) or craft(*given))
    attack = {"name": "inner-product", "partitions": [0]}
    records = run_scenario(SCENARIO.varied(asynchronous=True, byzantine=1, attack=attack))
    assert seen == [4, 4, 4] and [record.get("staleness", {}).get("0") for record in records[1:]] == [None, 1, 2, 2, 3, 4]


def test_a_resumed_run_goes_on_at_its_time_and_waits_for_all_once(tmp_path):
    def stop(record):
        if record["round"] == 4:
            raise Stopped

    scenario = SCENARIO.varied(asynchronous=True)
    with pytest.raises(Stopped):
        run_scenario(scenario, observe=stop, checkpoint=tmp_path)
    assert times(run_scenario(scenario, checkpoint=tmp_path)) == [0, 3, 4.5, 5.5, 8.5, 10, 11]


@pytest.mark.parametrize("value", [-1, [], "slow", float("nan"), True, [[1]], [1.0] * 6])
@pytest.mark.parametrize("field", ["node_seconds", "node_mbit"])
def test_a_wrong_time_or_link_is_one_line(field, value):
    with pytest.raises(ConfigurationError, match=rf"^{field} must be a number.*, or a list of .*, got [^;]*$"):
        SCENARIO.varied(**{field: value})


@pytest.mark.slow
def test_a_suite_gives_asynchronous_rounds_more_rounds_and_its_report_names_the_times(tmp_path):
    base = {key: SCENARIO.model_dump()[key] for key in ("problem", "nodes", "node_seconds", "rounds")}
    strategy = SCENARIO.strategy.model_dump()
    strategies = [strategy | {"label": "waits"}, strategy | {"label": "goes on", "asynchronous": True, "rounds": 8}]
    compare({"slow": Suite.parse({"title": "Slow", "base": base, "strategies": strategies})}, tmp_path, jobs=1)
    (line,) = (line for line in report(tmp_path)[1] if "virtual" in line)
    assert "waits 18 s" in line and "goes on 10 s" in line
