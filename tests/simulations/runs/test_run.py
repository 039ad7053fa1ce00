"""What scenarios show: engines agree, strategies fit compressors or say why not, and the paper's claims, small."""

from __future__ import annotations

import functools
import logging
from pathlib import Path
from typing import Any, get_args

import numpy as np
import pytest

from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario, run_server_app
from flwr_robustcomp.simulations.app import CLIENT_APP, server_app
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import Engine
from flwr_robustcomp.simulations.scenario.setup import SCENARIO_STRATEGIES
from flwr_robustcomp.strategies.flower.builtin import FLOWER_STRATEGIES
from tests.simulations.kit import digits, small
from tests.support.effort import effort
from tests.support.optional import needs_byzfl
from tests.support.parts.compressors import COMPONENTS

SEEDS = range(effort(1, 2))

# m = 40, N = 800, d = 50, 6 Byzantine, 8 trimmed, gamma = 1/2; what was measured over six seeds stands beside each margin.
SQUARES: dict[str, Any] = {
    "problem": {"name": "least-squares", "samples": 800, "dimension": 50},
    "nodes": 40,
    "byzantine": 6,
    "rounds": 60,
}


@pytest.fixture(autouse=True)
def quiet() -> Any:
    with quiet_flower(logging.ERROR):
        yield


def _threshold(trim: int, **params: Any) -> dict[str, Any]:
    return {"name": "norm-threshold", "trim": trim, "step_size": 0.5, **params}


def _run(**fields: Any) -> tuple[Scenario, list[RoundRecord]]:
    scenario = Scenario.parse({**SQUARES, **fields})
    return scenario, run_scenario(scenario)


@functools.cache
def _clean(feedback: bool) -> float:
    """Return the last error without Byzantine nodes, whom no adversary can be."""
    _, records = _run(seed=int(feedback), error_feedback=feedback, byzantine=0, strategy=_threshold(0))
    return float(records[-1]["error"])


def _found(scenario: Scenario, records: list[RoundRecord]) -> float:
    """Return the share of the Byzantine nodes among the trimmed, over the rounds given."""
    liars = scenario.byzantine_partitions
    return float(np.mean([len(liars & set(record["trimmed"])) / len(liars) for record in records]))


def test_a_record_holds_what_happened() -> None:
    seen: list[RoundRecord] = []
    records = run_scenario(small(), observe=seen.append)
    assert records == seen
    assert [record["round"] for record in records] == [0, 1, 2, 3]
    assert records[0].keys() == {"round", "error"}
    for record in records[1:]:
        assert record["kept"] == 7
        assert len(record["trimmed"]) == 3
        assert set(record["trimmed"]) <= set(range(10))
        assert (record["rejected"], record["skipped"]) == ({}, None)
        assert record["bytes"] == 10 * (8 + 2)  # m scales of eight bytes and ceil(12 / 8) bytes of signs
        assert record["threshold"] > 0
        assert 0.3 < record["delta"] <= 1  # ||x||_1^2 / (d ||x||_2^2) of the kept updates


def test_the_same_scenario_gives_the_same_curve() -> None:
    scenario = small(compressor="qsgd", error_feedback=True)
    assert run_scenario(scenario) == run_scenario(scenario)
    assert run_scenario(scenario.varied(seed=1)) != run_scenario(scenario)


def test_an_unknown_engine_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="engine must be one of inprocess, ray, got 'steam'"):
        run_scenario(small(), engine="steam")  # type: ignore[arg-type]


