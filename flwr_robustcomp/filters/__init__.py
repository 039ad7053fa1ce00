"""Robust aggregation rules that work on the updates' inner products and do not import Flower.

`FILTERS` is the closed registry that strategies, scenarios and the contract tests use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.filters.base import Bounds, Filter, chain, kept_rows
    from flwr_robustcomp.filters.centres import CentredClipping, GeometricMedian
    from flwr_robustcomp.filters.clipping import AdaptiveClipping, Length, LooseClipping, Norm, NormClipping
    from flwr_robustcomp.filters.clusters import Flame, MultiKrum, SignGuard
    from flwr_robustcomp.filters.histories import FoolsGold, OverTime
    from flwr_robustcomp.filters.mixing import Bucketing, NearestNeighborMixing
    from flwr_robustcomp.filters.rooted import FLTrust, Zeno
    from flwr_robustcomp.filters.similarity import VectorSpread
    from flwr_robustcomp.filters.spectral import CAF, Directions, DnC, Spectral
    from flwr_robustcomp.filters.vectors import Beside, Matrix, Root, Vectors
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
        "bucketing": "filters.mixing:Bucketing",
        "caf": "filters.spectral:CAF",
        "centred-clipping": "filters.centres:CentredClipping",
        "directions": "filters.spectral:Directions",
        "dnc": "filters.spectral:DnC",
        "fl-trust": "filters.rooted:FLTrust",
        "flame": "filters.clusters:Flame",
        "fools-gold": "filters.histories:FoolsGold",
        "geometric-median": "filters.centres:GeometricMedian",
        "length": "filters.clipping:Length",
        "loose-clipping": "filters.clipping:LooseClipping",
        "multi-krum": "filters.clusters:MultiKrum",
        "nearest-neighbor-mixing": "filters.mixing:NearestNeighborMixing",
        "norm": "filters.clipping:Norm",
        "norm-clipping": "filters.clipping:NormClipping",
        "over-time": "filters.histories:OverTime",
        "sign-guard": "filters.clusters:SignGuard",
        "spectral": "filters.spectral:Spectral",
        "zeno": "filters.rooted:Zeno",
    }
)
"""Every filter by the name that strategies and scenarios use."""
