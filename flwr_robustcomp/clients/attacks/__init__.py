"""Byzantine client mods; `simulations.attacks` adds the colluding attacks."""

from __future__ import annotations

from flwr_robustcomp.clients.attacks.base import ALWAYS, Attack, Kind, Schedule
from flwr_robustcomp.clients.attacks.labels import (
    BackdoorTrigger,
    FlippedLabels,
    LabelAttack,
    Poison,
    RandomLabels,
    ShiftedLabels,
)
from flwr_robustcomp.clients.attacks.updates import GaussianNoise, Scaling, SignFlip, UpdateAttack, Zero

__all__ = [
    "ALWAYS",
    "ATTACK_MODS",
    "Attack",
    "BackdoorTrigger",
    "FlippedLabels",
    "GaussianNoise",
    "Kind",
    "LabelAttack",
    "Poison",
    "RandomLabels",
    "Scaling",
    "Schedule",
    "ShiftedLabels",
    "SignFlip",
    "UpdateAttack",
    "Zero",
]

ATTACK_MODS: dict[str, type[UpdateAttack] | type[LabelAttack]] = {
    "backdoor": BackdoorTrigger,
    "flipped-labels": FlippedLabels,
    "gaussian-noise": GaussianNoise,
    "random-labels": RandomLabels,
    "scaling": Scaling,
    "shifted-labels": ShiftedLabels,
    "sign-flip": SignFlip,
    "zero": Zero,
}
"""Every Byzantine mod by the name that scenarios use."""