@pytest.mark.parametrize(("feedback", "adversary"), [(True, "restricted"), (False, "arbitrary")])
@pytest.mark.slow
def test_the_threshold_converges_where_the_mean_stalls(feedback: bool, adversary: str) -> None:
    fields: dict[str, Any] = {"seed": int(feedback), "error_feedback": feedback, "adversary": adversary}
    scenario, ours = _run(**fields, strategy=_threshold(8))
    _, vanilla = _run(**fields, strategy=_threshold(0))
    assert ours[0]["error"] > 5
    assert ours[-1]["error"] < 0.04  # measured: 0.0005 to 0.008
    assert ours[-1]["error"] < 10 * _clean(feedback)  # measured: at most 2 times
    assert vanilla[-1]["error"] > 0.3  # measured: 0.62 to 0.94
    assert _found(scenario, ours[1:]) > 0.98  # measured: 0.997 to 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_algorithm_1_runs_with_plain_signs(seed: int) -> None:
    strategy = _threshold(8, norm="reported", step_size=0.05)
    scenario, records = _run(seed=seed, compressor="sign", strategy=strategy, attack="scaling")
    assert records[-1]["error"] < 0.15 * records[0]["error"]  # measured: at most 0.05 times
    assert _found(scenario, records[1:31]) == 1.0
    assert [record["kept"] for record in records[1:]] == [32] * 60


@pytest.mark.slow
def test_wrong_labels_on_digits_are_found_and_trimmed() -> None:
    fields = {
        "problem": {"name": "digits", "hidden": 32},
        "nodes": 30,
        "byzantine": 8,
        "attack": "shifted-labels",
    }
    _, clean = _run(**{**fields, "byzantine": 0}, strategy=_threshold(0, step_size=1.6))
    scenario, ours = _run(**fields, strategy=_threshold(10, step_size=1.6))
    _, vanilla = _run(**fields, strategy=_threshold(0, step_size=1.6))
    assert clean[-1]["accuracy"] > 0.88
    assert ours[-1]["accuracy"] > clean[-1]["accuracy"] - 0.04  # measured: 0.02 below at most
    assert vanilla[-1]["accuracy"] < ours[-1]["accuracy"] - 0.01  # measured: 0.02 to 0.06 below
    assert vanilla[-1]["loss"] > 1.3 * ours[-1]["loss"]  # measured: 1.7 to 2.1 times
    assert _found(scenario, ours[31:]) > 0.95


def test_rounds_without_enough_replies_leave_the_model_alone() -> None:
    # Everybody's update overflows to infinity, which no client can send.
    records = run_scenario(small(attack={"name": "scaling", "factor": 1e308}, byzantine=10))
    assert {record["error"] for record in records} == {records[0]["error"]}
    assert all(record["skipped"] for record in records[1:])
    assert all(len(record["rejected"]) == 10 for record in records[1:])


def _fits(strategy: str, compressor: str) -> bool:
    if COMPRESSORS[compressor].wants_matrices:
        return False  # the model is one vector
    if strategy in ("byz-ef21", "fed-nl"):  # it needs a delta or no bias, and the same bits everywhere
        return compressor not in ("rotated-quantizer", "sign")
    return compressor == "sign" if strategy == "majority-vote" else compressor != "sign" or strategy != "norm-threshold"


