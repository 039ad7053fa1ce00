"""One attempt at a run of a sweep, in this process or on a Ray worker."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from flwr_robustcomp.errors import NodeError, printable, with_place
from flwr_robustcomp.observers.records.record import RecordError, RoundRecord
from flwr_robustcomp.simulations.apps.confinement import OutsideWriteError
from flwr_robustcomp.simulations.engines.incidents import collecting_warnings, traceback_of
from flwr_robustcomp.simulations.records.cost import Meter
from flwr_robustcomp.simulations.records.first_round import Probe
from flwr_robustcomp.simulations.records.inputs import RunFiles
from flwr_robustcomp.simulations.records.run_index import Evidence
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["Attempt", "attempt", "run_with_evidence"]


@dataclass(frozen=True)
class Attempt:
    """A run's ``cost`` in time and memory and its ``evidence``, or the ``failure`` that ended it; and its warnings."""

    cost: dict[str, Any] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    failure: str | None = None
    traceback: str = ""
    evidence: Evidence = field(default_factory=lambda: Evidence({}))


class _Repeated(BaseException):
    """Ends a repeat after its first round; the user's ``except Exception`` cannot catch it."""


def run_with_evidence(scenario: Scenario, observe: Callable[[RoundRecord], None], *, is_repeat: bool = False) -> Evidence:
    """Run a scenario, or only its first round if it ``is_repeat``.

    A repeat is cut off instead of shortened, because budgets and schedules depend on the number of rounds.
    """

    def observe_or_stop(record: RoundRecord) -> None:
        observe(record)
        if is_repeat and record["round"] >= 1:
            raise _Repeated

    files, probe = RunFiles(scenario), Probe(is_repeat)
    with contextlib.suppress(_Repeated):
        run_scenario(scenario, observe=observe_or_stop, probe=probe if files.is_users else None)
    return Evidence(files.used(), probe.fingerprint)


def attempt(run: Callable[..., Evidence], observe: Callable[[RoundRecord], None]) -> Attempt:
    """Call ``run(observe=...)``, and return how it went. Only the errors pass that every other run would meet too."""
    meter = Meter()

    def metered(record: RoundRecord) -> None:
        meter.tick()
        observe(record)

    with quiet_flower(), collecting_warnings() as warnings:
        try:
            evidence = run(observe=metered)
        except (RecordError, OutsideWriteError):
            raise
        except Exception as error:  # noqa: BLE001 (whatever it is, the other runs go on)
            failure = str(error) if isinstance(error, NodeError) else f"{type(error).__name__}: {error}"
            failure = with_place(failure, error)
            return Attempt({}, warnings, printable(" ".join(failure.split()), 4000), traceback_of(error))
    return Attempt(meter.cost(), warnings, evidence=evidence)
