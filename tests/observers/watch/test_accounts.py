"""What is said of a node follows from what became of its updates."""

from __future__ import annotations

from typing import Any

import pytest

from flwr_robustcomp.observers.watch.accounts import WINDOW, accounts_of
from flwr_robustcomp.simulations import run_scenario
from tests.simulations.kit import digits

NODES = 20


def _rounds(count: int = 10, **fields: Any) -> list[dict[str, Any]]:
    return [{"round": t, **fields} for t in range(1, count + 1)]


@pytest.mark.parametrize(
    ("records", "verdict", "reason"),
    [
        (_rounds(1, trimmed=[7], excess={"7": 1.05}), "probably honest", "its norm is 1.05 times the threshold"),
        (_rounds(1, trimmed=[7], excess={"7": 20.0}), "suspicious", "its norm is 20 times the threshold"),
        (_rounds(1, trimmed=[7], excess={"7": 0.5}), "probably honest", "trimmed for its direction; its norm is 0.5 times"),
        (_rounds(1, trimmed=[7]), "probably honest", "trimmed by the filters"),
        (_rounds(trimmed=[7], excess={"7": 1.2}), "unclear", "trimmed again and again"),
        (_rounds(1, rejected={"7": "wire"}), "suspicious", "sent what no honest client sends"),
        (_rounds(rejected={"7": "error-reply"}), "failing", "its app or its connection fails"),
        (_rounds(3, late=[7]), "late", "late in 3 rounds"),
        (_rounds(1, late=[7]), "late", "late in 1 round"),
    ],
)
def test_one_node(records: list[dict[str, Any]], verdict: str, reason: str) -> None:
    (one,) = accounts_of(records, NODES)
    assert (one.name, one.verdict) == ("7", verdict)
    assert reason in one.reason
    assert "1 rounds" not in one.reason


def test_nodes_that_take_turns_do_not_stand_out() -> None:
    records = [{"round": t, "trimmed": [t % NODES], "excess": {str(t % NODES): 1.1}} for t in range(1, 41)]
    assert {one.verdict for one in accounts_of(records, NODES)} == {"probably honest"}


def test_what_lies_far_back_is_forgiven() -> None:
    records = [*_rounds(5, trimmed=[7]), *({"round": t, "trimmed": []} for t in range(6, 6 + WINDOW))]
    assert accounts_of(records, NODES) == []


def test_strangers_are_no_node() -> None:
    records = _rounds(1, kept_nodes=[5], rejected={"0": "not-asked"})
    assert [one.name for one in accounts_of(records)] == ["unknown senders"]


def test_the_default_defence_tells_the_long_from_the_unlike() -> None:
    scenario = digits(
        nodes=10, byzantine=2, rounds=6, attack={"name": "scaling", "factor": -10.0}, strategy={"name": "robust-compressed"}
    )
    liars = scenario.byzantine_partitions
    accounts = accounts_of(run_scenario(scenario), partitions=scenario.nodes)
    assert {int(one.name) for one in accounts if one.verdict == "suspicious"} == liars
    assert all("times the threshold" in one.reason for one in accounts if int(one.name) in liars)


def test_an_excess_of_a_node_that_was_not_left_out_is_ignored():
    assert accounts_of([{"round": 1, "excess": {"3": 2.0}}]) == []
