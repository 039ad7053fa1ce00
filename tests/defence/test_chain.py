"""A `Defence` is a value that follows its strategy's attributes."""

import copy
from unittest import mock

import numpy as np
import pytest
from flwr.app import RecordDict

from flwr_robustcomp import Aggregator, ConfigurationError, Identity, RobustCompressed
from flwr_robustcomp.defence.choice import StageChoice
from flwr_robustcomp.defence.stage import SteppedModel
from flwr_robustcomp.defence.stages import STAGES
from flwr_robustcomp.stages import NormLimit, Stage
from flwr_robustcomp.strategies import SkippedRound
from tests.support.defended_runs import D, Run


def test_a_copy_keeps_its_chain_when_the_original_changes():
    strategy = RobustCompressed(compressor=Identity(), trim=1)
    other = copy.copy(strategy)
    strategy.trim = 2
    strategy.defence_stages = (NormLimit(2),)
    assert strategy.defence_stages == (NormLimit(2),)
    assert (other.trim, other.defence_stages[0]) == (1, NormLimit(1))


class Declaring(RobustCompressed):
    length_screen = None


@pytest.mark.parametrize("kind", [RobustCompressed, Declaring])
def test_an_attribute_that_changes_between_rounds_counts_from_the_next(kind):
    rows = np.eye(5, D) * [[4], [1], [1], [1], [1]]
    run = Run()
    run.strategy = kind(**run.options, length_screen=3)
    assert run.play(rows)[0] == 0
    run.strategy.length_screen = None
    assert run.play(rows)[0] > 0


@pytest.mark.parametrize(("name", "value"), [("trim", 0), ("defence_stages", ()), ("weighting", "equal")])
def test_a_users_test_can_patch_an_attribute(name, value):
    strategy = RobustCompressed(compressor=Identity())
    chain = strategy._defence
    with mock.patch.object(strategy, name, value):
        assert strategy._defence != chain
    assert strategy._defence == chain


def test_each_stage_is_registered_under_its_name():
    assert [cls.name for cls in STAGES.values()] == list(STAGES)


class Counting(Stage):
    """Counts its rounds and corrections, and marks the measurements."""

    name = "counting"

    def __call__(self, survivors, state):
        return survivors, {"count": state.get("count", 0) + 1}

    def step_correction(self, survivors):
        return lambda model, state: ({}, {"count": state["count"] + 10})

    def add_to_report(self, round_, survivors, outcome, measurements):
        measurements.excused.add(7)
        return outcome


def test_a_round_and_its_correction_change_none_of_their_arguments():
    rounds = []

    class Watched(RobustCompressed):
        def aggregate(self, round_, state):
            rounds.append(round_)
            return super().aggregate(round_, state)

    run = Run()
    run.strategy = Watched(**run.options)
    run.play(np.eye(5, D))

    states = {}
    result = StageChoice.of([Counting()], None, trim=1).defence(trim=1, seed=0).run(rounds[0], states)
    assert states == {} and result.measurements.excused == {7}
    _, corrected_states = result.correct(SteppedModel({}, None), result.states)
    assert (result.states["counting"], corrected_states["counting"]) == ({"count": 1}, {"count": 11})


def test_a_stage_that_saves_flowers_records_is_told_to_return_arrays():
    class Former(Counting):
        def save(self, state):
            return RecordDict()

    with pytest.raises(ConfigurationError, match="dict of arrays"):
        Aggregator(1, filters=[Former()]).state_dict()


def test_the_strategy_keeps_the_states_of_the_correction():
    run = Run(filters=[Counting()])
    run.play(np.eye(5, D))
    assert run.strategy._server.stage_states.latest["counting"] == {"count": 11}


@pytest.mark.parametrize("error", [SkippedRound, ConfigurationError])
def test_the_states_of_a_skipped_round_count(error, monkeypatch):
    monkeypatch.setattr(NormLimit, "__call__", mock.Mock(side_effect=error("too few")))
    aggregate = Aggregator(1, filters=[Counting(), NormLimit()])
    assert not aggregate(np.eye(5)).any()
    assert aggregate._states["counting"] == {"count": 1}
