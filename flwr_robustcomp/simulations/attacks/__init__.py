"""Attacks for simulations: client mods that act alone, and colluding attacks that see the round's honest replies.

`ATTACKS` lists them all by name. Each attack has a ``kind``: label, update or colluding. This package imports no other part
of the simulations.
"""

from __future__ import annotations

from flwr_robustcomp.clients import LabelAttack, UpdateAttack
from flwr_robustcomp.clients.attacks import ATTACK_MODS
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice
from flwr_robustcomp.simulations.attacks.against_coordinates import HiddenTails, MostAgreedSignFlip
from flwr_robustcomp.simulations.attacks.against_norms import ClipAware, Spike, UnderThreshold
from flwr_robustcomp.simulations.attacks.against_spectral import Cliques, ClusterMimic, Decoys, Spread, UnderEigenvalue
from flwr_robustcomp.simulations.attacks.base import AttackerData, Collusion, Oracle, Seen
from flwr_robustcomp.simulations.attacks.boxed_backdoor import BoxedBackdoor
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.attacks.fang import FangKrum, FangTrimmedMean
from flwr_robustcomp.simulations.attacks.hidden_ascent import HiddenAscent
from flwr_robustcomp.simulations.attacks.outliers import CancellingPairs, Rod, RodWithResiduals, Swamp
from flwr_robustcomp.simulations.attacks.over_time import Bounce, Drift, ResidualPumping, SlowDrift, WarmUp
from flwr_robustcomp.simulations.attacks.persistent_search import PersistentSearch
from flwr_robustcomp.simulations.attacks.published import InnerProduct, LittleIsEnough, Mimic, MinMax, MinSum
from flwr_robustcomp.simulations.attacks.searching import Search
from flwr_robustcomp.simulations.attacks.weight_aware import WeightAware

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

COLLUSIONS: dict[str, type[Collusion]] = {
    "bounce": Bounce,
    "boxed-backdoor": BoxedBackdoor,
    "cancelling-pairs": CancellingPairs,
    "clip-aware": ClipAware,
    "cliques": Cliques,
    "cluster-mimic": ClusterMimic,
    "decoys": Decoys,
    "drift": Drift,
    "fang-krum": FangKrum,
    "fang-trimmed-mean": FangTrimmedMean,
    "hidden-ascent": HiddenAscent,
    "hidden-tails": HiddenTails,
    "inner-product": InnerProduct,
    "little-is-enough": LittleIsEnough,
    "mimic": Mimic,
    "min-max": MinMax,
    "min-sum": MinSum,
    "most-agreed-sign-flip": MostAgreedSignFlip,
    "residual-pumping": ResidualPumping,
    "rod": Rod,
    "rod-with-residuals": RodWithResiduals,
    "persistent-search": PersistentSearch,
    "search": Search,
    "slow-drift": SlowDrift,
    "spike": Spike,
    "spread": Spread,
    "swamp": Swamp,
    "under-eigenvalue": UnderEigenvalue,
    "under-threshold": UnderThreshold,
    "warm-up": WarmUp,
    "weight-aware": WeightAware,
}
"""Every colluding attack by the name that scenarios use."""

ATTACKS: dict[str, type[UpdateAttack] | type[LabelAttack] | type[Collusion]] = {**ATTACK_MODS, **COLLUSIONS}
"""Every attack by the name that scenarios use."""
