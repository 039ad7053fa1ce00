"""A strategy's attributes are those of its `Defence`, which is a value."""

import copy
import inspect
from unittest import mock

import numpy as np
import pytest

from flwr_robustcomp import Aggregator, ConfigurationError, Identity, RobustCompressed
from flwr_robustcomp.stages import NormLimit, Stage
from flwr_robustcomp.strategies import SkippedRound
from flwr_robustcomp.strategies.defence.chain import Defence
from flwr_robustcomp.strategies.defence.default import STAGES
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


def test_the_defence_is_made_anew_only_after_a_change():
    strategy = RobustCompressed(compressor=Identity())
    first = strategy._defence
    assert strategy._defence is first
    strategy.trim = 1
    second = strategy._defence
    assert second is not first
    assert strategy._defence is second


def test_each_stage_is_registered_under_its_name():
    assert [cls.name for cls in STAGES.values()] == list(STAGES)


class Counting(Stage):
    """Counts its rounds and corrections, and marks the evidence."""

    name = "counting"

    def __call__(self, survivors, state):
        return survivors, {"count": state.get("count", 0) + 1}

    def step_correction(self, survivors):
        return lambda model, state: (model, {"count": state["count"] + 10})

    def add_to_report(self, round_, survivors, outcome, evidence):
        evidence.hear_root({}, "no examples", opposed=False)
        return outcome


def test_a_round_and_its_correction_change_none_of_their_arguments(monkeypatch):
    calls = []
    run = Defence.run

    def recording(self, round_, context, states, moments, evidence):
        result = run(self, round_, context, states, moments, evidence)
        calls.append((states, evidence, result))
        return result

    monkeypatch.setattr(Defence, "run", recording)
    Aggregator(1, filters=[Counting()])(np.eye(5))
    ((states, evidence, result),) = calls
    assert (states, evidence.heard_root, evidence.symptoms) == ({}, False, {})
    assert result.evidence.heard_root and result.evidence.symptoms
    _, corrected_states = result.correct(None, result.states)
    assert (result.states["counting"], corrected_states["counting"]) == ({"count": 1}, {"count": 11})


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


def test_two_calls_lie_between_aggregate_and_a_built_in_stage(monkeypatch):
    callers = []

    def tracing(self, survivors, state):
        callers.extend(frame.function for frame in inspect.stack(0)[1:4])
        return survivors, state

    class Overriding(RobustCompressed):
        def aggregate(self, round_, state):
            return super().aggregate(round_, state)

    monkeypatch.setattr(NormLimit, "__call__", tracing)
    run = Run()
    run.strategy = Overriding(**run.options)
    run.play(np.eye(5, D))
    assert callers == ["run", "defend", "aggregate"]
