"""`Defended`, all that a round of the defence returns."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from flwr_robustcomp.defence.measurements import Measurements
from flwr_robustcomp.defence.stage import SteppedModel
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.core.round import Outcome, SkippedRound

__all__ = ["Correction", "Defended", "States"]

States = Mapping[str, Any]
"""The stages' states by name. A stage without an entry starts anew."""

Correction = Callable[[SteppedModel, States], tuple[Mapping[str, Tensor], States]]
"""(the model after the strategy's step, the stages' states) -> the arrays to replace in it, and the next states."""


@dataclass(frozen=True)
class Defended:
    """A round's step, the next states, and the measurements. The ``states`` count even if the round has no step."""

    outcome: Outcome | SkippedRound | ConfigurationError  # the step, or why there is none
    states: States
    measurements: Measurements = field(default_factory=Measurements)
    correct: Correction | None = None  # None if no stage changes the model after the step
