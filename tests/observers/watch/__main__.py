"""Photograph the live page of a run under attack, for docs/guide/deploy.md: `python -m tests.observers.watch PICTURE`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from flwr.app import ArrayRecord, MetricRecord

from flwr_robustcomp import from_arrays, to_arrays
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.simulations import InProcessGrid, Scenario
from flwr_robustcomp.simulations.app import CLIENT_APP
from flwr_robustcomp.simulations.scenario.setup import make_problem, make_strategy
from flwr_robustcomp.wire.flower import assume_identity
from tests.docs.blocks import ROOT, blocks_of
from tests.observers.watch.serving import serving
from tests.simulations.kit import until
from tests.support.browser import chromium, photograph, show

WIDTH = 1200


def record(folder: Path) -> None:
    """Run the page's own scenario as a deployment would: its strategy has a `Recorder`, and nobody says who lies."""
    (toml,) = (block for block in blocks_of("docs/reference/operations.md") if block.file == "ward.toml")
    path = folder / "ward.toml"
    path.write_text(toml.text, encoding="utf-8")
    scenario = Scenario.from_toml(path)
    problem, strategy = make_problem(scenario), make_strategy(scenario)
    strategy.history.on_round = Recorder(folder, name="ward")

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        return MetricRecord(dict(problem.evaluate(from_arrays(arrays))))

    with InProcessGrid(CLIENT_APP, scenario.nodes, run_config=scenario.to_run_config()) as grid:
        strategy.start(grid, to_arrays(problem.initial()), num_rounds=scenario.rounds, evaluate_fn=evaluate)


def photograph_run(folder: Path, picture: Path) -> None:
    """Save the whole page once all of its charts are drawn."""
    with serving(folder) as server, chromium() as page:
        show(page, server.url, width=WIDTH)
        assert until(lambda: page.evaluate("document.querySelectorAll('figure svg').length") == 6)
        photograph(page, picture)


if __name__ == "__main__":
    assume_identity(1)
    with tempfile.TemporaryDirectory() as place:
        record(Path(place))
        photograph_run(Path(place), ROOT / sys.argv[1])
