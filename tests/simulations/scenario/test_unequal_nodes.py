"""Scenarios with unequal sizes, chosen attackers, false sizes and rosters."""

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.attacks import WeightAware
from flwr_robustcomp.simulations.scenario.setup import check_components

PROBLEM = {"name": "classification", "hidden": 8, "partition": "sizes", "sizes": [600, 100, 60, 40, 40, 40]}
BASE = Scenario(problem=PROBLEM, nodes=6, rounds=2, compressor="identity", strategy="fed-avg")


def losses(**changes):
    return [record["loss"] for record in run_scenario(BASE.varied(**changes))]


def test_the_attackers_are_the_first_of_those_listed():
    assert BASE.varied(byzantine=2, attack={"name": "zero", "partitions": [4, 1, 0]}).byzantine_partitions == {1, 4}


def test_a_claimed_size_takes_over_fedavg_in_the_rounds_of_the_attack():
    initial, first, second = losses(byzantine=1, attack={"name": "zero", "claimed_examples": 10**12, "start": 2})
    assert first < initial - 1e-3
    assert second == pytest.approx(first, abs=1e-6)


def test_a_roster_of_true_sizes_weighs_as_fedavg_does_whatever_is_claimed():
    roster = {"name": "robust-compressed", "roster": True, "trusted": list(range(6))}
    claim = {"name": "scaling", "factor": 1.0, "claimed_examples": 10**9}
    assert losses(strategy=roster, byzantine=1, attack=claim) == pytest.approx(losses(), rel=1e-6)


def test_the_weight_aware_attack_reads_the_roster_and_sets_training_back(monkeypatch):
    rounds, craft = [], WeightAware.craft
    monkeypatch.setattr(WeightAware, "craft", lambda self, seen, state: rounds.append(seen) or craft(self, seen, state))
    roster = {"name": "robust-compressed", "roster": True, "trusted": [2]}
    aware, blunt = (
        losses(strategy=roster, byzantine=1, attack={"partitions": [1], **attack})[-1]
        for attack in ({"name": "weight-aware"}, {"name": "scaling", "factor": -100.0})
    )
    assert aware > blunt
    assert rounds[0].sizes == (600, 60, 40, 40, 40, 100)
    assert rounds[0].trusted == (False, True, False, False, False, False)


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        *(({"attack": {"name": "zero", "partitions": ids}}, "attack.partitions") for ids in ([6], [1, 1], [], "1", [[1]])),
        ({"attack": {"name": "zero", "claimed_examples": -1}}, "attack.claimed_examples"),
        ({"strategy": {"name": "fed-avg", "roster": True}}, "strategy.roster"),
        ({"strategy": {"name": "robust-compressed", "trusted": [0]}}, "strategy.trusted"),
        ({"problem": PROBLEM | {"sigma": 2.0}}, "problem.sigma"),
        ({"problem": PROBLEM | {"label": "ill"}}, "problem.label"),
    ],
)
def test_a_bad_setting_is_named(changes, field):
    with pytest.raises(ConfigurationError, match=f"{field} must be"):
        check_components(BASE.varied(byzantine=1, **changes))
