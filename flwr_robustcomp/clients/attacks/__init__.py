"""Byzantine client mods; `simulations.attacks` adds the colluding attacks."""

from __future__ import annotations

from flwr_robustcomp.clients.attacks.base import ALWAYS, Attack, Kind, Schedule
from flwr_robustcomp.clients.attacks.decoy_backdoor import DecoyBackdoor
from flwr_robustcomp.clients.attacks.distributed_backdoor import DistributedBackdoor
from flwr_robustcomp.clients.attacks.edge_case import EdgeCaseBackdoor
from flwr_robustcomp.clients.attacks.faint_backdoor import FaintBackdoor
from flwr_robustcomp.clients.attacks.faults import InputScale, LearningRate, StaleModel
from flwr_robustcomp.clients.attacks.gradients import FewWeights, GradientAscent, Overshoot
from flwr_robustcomp.clients.attacks.labels import (
    BackdoorTrigger,
    FlippedLabels,
    LabelAttack,
    Poison,
    RandomLabels,
    ShiftedLabels,
)
from flwr_robustcomp.clients.attacks.model_replacement import ModelReplacement
from flwr_robustcomp.clients.attacks.neurotoxin import Neurotoxin
from flwr_robustcomp.clients.attacks.poisoned_fl import PoisonedFL
from flwr_robustcomp.clients.attacks.shaped_backdoor import ShapedBackdoor
from flwr_robustcomp.clients.attacks.updates import GaussianNoise, Scaling, SignFlip, UpdateAttack, Zero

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

ATTACK_MODS: dict[str, type[UpdateAttack] | type[LabelAttack]] = {
    "backdoor": BackdoorTrigger,
    "faint-backdoor": FaintBackdoor,
    "shaped-backdoor": ShapedBackdoor,
    "decoy-backdoor": DecoyBackdoor,
    "distributed-backdoor": DistributedBackdoor,
    "edge-case-backdoor": EdgeCaseBackdoor,
    "few-weights": FewWeights,
    "flipped-labels": FlippedLabels,
    "gaussian-noise": GaussianNoise,
    "gradient-ascent": GradientAscent,
    "input-scale": InputScale,
    "learning-rate": LearningRate,
    "model-replacement": ModelReplacement,
    "neurotoxin": Neurotoxin,
    "overshoot": Overshoot,
    "poisoned-fl": PoisonedFL,
    "random-labels": RandomLabels,
    "scaling": Scaling,
    "shifted-labels": ShiftedLabels,
    "sign-flip": SignFlip,
    "stale-model": StaleModel,
    "zero": Zero,
}
"""Every Byzantine mod by the name that scenarios use."""
