"""A strategy's attributes are those of its `StageChain`, which is a value."""

import copy
from unittest import mock

import numpy as np
import pytest

from flwr_robustcomp import Identity, RobustCompressed
from flwr_robustcomp.stages import NormLimit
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
    chain = strategy._chain
    with mock.patch.object(strategy, name, value):
        assert strategy._chain != chain
    assert strategy._chain == chain