@pytest.mark.parametrize("engine", get_args(Engine))
def test_a_scenario_that_cannot_be_run_starts_no_node(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    def started(*args: Any, **options: Any) -> None:
        pytest.fail("a node was started")

    for grid in ("RayGrid", "InProcessGrid"):
        monkeypatch.setattr(f"flwr_robustcomp.simulations.runs.run.{grid}", started)
    with pytest.raises(ConfigurationError, match="must be one on updates for the problem 'least-squares', which has no labels"):
        run_scenario(small(attack="random-labels"), engine=engine)


def test_the_server_app_refuses_a_scenario_that_cannot_be_run_before_it_asks_a_node(tmp_path: Path) -> None:
    config = {**small(attack="random-labels").to_run_config(), "record": str(tmp_path / "record.jsonl")}
    with InProcessGrid(CLIENT_APP, 10, run_config=config) as grid, pytest.raises(ConfigurationError, match="has no labels"):
        run_server_app(server_app, grid)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "compressor"),
    [
        pytest.param(strategy, compressor, marks=[needs_byzfl] if strategy == "byzfl" else [])
        for strategy in SCENARIO_STRATEGIES
        # Flower's own get dense updates: with one compressor they see what they see with all.
        for compressor in (["l1-sign"] if strategy in FLOWER_STRATEGIES and strategy != "fed-avg" else COMPONENTS)
    ],
)
def test_strategies_and_compressors_fit_or_say_why_not(strategy: str, compressor: str) -> None:
    trims = {"norm-threshold": 3, "byz-ef21": 0, "fed-nl": 0, "node-momentum": 0, "robust-compressed": 0}
    params = {"trim": trims[strategy]} if strategy in trims else {}
    if strategy == "bulyan":  # ten nodes are too few for two attackers
        params = {"trim": 1}
    if strategy == "align-ins":  # wide enough to keep all
        params = {"cosine_radius": 10, "sign_radius": 10}
    fields: dict[str, Any] = {
        "strategy": {"name": strategy, "step_size": 0.1, **params},
        "compressor": COMPONENTS[compressor],
        "rounds": 1,
    }
    if not _fits(strategy, compressor):
        with pytest.raises(ConfigurationError, match="must be") as caught:
            run_scenario(small(**fields))
        assert "\n" not in str(caught.value)
        return
    scenario = small(**fields)
    records = run_scenario(scenario)
    counts = range(6, 11) if strategy == "flame" else [10 - trims.get(strategy, 0)]  # FLAME keeps some majority
    assert records[1]["kept"] in counts and records[1]["rejected"] == {}
    assert np.isfinite(records[1]["error"])


@pytest.mark.parametrize("strategy", ["norm-threshold", "fed-median"])
def test_digits_run_array_by_array(strategy: str) -> None:
    fields: dict[str, Any] = {"strategy": {"name": strategy, "step_size": 0.5}, "granularity": "array", "error_feedback": True}
    records = run_scenario(digits(**fields, compressor={"name": "random-k", "ratio": 0.2}, rounds=2))
    assert records[-1]["rejected"] == {}
    assert records[-1]["loss"] != records[0]["loss"]


@pytest.mark.parametrize(("name", "params"), [("multi-krum", {"num_nodes_to_select": 3}), ("fed-trimmed-avg", {"beta": 0.4})])
def test_flowers_own_parameters_are_passed_on(name: str, params: dict[str, Any]) -> None:
    plain = run_scenario(small(strategy={"name": name, "step_size": 0.1}))
    assert run_scenario(small(strategy={"name": name, "step_size": 0.1, **params})) != plain


def test_quiet_flower_gives_the_level_back() -> None:
    logger = logging.getLogger("flwr")
    before = logger.level
    with quiet_flower(logging.CRITICAL):
        assert logger.level == logging.CRITICAL
    assert logger.level == before


def test_norms_are_recorded_by_honesty() -> None:
    scenario = small(attack={"name": "scaling", "factor": 100.0}, compressor="identity")
    for record in run_scenario(scenario)[1:]:
        honest, byzantine = record["norms"]["honest"], record["norms"]["byzantine"]
        assert honest == sorted(honest)
        assert byzantine == sorted(byzantine)
        assert honest[0] < record["threshold"] <= honest[2] < byzantine[0]
    assert "byzantine" not in run_scenario(small(byzantine=0))[1]["norms"]
    assert "norms" not in run_scenario(small(strategy={"name": "fed-avg"}))[1]


def test_replies_that_arrive_while_others_are_pulled_are_not_late(monkeypatch):
    class Behind(InProcessGrid):
        """Has a round's replies only once its last part has been asked for, and then says that no more will come."""

        def _pull(self, wanted):
            self.complete = getattr(self, "complete", False) or max(self._replies, key=int) in wanted
            replies = super()._pull(wanted) if self.complete else []
            self.complete = bool(self._replies) and self.complete
            return replies

    expected = run_scenario(small())
    monkeypatch.setattr("flwr_robustcomp.strategies.streaming.downloads._AT_ONCE", 3)
    monkeypatch.setattr("flwr_robustcomp.simulations.runs.run.InProcessGrid", Behind)
    assert run_scenario(small()) == expected
