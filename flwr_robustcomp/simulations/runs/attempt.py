"""One attempt at a run of a sweep, in this process or on a Ray worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from flwr_robustcomp.errors import NodeError, printable
from flwr_robustcomp.records.record import RecordError, RoundRecord
from flwr_robustcomp.simulations.engines.incidents import collecting_warnings, traceback_of
from flwr_robustcomp.simulations.records.cost import Meter
from flwr_robustcomp.simulations.records.inputs import Inputs
from flwr_robustcomp.simulations.runs.run import quiet_flower

__all__ = ["Attempt", "attempt"]


@dataclass(frozen=True)
class Attempt:
    """A run's ``cost`` in time and memory and its ``inputs``, or the ``failure`` that ended it; and its warnings."""

    cost: dict[str, Any] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    failure: str | None = None
    traceback: str = ""
    inputs: Inputs = field(default_factory=dict)


def attempt(run: Callable[..., Inputs], observe: Callable[[RoundRecord], None]) -> Attempt:
    """Call ``run(observe=...)``, and return how it went. Only `RecordError` passes, since every other run would fail too."""
    meter = Meter()

    def metered(record: RoundRecord) -> None:
        meter.tick()
        observe(record)

    with quiet_flower(), collecting_warnings() as warnings:
        try:
            inputs = run(observe=metered)
        except RecordError:
            raise
        except Exception as error:  # noqa: BLE001 (whatever it is, the other runs go on)
            failure = str(error) if isinstance(error, NodeError) else f"{type(error).__name__}: {error}"
            return Attempt({}, warnings, printable(" ".join(failure.split()), 4000), traceback_of(error))
    return Attempt(meter.cost(), warnings, inputs=inputs)
