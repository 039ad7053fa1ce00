"""Checkpoints that a release wrote below one bit still open, and their runs go on below one bit."""

import json

import pytest

from flwr_robustcomp import Checkpointed
from tests.releases import folded
from tests.releases.conftest import V8, since, unpack

ALL_STEPS = pytest.approx([folded.ROUNDS] * len(folded.SHAPES), abs=0.5)
"""Other signs give other noise, so a run need not repeat the release's model."""


@pytest.fixture(params=since(V8))
def expected(request, tmp_path):
    unpack(request.param, "folded", tmp_path)
    return json.loads((tmp_path / "folded.json").read_text())


def check_folded_rounds(strategy):
    assert not any(report.rejected or report.skipped for report in strategy.reports)
    assert strategy.defence.receiver.round_packing.folds > 1


@pytest.mark.slow
def test_a_checkpoint_trains_on_even_if_it_stops_again(expected, tmp_path):
    for rounds in (folded.STOPPED + 1, folded.ROUNDS):
        strategy = folded.build()
        result = folded.run(Checkpointed(strategy, tmp_path / "checkpoint"), rounds)
        assert [report.round_ for report in strategy.reports] == [rounds]
        check_folded_rounds(strategy)
    assert result["steps"] == ALL_STEPS
