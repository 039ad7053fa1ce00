"""The client side: `mods`, the `state` that they keep, Byzantine `attacks`, and the `research` algorithms."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.clients.attacks import (
        Attack,
        BackdoorTrigger,
        DecoyBackdoor,
        DistributedBackdoor,
        EdgeCaseBackdoor,
        FaintBackdoor,
        FewWeights,
        FlippedLabels,
        GaussianNoise,
        GradientAscent,
        InputScale,
        Kind,
        LabelAttack,
        LearningRate,
        ModelReplacement,
        Neurotoxin,
        Overshoot,
        Poison,
        PoisonedFL,
        RandomLabels,
        Scaling,
        Schedule,
        ShapedBackdoor,
        ShiftedLabels,
        SignFlip,
        StaleModel,
        UpdateAttack,
        Zero,
    )
    from flwr_robustcomp.clients.label_skew import logit_adjusted_loss
    from flwr_robustcomp.clients.mods.compression import CompressionMod
    from flwr_robustcomp.clients.mods.configured import configured_mod
    from flwr_robustcomp.clients.mods.local_privacy import LocalPrivacy
    from flwr_robustcomp.clients.mods.momentum import ClientMomentum
    from flwr_robustcomp.clients.old_api import old_client
    from flwr_robustcomp.clients.research.page import PAGE, wants_full_batch
    from flwr_robustcomp.clients.research.second_order import cubic_weights, newton_weights
    from flwr_robustcomp.clients.training_data import training_images, training_labels
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "PAGE",
    "Attack",
    "BackdoorTrigger",
    "ClientMomentum",
    "CompressionMod",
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
    "LocalPrivacy",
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
    "configured_mod",
    "cubic_weights",
    "logit_adjusted_loss",
    "newton_weights",
    "old_client",
    "training_images",
    "training_labels",
    "wants_full_batch",
]
