"""What is said of a node follows from what became of its updates."""

from __future__ import annotations

from typing import Any

from flwr_robustcomp.observers.watch.answers import WINDOW, accounts_of
from flwr_robustcomp.simulations import run_scenario
from tests.simulations.kit import digits

NODES = 20


def _rounds(count: int = 10, **fields: Any) -> list[dict[str, Any]]:
    return [{"round": t, **fields} for t in range(1, count + 1)]


def test_a_node_is_counted_and_not_judged() -> None:
    records = [*_rounds(2, trimmed=[7], excess={"7": 20.0}), {"round": 3, "rejected": {"7": "wire"}}, {"round": 4, "late": [7]}]
    (account,) = accounts_of(records, NODES)
    assert (account.name, account.trimmed, account.late, account.ratio) == ("7", 2, 1, 20.0)
    assert (account.reasons, account.finding) == ("wire", "")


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
    assert {int(one.name) for one in accounts if one.finding} == liars
    assert all(one.ratio >= 3 for one in accounts if int(one.name) in liars)


def test_an_excess_of_a_node_that_was_not_left_out_is_ignored():
    assert accounts_of([{"round": 1, "excess": {"3": 2.0}}]) == []
