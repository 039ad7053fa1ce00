"""Attacks for simulations: client mods that act alone, and colluding attacks that see the round's honest replies.

`ATTACKS` lists them all by name. Each attack has a ``kind``: label, update or colluding. This package imports no other part
of the simulations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports
from flwr_robustcomp.clients.attacks import ATTACK_MODS

if TYPE_CHECKING:
    from flwr_robustcomp.clients import LabelAttack, UpdateAttack
    from flwr_robustcomp.simulations.attacks.accomplice import Accomplice
    from flwr_robustcomp.simulations.attacks.against_norms import (
        ClipAware,
        HiddenTails,
        MostAgreedSignFlip,
        Spike,
        UnderThreshold,
        WeightAware,
    )
    from flwr_robustcomp.simulations.attacks.against_spectral import (
        CancellingPairs,
        Cliques,
        ClusterMimic,
        Decoys,
        Rod,
        RodWithResiduals,
        Spread,
        Swamp,
        UnderEigenvalue,
    )
    from flwr_robustcomp.simulations.attacks.base import AttackerData, Collusion, Oracle, Seen
    from flwr_robustcomp.simulations.attacks.boxed_backdoor import BoxedBackdoor
    from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
    from flwr_robustcomp.simulations.attacks.over_time import Bounce, Drift, ResidualPumping, SlowDrift, WarmUp
    from flwr_robustcomp.simulations.attacks.published import (
        FangKrum,
        FangTrimmedMean,
        InnerProduct,
        LittleIsEnough,
        Mimic,
        MinMax,
        MinSum,
    )
    from flwr_robustcomp.simulations.attacks.searching import HiddenAscent, PersistentSearch, Search
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "ATTACKS",
    "Accomplice",
    "AttackerData",
    "Bounce",
    "BoxedBackdoor",
    "CancellingPairs",
    "ClipAware",
    "Cliques",
    "ClusterMimic",
    "ColludingGrid",
    "Collusion",
    "Decoys",
    "Drift",
    "FangKrum",
    "FangTrimmedMean",
    "HiddenAscent",
    "HiddenTails",
    "InnerProduct",
    "LittleIsEnough",
    "Mimic",
    "MinMax",
    "MinSum",
    "MostAgreedSignFlip",
    "Oracle",
    "PersistentSearch",
    "ResidualPumping",
    "Rod",
    "RodWithResiduals",
    "Search",
    "Seen",
    "SlowDrift",
    "Spike",
    "Spread",
    "Swamp",
    "UnderEigenvalue",
    "UnderThreshold",
    "WarmUp",
    "WeightAware",
]

COLLUSIONS: Registry[type[Collusion]] = Registry.of(
    {
        "bounce": "simulations.attacks.over_time:Bounce",
        "boxed-backdoor": "simulations.attacks.boxed_backdoor:BoxedBackdoor",
        "cancelling-pairs": "simulations.attacks.against_spectral:CancellingPairs",
        "clip-aware": "simulations.attacks.against_norms:ClipAware",
        "cliques": "simulations.attacks.against_spectral:Cliques",
        "cluster-mimic": "simulations.attacks.against_spectral:ClusterMimic",
        "decoys": "simulations.attacks.against_spectral:Decoys",
        "drift": "simulations.attacks.over_time:Drift",
        "fang-krum": "simulations.attacks.published:FangKrum",
        "fang-trimmed-mean": "simulations.attacks.published:FangTrimmedMean",
        "hidden-ascent": "simulations.attacks.searching:HiddenAscent",
        "hidden-tails": "simulations.attacks.against_norms:HiddenTails",
        "inner-product": "simulations.attacks.published:InnerProduct",
        "little-is-enough": "simulations.attacks.published:LittleIsEnough",
        "mimic": "simulations.attacks.published:Mimic",
        "min-max": "simulations.attacks.published:MinMax",
        "min-sum": "simulations.attacks.published:MinSum",
        "most-agreed-sign-flip": "simulations.attacks.against_norms:MostAgreedSignFlip",
        "residual-pumping": "simulations.attacks.over_time:ResidualPumping",
        "rod": "simulations.attacks.against_spectral:Rod",
        "rod-with-residuals": "simulations.attacks.against_spectral:RodWithResiduals",
        "persistent-search": "simulations.attacks.searching:PersistentSearch",
        "search": "simulations.attacks.searching:Search",
        "slow-drift": "simulations.attacks.over_time:SlowDrift",
        "spike": "simulations.attacks.against_norms:Spike",
        "spread": "simulations.attacks.against_spectral:Spread",
        "swamp": "simulations.attacks.against_spectral:Swamp",
        "under-eigenvalue": "simulations.attacks.against_spectral:UnderEigenvalue",
        "under-threshold": "simulations.attacks.against_norms:UnderThreshold",
        "warm-up": "simulations.attacks.over_time:WarmUp",
        "weight-aware": "simulations.attacks.against_norms:WeightAware",
    }
)
"""Every colluding attack by the name that scenarios use."""

ATTACKS: Registry[type[UpdateAttack] | type[LabelAttack] | type[Collusion]] = Registry.of(ATTACK_MODS.paths | COLLUSIONS.paths)
"""Every attack by the name that scenarios use."""
