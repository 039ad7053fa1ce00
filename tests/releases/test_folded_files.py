"""Payloads and checkpoints that a release wrote below one bit still open, and their runs go on below one bit."""

import json

import pytest
import torch

from flwr_robustcomp import Checkpointed, wire
from tests.releases import folded, stored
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


def test_folded_payloads_decode_as_they_did(expected):
    for name, case in expected["payloads"].items():
        array = stored.from_text(case["sent"])["arrays"]["x"]
        assert array.stype != "robustcomp/arraywise/1"
        configured = folded.compressor(case)
        from_header = wire.compressor_of(array).for_shapes(case["shapes"])
        for compressor in (configured, from_header):
            payload = wire.read_packed(array, compressor, tuple(array.shape), getattr(torch, array.dtype))
            assert stored.fingerprint(compressor.decompress(payload).double()) == pytest.approx(case["decoded"], abs=1e-5), name


@pytest.mark.slow
def test_a_checkpoint_trains_on_even_if_it_stops_again(expected, tmp_path):
    for rounds in (folded.STOPPED + 1, folded.ROUNDS):
        strategy = folded.build()
        result = folded.run(Checkpointed(strategy, tmp_path / "checkpoint"), rounds)
        assert [report.round_ for report in strategy.reports] == [rounds]
        check_folded_rounds(strategy)
    assert result["steps"] == ALL_STEPS
