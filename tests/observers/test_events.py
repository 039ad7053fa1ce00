"""One stream of events: what every observer is told of a run, whatever the strategy and whoever runs its rounds."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import QSGD, Checkpointed, Decompressed, NormThreshold, RoundReport, to_arrays
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Every, Observer
from flwr_robustcomp.simulations import InProcessGrid
from tests.checkpoints.kit import APP, NODES, START
from tests.observers.conftest import ROUNDS, Tape, accuracy, run


def _order(tape: Tape) -> list[Any]:
    return [event[0].round_ if name == "__call__" else (event[0], sorted(event[1])) for name, event in tape.events]


def test_rounds_and_evaluations_come_in_their_order(tape: Tape) -> None:
    expected: list[Any] = [(0, ["accuracy"])]
    for t in range(1, ROUNDS + 1):
        expected += [t, (t, ["loss"]), (t, ["accuracy"])]
    assert _order(tape) == expected


def test_a_round_says_how_long_its_stations_took_and_when_each_node_replied(tape: Tape) -> None:
    reports = [event[0] for name, event in tape.events if name == "__call__"]
    for report in reports:
        assert report.seconds.keys() == {"replies", "aggregation"}
        assert len(report.arrived) == NODES
        assert 0 <= min(report.arrived.values()) <= max(report.arrived.values()) <= report.seconds["replies"]
    seconds = [event[2] for name, event in tape.events if name == "evaluated"]
    assert seconds[0] is None and all(one >= 0 for one in seconds[1:])


@pytest.mark.slow
@pytest.mark.parametrize("positional", [True, False])
@pytest.mark.parametrize("checkpointed", [True, False])
def test_a_wrapped_strategy_tells_the_same(tmp_path: Path, tape: Tape, positional: bool, checkpointed: bool) -> None:
    told = Tape()
    strategy: Strategy = Decompressed(FedAvg(fraction_evaluate=1.0), compressor=QSGD(levels=2), on_round=told)
    if checkpointed:
        strategy = Checkpointed(strategy, tmp_path)
    with InProcessGrid(APP, NODES) as grid:
        if positional:
            strategy.start(grid, to_arrays(START), ROUNDS, 60, None, None, accuracy)
        else:
            strategy.start(grid, to_arrays(START), num_rounds=ROUNDS, evaluate_fn=accuracy)
    assert _order(told) == _order(tape)


class Broken(Observer):
    def __call__(self, report: RoundReport) -> None:
        raise OSError("No space left on device")

    def evaluated(self, *event: Any) -> None:
        raise ValueError("two\nlines")


def test_an_observer_that_fails_costs_neither_the_run_nor_the_others(caplog: pytest.LogCaptureFixture, tape: Tape) -> None:
    told = Tape()
    logger = logging.getLogger("flwr")
    logger.addHandler(caplog.handler)
    try:
        run(Every(Broken(), told))
        strategy = run(Broken())
    finally:
        logger.removeHandler(caplog.handler)
    assert _order(told) == _order(tape)
    assert [report.skipped for report in strategy.reports] == [None] * ROUNDS
    lines = [record.getMessage() for record in caplog.records if "Broken failed" in record.getMessage()]
    assert any("No space left on device" in line for line in lines)
    assert all("\n" not in line for line in lines)


def test_a_function_may_end_the_run() -> None:
    def stop(report: RoundReport) -> None:
        raise InterruptedError

    strategy = NormThreshold(compressor=QSGD(levels=2), on_round=stop, fraction_evaluate=0.0)
    with InProcessGrid(APP, NODES) as grid, pytest.raises(InterruptedError):
        strategy.start(grid, to_arrays(START), num_rounds=1, evaluate_fn=lambda *_: MetricRecord())


def test_what_is_no_observer_is_named() -> None:
    with pytest.raises(ConfigurationError, match="observers must be observers, got 7"):
        Every(7)  # type: ignore[arg-type]
