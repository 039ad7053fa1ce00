"""Robust aggregation rules that work on the updates' inner products and do not import Flower.

`FILTERS` is the closed registry that strategies, scenarios and the contract tests use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.filters.base import Bounds, Filter, chain, kept_rows
    from flwr_robustcomp.filters.bucketing import Bucketing
    from flwr_robustcomp.filters.caf import CAF
    from flwr_robustcomp.filters.centred_clipping import CentredClipping
    from flwr_robustcomp.filters.clipping import AdaptiveClipping, LooseClipping, NormClipping
    from flwr_robustcomp.filters.dnc import DnC
    from flwr_robustcomp.filters.fl_trust import FLTrust
    from flwr_robustcomp.filters.flame import Flame
    from flwr_robustcomp.filters.fools_gold import FoolsGold
    from flwr_robustcomp.filters.geometric_median import GeometricMedian
    from flwr_robustcomp.filters.length import Length
    from flwr_robustcomp.filters.multi_krum import MultiKrum
    from flwr_robustcomp.filters.nearest_neighbor_mixing import NearestNeighborMixing
    from flwr_robustcomp.filters.norm import Norm
    from flwr_robustcomp.filters.over_time import OverTime
    from flwr_robustcomp.filters.sign_guard import SignGuard
    from flwr_robustcomp.filters.similarity import VectorSpread
    from flwr_robustcomp.filters.spectral import Directions, Spectral
    from flwr_robustcomp.filters.vectors import Beside, Matrix, Root, Vectors
    from flwr_robustcomp.filters.zeno import Zeno
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "CAF",
    "AdaptiveClipping",
    "Beside",
    "Bounds",
    "Bucketing",
    "CentredClipping",
    "Directions",
    "DnC",
    "FLTrust",
    "Filter",
    "Flame",
    "FoolsGold",
    "GeometricMedian",
    "Length",
    "LooseClipping",
    "Matrix",
    "MultiKrum",
    "NearestNeighborMixing",
    "Norm",
    "NormClipping",
    "OverTime",
    "Root",
    "SignGuard",
    "Spectral",
    "VectorSpread",
    "Vectors",
    "Zeno",
    "chain",
    "kept_rows",
]

FILTERS: Registry[type[Filter]] = Registry.of(
    {
        "adaptive-clipping": "filters.clipping:AdaptiveClipping",
        "bucketing": "filters.bucketing:Bucketing",
        "caf": "filters.caf:CAF",
        "centred-clipping": "filters.centred_clipping:CentredClipping",
        "directions": "filters.spectral:Directions",
        "dnc": "filters.dnc:DnC",
        "fl-trust": "filters.fl_trust:FLTrust",
        "flame": "filters.flame:Flame",
        "fools-gold": "filters.fools_gold:FoolsGold",
        "geometric-median": "filters.geometric_median:GeometricMedian",
        "length": "filters.length:Length",
        "loose-clipping": "filters.clipping:LooseClipping",
        "multi-krum": "filters.multi_krum:MultiKrum",
        "nearest-neighbor-mixing": "filters.nearest_neighbor_mixing:NearestNeighborMixing",
        "norm": "filters.norm:Norm",
        "norm-clipping": "filters.clipping:NormClipping",
        "over-time": "filters.over_time:OverTime",
        "sign-guard": "filters.sign_guard:SignGuard",
        "spectral": "filters.spectral:Spectral",
        "zeno": "filters.zeno:Zeno",
    }
)
"""Every filter by the name that strategies and scenarios use."""
