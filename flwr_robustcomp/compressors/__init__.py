"""The compressors and their payload formats, independent of Flower: the paper's delta-approximate operators (section 3).

`COMPRESSORS` is the closed registry used by the command line, the scenarios and the contract tests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.compressors.arraywise import Arraywise
    from flwr_robustcomp.compressors.base import Compressor
    from flwr_robustcomp.compressors.choice import ByName, ByShape, BySize, Choice
    from flwr_robustcomp.compressors.codebooks import CrossPolytope, SphericalNet
    from flwr_robustcomp.compressors.coding.values import check_finite, values_from_bytes, values_to_bytes
    from flwr_robustcomp.compressors.drive import Drive
    from flwr_robustcomp.compressors.eden import Eden
    from flwr_robustcomp.compressors.identity import Identity
    from flwr_robustcomp.compressors.low_rank import LowRank
    from flwr_robustcomp.compressors.non_zeros import NonZeros
    from flwr_robustcomp.compressors.payload import Payload
    from flwr_robustcomp.compressors.rotated_quantizer import RotatedQuantizer
    from flwr_robustcomp.compressors.sign import L1Sign, Sign
    from flwr_robustcomp.compressors.sparsifiers import RandomK, SparseTernary, TopK
    from flwr_robustcomp.compressors.stochastic_levels import QSGD, TernGrad
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "COMPRESSORS",
    "QSGD",
    "Arraywise",
    "ByName",
    "ByShape",
    "BySize",
    "Choice",
    "Compressor",
    "CrossPolytope",
    "Drive",
    "Eden",
    "Identity",
    "L1Sign",
    "LowRank",
    "NonZeros",
    "Payload",
    "RandomK",
    "RotatedQuantizer",
    "Sign",
    "SparseTernary",
    "SphericalNet",
    "TernGrad",
    "TopK",
    "check_finite",
    "values_from_bytes",
    "values_to_bytes",
]

COMPRESSORS: Registry[type[Compressor]] = Registry.of(
    {
        "arraywise": "compressors.arraywise.compressor:Arraywise",
        "cross-polytope": "compressors.codebooks:CrossPolytope",
        "drive": "compressors.drive:Drive",
        "eden": "compressors.eden:Eden",
        "identity": "compressors.identity:Identity",
        "l1-sign": "compressors.sign:L1Sign",
        "low-rank": "compressors.low_rank:LowRank",
        "non-zeros": "compressors.non_zeros:NonZeros",
        "qsgd": "compressors.stochastic_levels:QSGD",
        "random-k": "compressors.sparsifiers:RandomK",
        "rotated-quantizer": "compressors.rotated_quantizer:RotatedQuantizer",
        "sign": "compressors.sign:Sign",
        "sparse-ternary": "compressors.sparsifiers:SparseTernary",
        "spherical-net": "compressors.codebooks:SphericalNet",
        "tern-grad": "compressors.stochastic_levels:TernGrad",
        "top-k": "compressors.sparsifiers:TopK",
    }
)
"""Registry of compressor classes, keyed by the name used in scenarios and on the wire."""

CHOICES: Registry[type[Choice]] = Registry.of(
    {
        "by-name": "compressors.choice:ByName",
        "by-shape": "compressors.choice:ByShape",
        "by-size": "compressors.choice:BySize",
    }
)
"""Registry of the rules that choose a compressor per array, keyed by the name used in scenarios."""
