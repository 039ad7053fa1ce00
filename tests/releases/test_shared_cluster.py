"""The upgrade step for several grids on one Ray cluster."""

import pytest

from flwr_robustcomp.simulations import RayGrid
from flwr_robustcomp.simulations.engines import ray_grid
from tests.simulations.conftest import ray, ray_dir  # noqa: F401 (fixtures)
from tests.simulations.kit import until

pytestmark = pytest.mark.processes


def test_two_grids_share_two_cpus_only_with_one_worker_each(ray, monkeypatch):  # noqa: F811
    class Idle:
        """An actor without nodes: a real one imports for seconds."""

        def ready(self, *shard):
            pass

        host = ready

    def grid(**options):
        return RayGrid("unused:app", 2, ray_address=ray.get_runtime_context().gcs_address, **options)

    def give_up(line, *values):
        raise TimeoutError(line % values)

    monkeypatch.setattr(ray_grid, "_ShardActor", Idle)
    monkeypatch.setattr(ray_grid, "check_workers", lambda ray: None)
    monkeypatch.setattr(ray_grid.LOG, "warning", give_up)  # a grid warns once, and then waits for ever
    with grid(num_workers=1) as first, grid(num_workers=1) as second:
        assert len(first._actors) == len(second._actors) == 1
    with grid():
        assert until(lambda: not ray.available_resources().get("CPU"))
        monkeypatch.setattr(ray_grid, "_PATIENCE", 1.0)
        with pytest.raises(TimeoutError, match="0 of 2 Ray actors have started"):
            grid()
