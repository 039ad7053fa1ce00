"""Byzantine client mods; `simulations.attacks` adds the colluding attacks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.clients.attacks.backdoors import DistributedBackdoor, EdgeCaseBackdoor, ModelReplacement, Neurotoxin
    from flwr_robustcomp.clients.attacks.base import ALWAYS, Attack, Kind, Schedule
    from flwr_robustcomp.clients.attacks.faint_backdoor import DecoyBackdoor, FaintBackdoor, ShapedBackdoor
    from flwr_robustcomp.clients.attacks.faults import InputScale, LearningRate, StaleModel
    from flwr_robustcomp.clients.attacks.gradients import FewWeights, GradientAscent, Overshoot, PoisonedFL
    from flwr_robustcomp.clients.attacks.labels import (
        BackdoorTrigger,
        FlippedLabels,
        LabelAttack,
        Poison,
        RandomLabels,
        ShiftedLabels,
    )
    from flwr_robustcomp.clients.attacks.updates import GaussianNoise, Scaling, SignFlip, UpdateAttack, Zero
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "ALWAYS",
    "ATTACK_MODS",
    "Attack",
    "BackdoorTrigger",
    "DecoyBackdoor",
    "DistributedBackdoor",
    "EdgeCaseBackdoor",
    "FaintBackdoor",
    "FewWeights",
    "FlippedLabels",
    "GaussianNoise",
    "GradientAscent",
    "InputScale",
    "Kind",
    "LabelAttack",
    "LearningRate",
    "ModelReplacement",
    "Neurotoxin",
    "Overshoot",
    "Poison",
    "PoisonedFL",
    "RandomLabels",
    "Scaling",
    "Schedule",
    "ShapedBackdoor",
    "ShiftedLabels",
    "SignFlip",
    "StaleModel",
    "UpdateAttack",
    "Zero",
]

ATTACK_MODS: Registry[type[UpdateAttack] | type[LabelAttack]] = Registry.of(
    {
        "backdoor": "clients.attacks.labels:BackdoorTrigger",
        "faint-backdoor": "clients.attacks.faint_backdoor:FaintBackdoor",
        "shaped-backdoor": "clients.attacks.faint_backdoor:ShapedBackdoor",
        "decoy-backdoor": "clients.attacks.faint_backdoor:DecoyBackdoor",
        "distributed-backdoor": "clients.attacks.backdoors:DistributedBackdoor",
        "edge-case-backdoor": "clients.attacks.backdoors:EdgeCaseBackdoor",
        "few-weights": "clients.attacks.gradients:FewWeights",
        "flipped-labels": "clients.attacks.labels:FlippedLabels",
        "gaussian-noise": "clients.attacks.updates:GaussianNoise",
        "gradient-ascent": "clients.attacks.gradients:GradientAscent",
        "input-scale": "clients.attacks.faults:InputScale",
        "learning-rate": "clients.attacks.faults:LearningRate",
        "model-replacement": "clients.attacks.backdoors:ModelReplacement",
        "neurotoxin": "clients.attacks.backdoors:Neurotoxin",
        "overshoot": "clients.attacks.gradients:Overshoot",
        "poisoned-fl": "clients.attacks.gradients:PoisonedFL",
        "random-labels": "clients.attacks.labels:RandomLabels",
        "scaling": "clients.attacks.updates:Scaling",
        "shifted-labels": "clients.attacks.labels:ShiftedLabels",
        "sign-flip": "clients.attacks.updates:SignFlip",
        "stale-model": "clients.attacks.faults:StaleModel",
        "zero": "clients.attacks.updates:Zero",
    }
)
"""Every Byzantine mod by the name that scenarios use."""
