from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from flwr.app import ArrayRecord, MetricRecord

from flwr_robustcomp import QSGD, NormThreshold, to_arrays
from flwr_robustcomp.observers import Observer
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire.flower import assume_identity
from tests.checkpoints.kit import APP, NODES, START

ROUNDS = 3

Run = Callable[[Observer], NormThreshold]


def accuracy(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Evaluate at the server."""
    return MetricRecord({"accuracy": server_round / 10})


def run(observer: Observer) -> NormThreshold:
    """Run a strategy with an observer: nodes train and evaluate, and the server evaluates, too."""
    strategy = NormThreshold(compressor=QSGD(levels=2), trim=1, fraction_evaluate=1.0, on_round=observer)
    with InProcessGrid(APP, NODES) as grid:
        strategy.start(grid, to_arrays(START), num_rounds=ROUNDS, evaluate_fn=accuracy)
    return strategy


class Tape(Observer):
    """Keeps the events of a run, and plays them to another observer."""

    def __init__(self) -> None:
        self.events: list[tuple[str, tuple[Any, ...]]] = []

    def __call__(self, *event: Any) -> None:
        self.events.append(("__call__", event))

    def evaluated(self, *event: Any) -> None:
        self.events.append(("evaluated", event))

    def play(self, observer: Observer) -> None:
        for name, event in self.events:
            getattr(observer, name)(*event)


@pytest.fixture(scope="session")
def tape() -> Tape:
    """The events of a real run."""
    assume_identity(1)
    tape = Tape()
    run(tape)
    return tape
