"""The choice between this process and Ray for the runs of a sweep."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, NamedTuple

from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.engines.ray_session import ray_session
from flwr_robustcomp.simulations.scenario import Scenario

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.runs.attempt import Attempt
    from flwr_robustcomp.simulations.runs.ray_sweep import Keep

__all__ = ["Workers"]


class Workers(NamedTuple):
    """Where a sweep runs: up to ``jobs`` runs at a time, on Ray unless that is one and there is no ``ray_address``."""

    jobs: int = 1
    ray_address: str | None = None

    @property
    def _use_ray(self) -> bool:
        return self.jobs > 1 or self.ray_address is not None

    def session(self, runs: int) -> AbstractContextManager[object]:
        """Keep Ray up for several calls of `run`, with so many runs in all."""
        return ray_session(self.ray_address, num_cpus=min(self.jobs, runs)) if self._use_ray else nullcontext()

    def run(self, runs: dict[str, Scenario], keep: Keep, end: Callable[[str, Attempt], None], *, repeats: bool = False) -> None:
        """Run scenarios, and call ``end`` with each one's key and how it went. ``repeats`` stop after round 1."""
        from flwr_robustcomp.simulations.runs.attempt import attempt, run_with_evidence  # noqa: PLC0415 (it loads torch)
        from flwr_robustcomp.simulations.runs.ray_sweep import run_on_ray  # noqa: PLC0415

        if self._use_ray:
            run_on_ray(runs, keep, end, min(self.jobs, len(runs)), self.ray_address, repeats=repeats)
            return
        for key, scenario in runs.items():
            run = functools.partial(run_with_evidence, scenario, is_repeat=repeats)
            end(key, attempt(run, functools.partial(_keep_one, keep, key)))


def _keep_one(keep: Keep, key: str, record: RoundRecord) -> None:
    keep(key, [record])
