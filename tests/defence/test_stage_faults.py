"""A user's stage that raises ends the run, unless a few replies are the cause."""

import traceback

import numpy as np
import pytest

from flwr_robustcomp import Aggregator
from flwr_robustcomp.stages import Stage
from tests.support.federation import Federation
from tests.support.own_stage import MODEL, fit


def stage_of(check):
    class Mine(Stage):
        name = "mine"

        def __call__(self, survivors, state):
            state["calls"] = state.get("calls", 0) + 1
            check(survivors)
            return survivors, state

    return Mine()


def needs_a_last_array(survivors):
    if not survivors.round_.array_norms()[:, -1].all():
        raise ValueError("no logarithm of zero")


def updates(nodes, odd):
    return [{"w": np.ones(3), "b": np.full(2, float(node not in odd))} for node in range(nodes)]


@pytest.mark.parametrize("seed", range(12))
def test_up_to_trim_replies_that_make_a_stage_raise_are_dropped_and_no_other(seed, caplog):
    rng = np.random.default_rng(seed)
    nodes = int(rng.integers(3, 40))
    trim = int(rng.integers(1, (nodes + 1) // 2))
    odd = set(rng.choice(nodes, rng.integers(1, trim + 1), replace=False).tolist())
    aggregate = Aggregator(trim, filters=[stage_of(needs_a_last_array)])
    aggregate(updates(nodes, odd))
    assert {node for node, weight in aggregate.weights.items() if not weight} == odd
    assert "ValueError: no logarithm of zero at test_stage_faults.py" in caplog.text
    assert aggregate._states["mine"] == {"calls": 1}


def test_a_stage_that_needs_many_updates_still_loses_only_the_odd_one():
    def check(survivors):
        needs_a_last_array(survivors)
        return survivors.norms[5]

    aggregate = Aggregator(2, filters=[stage_of(check)])
    aggregate(updates(10, {4}))
    assert [node for node, weight in aggregate.weights.items() if not weight] == [4]


def test_a_reply_that_spoils_a_stages_factors_does_not_skip_the_round():
    def check(survivors):
        with np.errstate(invalid="ignore"):
            survivors.scaled(survivors.array_norms / survivors.array_norms, "mine")

    assert Aggregator(1, filters=[stage_of(check)])(updates(5, {2}))["b"].tolist() == [1, 1]


@pytest.mark.parametrize("nodes", [3, 5, 12])
@pytest.mark.parametrize(
    "check",
    [
        lambda survivors: {}["typo"],
        lambda survivors: survivors.attackers(1) and {}["typo"],
        lambda survivors: len(survivors.round_) == survivors.asked and {}["typo"],
    ],
    ids=["always", "if attackers are expected", "if nobody is dropped"],
)
def test_a_stages_own_fault_is_not_blamed_on_a_node(check, nodes):
    with pytest.raises(KeyError, match="typo"):
        Aggregator(1, filters=[stage_of(check)])(updates(nodes, set()))


def test_more_odd_replies_than_trim_end_the_run():
    with pytest.raises(ValueError, match="no logarithm"):
        Aggregator(2, filters=[stage_of(needs_a_last_array)])(updates(10, {1, 2, 3}))


@pytest.mark.parametrize("trusted", [False, True])
def test_a_run_drops_the_node_or_ends_with_the_stages_traceback_if_that_is_trusted(trusted):
    def frozen_head(model, node, round_):
        return fit(model, node, round_) | ({"head": model["head"]} if node == 2 else {})

    def run():
        federation.run(MODEL, 6, stages={"mine": stage_of(needs_a_last_array)}, roster={"partition-2": {"trusted": trusted}})

    federation = Federation(frozen_head)
    if trusted:
        with pytest.raises(ValueError, match="no logarithm") as raised:
            run()
        assert "needs_a_last_array" in "".join(traceback.format_tb(raised.tb))
    else:
        run()
        assert [len(report.kept) for report in federation.strategy.reports] == 6 * [4]
        assert not any(report.findings for report in federation.strategy.reports)
