"""The reasons for two bits, and what the rate makes of them."""

import dataclasses
import math

import numpy as np
import pytest
import torch
from flwr.app import RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Arraywise, RobustCompressed
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.strategies.bits.controller import BitRate, Signals, reasons_for_two_bits
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.state import Json
from tests.support.effort import effort
from tests.support.federation import Federation
from tests.support.low_rank_training import QUARTER, START, bits, regression

AUTO = Packing.of(Arraywise(1 / 16, adaptive=True))
LAYOUT = AUTO.layout({name: torch.zeros(256, 256) for name in "ab"})
FOLDING = BitRate(folds={"a": 8, "b": 8})
ROUND = 3

# Each cause, the arrays that it unfolds, and for how many rounds.
CAUSES = [
    ({"strict": True}, "ab", math.inf),
    ({"adaptive_step": True}, "ab", math.inf),
    ({"adaptive_optimiser": True}, "ab", math.inf),
    ({"adds_noise": True}, "ab", math.inf),
    ({"nodes_clip": True}, "ab", math.inf),
    ({"arrays_replaced": True}, "ab", math.inf),
    ({"small_arrays": True}, "ab", math.inf),
    ({"overshoots": {"a": 0.7}}, "a", math.inf),
    ({"grown": 2}, "ab", 8),
]


def stored(rate):
    place, records = Json("bits", "rate"), RecordDict()
    place.write(records, rate, BitRate)
    return place.read(records, BitRate)


def raised(causes):
    facts = {name: value for cause, _, _ in causes for name, value in cause.items()}
    settings = {field.name: facts.pop(field.name) for field in dataclasses.fields(RoundPlan) if field.name in facts}
    rate = FOLDING
    for rise in reasons_for_two_bits(AUTO, RoundPlan(ROUND, **settings), Signals(**facts)):
        rate = rate.raised(AUTO, ROUND, rise)
        assert rate.raised(AUTO, ROUND, rise) == rate
    return rate


def unfolded(rate, later):
    by_array = rate.offer(AUTO, LAYOUT, ROUND + later).by_array or (1, 1)
    return {name for name, folds in zip("ab", by_array, strict=True) if folds == 1}


@pytest.mark.parametrize("seed", range(len(CAUSES) + effort(20, 500)))
def test_each_reason_holds_as_long_as_the_manual_says_whatever_else_holds(seed):
    rng = np.random.default_rng(seed)
    causes = CAUSES[seed : seed + 1] or [cause for cause in CAUSES[:-2] if rng.random() < 0.15] + [CAUSES[rng.integers(-2, 0)]]
    rate = stored(raised(causes))
    for later in (1, 2, 8, 9, 1000):
        assert unfolded(rate, later) == {name for _, arrays, rounds in causes if later <= rounds for name in arrays}


def test_without_a_cause_there_is_no_reason():
    assert list(reasons_for_two_bits(AUTO, RoundPlan(ROUND), Signals(grown=3, attackers=3))) == []


def test_nodes_that_failed_before_the_folded_step_are_no_reason():
    def fit(model, node, round_):
        if node < 2:
            raise RuntimeError("this node always fails")
        return regression()(model, node, round_)

    federation = Federation(fit, nodes=7, compressor=QUARTER, strategy={"trim": 1})
    federation.run(START, 3)
    assert not any(report.skipped for report in federation.strategy.reports)


def test_a_strict_subclass_that_builds_its_own_messages_gets_two_bits():
    class Sampling(RobustCompressed):
        def configure_train(self, server_round, arrays, config, grid):
            return FedAvg.configure_train(self, server_round, arrays, config, grid)

    federation = Federation(regression(), compressor=QUARTER)
    federation.run(START, 2, strategy=Sampling(compressor=Arraywise(0.25), strict=True, fraction_evaluate=0.0))
    assert bits(federation, 2)[0] == pytest.approx(2, rel=0.03)


def test_the_bits_follow_a_packing_that_is_set_later():
    federation = Federation(regression(), compressor=QUARTER)
    strategy = RobustCompressed(compressor=Arraywise(), fraction_evaluate=0.0)
    strategy.packing = strategy.receiver.packing = Packing.of(Arraywise(0.25))
    federation.run(START, 2, strategy=strategy)
    assert bits(federation, 2)[0] == pytest.approx(0.25, rel=0.03)
