"""The package's simulation apps as a Flower App, which notes when each round of the run config's scenario ends."""

from __future__ import annotations

import json
import time
from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from flwr_robustcomp.simulations import app as scenario

client_app = scenario.client_app
server_app = ServerApp()


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds; write the time at which each ended, in seconds of this process's clock, as a JSON list."""
    stamps: list[float] = []
    scenario.serve(grid, context, lambda record: stamps.append(time.perf_counter()))
    Path(str(context.run_config["stamps"])).write_text(json.dumps(stamps), encoding="utf-8")
