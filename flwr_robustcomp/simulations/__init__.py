"""Simulations: scenarios, problems, grids that run unchanged Flower apps, comparisons and the paper's figures.

`scenario` describes a run, with parts from `attacks` and `problems`. `engines` hosts the nodes, and `app` holds the Flower
apps. `runs` executes scenarios, `records` stores the results, and `comparison`, `paper` and `report` present them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.errors import WorkerError
    from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
    from flwr_robustcomp.simulations.engines.grid import InProcessGrid, LocalGrid, run_server_app
    from flwr_robustcomp.simulations.engines.ray_grid import RayGrid
    from flwr_robustcomp.simulations.runs.run import run_scenario
    from flwr_robustcomp.simulations.scenario import Scenario
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = ["ClockedGrid", "InProcessGrid", "LocalGrid", "RayGrid", "Scenario", "WorkerError", "run_scenario", "run_server_app"]
